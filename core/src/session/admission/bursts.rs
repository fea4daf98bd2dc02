//! Decides what an HTTP/2 connection may send, and holds back one whose calls fill the budget.
//!
//! The limit on streams and the windows follow from the budget alone. They invite more than it can
//! hold, because a lower limit would hang clients with many watches or locks, and a narrower window
//! would cost every large request a round trip.
//!
//! So a connection is *held back* once memory is no longer plentiful, and its brief calls hold its
//! part of what is still free. Its further calls then wait in the driver's *backlog*, and a narrow
//! window keeps their bodies in the client. Lasting streams do not count, and go on.
//!
//! Not reading from the connection would not do. Clients interleave the frames of their bodies, so
//! no call could finish, and keepalives would stop too.
//!
//! Many clients send one whole body after the other, so on a *full link* their keepalives wait for
//! all of them. There too the window narrows, and only enough uploads go on to keep the link busy.

use super::requests::REQUEST_BYTES;
use super::{AccountId, Admission, BODY_COPIES, Connection, Direction};
use crate::time::{Duration, Instant};

/// A connection bursts with this many brief requests. At least as many of them always go on.
pub(super) const BURST_REQUESTS: usize = 8;

/// The calls that go on in a full budget, divided between the bursting connections.
const UNHELD_CALLS: usize = 64;

/// Calls that follow each other within this time belong to one burst.
const BURST_GAP_MAX: Duration = Duration::from_secs(1);

/// The window of a connection that is held back. It admits a small request, and the length of a
/// large one.
const NARROW_WINDOW_BYTES: usize = 256;

/// A link is full if a body waits this long behind the others of its connection.
const LINK_WAIT_MAX: Duration = Duration::from_secs(2);

/// At least this many bytes of bodies go on over a full link, in case its client had only paused.
const LINK_BYTES_MIN: u64 = 4 << 20;

/// The widest window of a connection. A client may queue that much for its socket at
/// once, and no keepalive can pass it there.
const CONNECTION_BYTES_MAX: usize = 16 << 20;

/// When a connection's link was last full, and the bytes that it moves in [`LINK_WAIT_MAX`].
#[derive(Clone, Copy, Debug)]
pub(super) struct FullLink {
    at: Instant,
    bytes: u64,
}

/// The limits for the next turn of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The calls that may start.
    pub calls: usize,
    /// The window of a stream whose handler does not read yet. A change applies to open streams.
    pub stream_bytes: usize,
    /// The window for all streams together. It bounds the input that arrives before the client
    /// learns of a narrower window.
    pub connection_bytes: usize,
    /// Whether to send a frame that the client must acknowledge, and then to call
    /// [`Admission::on_probe_answered`].
    pub is_probe_due: bool,
}

impl Connection {
    /// Guests do not count, so that they cannot get the others held back.
    pub(super) const fn is_bursting(&self) -> bool {
        !self.is_guest && self.requests - self.lasting >= BURST_REQUESTS
    }

    pub(super) const fn has_burst_upload(&self) -> bool {
        self.is_bursting() && self.upload_bytes > 0
    }

    /// Whether it has no more brief calls than go on in a full budget.
    pub(super) const fn has_few_calls(&self) -> bool {
        self.has_allowance && self.requests - self.lasting <= UNHELD_CALLS
    }

    /// Records that a body has `waited` for its next frame, while the others `moved` so many bytes.
    pub(super) fn on_body_waited(&mut self, now: Instant, waited: Duration, moved: u64) {
        if waited >= LINK_WAIT_MAX && self.has_allowance && self.is_bursting() {
            let bytes = (moved / waited.as_secs() * LINK_WAIT_MAX.as_secs()).max(LINK_BYTES_MIN);
            self.full_link = Some(FullLink { at: now, bytes });
        }
    }

    /// Whether a further upload would only delay its keepalives.
    pub(super) fn fills_link(&self) -> bool {
        let body_bytes = (self.upload_bytes / BODY_COPIES) as u64;
        self.full_link.is_some_and(|it| body_bytes >= it.bytes)
    }
}

impl<H: Clone, W> Admission<H, W> {
    /// The limit on streams to announce. It is more than the watches and locks that fit the budget
    /// or may wait for it. A client with too many thus gets refusals, and can still unlock.
    #[must_use]
    pub const fn stream_limit(&self) -> usize {
        2 * (self.total / REQUEST_BYTES)
    }

    /// The flow-control window for a request body, which is what it can buffer while it waits. A
    /// small budget trades the speed of one upload over a long link for hundreds that can wait.
    #[must_use]
    pub fn stream_window(&self) -> usize {
        (self.total / 2048).clamp(64 << 10, 256 << 10)
    }

    /// Call this before each turn of an HTTP/2 connection. One that `has_backlog` also needs a turn
    /// whenever a call starts, ends or becomes lasting.
    pub fn allowance(&mut self, id: AccountId, has_backlog: bool) -> Allowance {
        let window = self.stream_window();
        let fitting = self.room(self.connection(id)) / (REQUEST_BYTES + window);
        let least = (UNHELD_CALLS / self.bursting.max(1)).max(BURST_REQUESTS);
        let in_flight_bytes = self.in_flight_bytes(self.connection(id));
        let has_free_memory = self.used() < self.level(14);
        let connection = self.connection_mut(id);
        // It stays held back until nothing waits, because a wider window releases every body.
        let is_waiting = has_backlog || connection.waiting > 0 && connection.is_bursting();
        connection.is_held_back = is_waiting && (fitting == 0 || connection.is_held_back);
        let is_probe_due = connection.follow_silence(has_backlog);
        connection.has_allowance = true;
        let input_at = connection.flows[Direction::Input as usize].at;
        let is_recent = |it: &FullLink| input_at.since(it.at) < LINK_WAIT_MAX;
        let is_full = |it: &FullLink| is_waiting || connection.is_bursting() && is_recent(it);
        connection.full_link = connection.full_link.filter(is_full);
        let stream_bytes = if connection.is_held_back || connection.full_link.is_some() {
            NARROW_WINDOW_BYTES
        } else {
            window
        };
        // Any call in the backlog may be the one that blocks the others.
        let calls = match connection.is_blocked && has_free_memory {
            true => BURST_REQUESTS,
            false => least.saturating_sub(connection.requests - connection.lasting),
        };
        Allowance {
            is_probe_due,
            calls: calls.max(fitting),
            stream_bytes,
            connection_bytes: CONNECTION_BYTES_MAX
                .min(in_flight_bytes + connection.upload_bytes / BODY_COPIES),
        }
    }

    /// Records that a request may stay open for as long as its client or an operator's rule wants.
    pub fn set_lasting(&mut self, id: AccountId) {
        let was_lasting = core::mem::replace(&mut self.accounts[id.0].is_lasting, true);
        if !was_lasting && self.connection(id).account != id {
            self.change_streams(id, |it| it.lasting += 1);
        }
    }

    /// Records that a call has waited in vain for a leader. Returns whether further calls of its
    /// connection have been held for as long.
    pub fn on_no_leader(&mut self, now: Instant, id: AccountId) -> bool {
        let connection = self.connection_mut(id);
        if connection.is_held_back {
            connection.failing_until = now + BURST_GAP_MAX;
        }
        connection.is_held_back
    }

    /// Whether a new call is one of those, so that it fails at once while there is no leader. Each
    /// part of a burst would otherwise take a whole timeout.
    pub fn has_waited_for_leader(&mut self, now: Instant, id: AccountId) -> bool {
        let connection = self.connection_mut(id);
        let has_waited = now < connection.failing_until;
        if has_waited {
            connection.failing_until = now + BURST_GAP_MAX;
        }
        has_waited
    }

    /// Changes an account's connection, and keeps the number of bursting ones in step with it.
    pub(super) fn change_streams(&mut self, id: AccountId, change: impl FnOnce(&mut Connection)) {
        let connection = &mut self.connections[self.accounts[id.0].connection];
        self.bursting -= usize::from(connection.is_bursting());
        change(connection);
        self.bursting += usize::from(connection.is_bursting());
    }

    /// A window cannot be taken back, so all of them together must fit the free memory.
    fn in_flight_bytes(&self, connection: &Connection) -> usize {
        let least = 4 * self.stream_window();
        if !connection.is_bursting() {
            return least;
        }
        let part = self.level(12).saturating_sub(self.used()) / 16 / self.bursting;
        part.min(self.total / 64).max(least)
    }

    /// The bytes that a connection's calls may still take before it is held back.
    fn room(&self, connection: &Connection) -> usize {
        // A call that has only just started is not fully charged yet.
        let used = self.used().max(self.accounts.len() * REQUEST_BYTES);
        let own = connection.bytes.max(connection.requests * REQUEST_BYTES);
        let brief_bytes = own - connection.lasting * REQUEST_BYTES;
        let part = self.level(12).saturating_sub(used) / self.bursting.max(1);
        let plentiful_bytes = self.level(6).saturating_sub(used);
        plentiful_bytes.max(part.saturating_sub(brief_bytes))
    }
}
