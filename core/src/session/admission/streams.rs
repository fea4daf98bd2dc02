//! Decides how many streams a connection is invited to open, so that a burst waits in its client.
//!
//! The limit is the connection's lasting streams plus its *share* of brief ones. Watches and
//! waiting locks therefore never use it up. A connection with several brief requests is *bursting*,
//! and those divide a quarter of the budget. A client learns of a lower limit only after a round
//! trip, so all connections divide that quarter too until they burst.
//!
//! A client sends its keepalives behind the bodies of its open calls, which takes long on a slow
//! link. So while it has a stream of them, a large share must also be *earned*, by completing calls
//! quickly. Otherwise the share is as large as memory allows, because a client that opens a stream
//! for each keepalive queues that behind all calls that the limit holds back.
//!
//! The limit is only announced. A stream beyond it is accepted, and waits for memory as any other.

use super::requests::REQUEST_BYTES;
use super::{AccountId, Admission, Connection};
use crate::time::{Duration, Instant};

/// A connection bursts with this many brief requests.
pub(super) const BURST_REQUESTS: usize = 8;

/// The smallest share. It is above [`BURST_REQUESTS`], so that a connection can earn a larger one.
const SHARE_MIN: usize = 32;

/// The narrowest first window of a stream, which is one frame.
const WINDOW_BYTES_MIN: usize = 16 << 10;

/// The share that a connection need not earn. Beyond it, it may open up to twice as many calls as
/// it has completed in this period or in the previous one.
const UNEARNED_SHARE_MAX: usize = 128;
const EARNING_PERIOD: Duration = Duration::from_secs(1);

/// Calls that follow each other within this time belong to one burst.
const BURST_GAP_MAX: Duration = Duration::from_secs(1);

/// A client that has filled a limit is at most this many announcements behind.
const RECENT_LIMITS: usize = 8;

/// The number of connections that have a share, and of those that are bursting.
#[derive(Debug, Default)]
pub(super) struct Shares {
    sharing: usize,
    bursting: usize,
}

/// The limit that one connection has announced.
#[derive(Debug)]
pub struct StreamLimit {
    connection: AccountId,
    most: usize,
    announced: usize,
    is_acknowledged: bool,
    /// Whether the last poll found only a few requests, and nothing to announce.
    is_settled: bool,
    /// The numbers of streams at which the client may have stopped because of an earlier limit.
    recent: [usize; RECENT_LIMITS],
    may_be_stuck: bool,
    notices_raises: bool,
    may_fall: bool,
    /// Whether it has ever used half of the unearned share.
    has_been_busy: bool,
    /// When the current period began, and the calls that had been completed by then.
    period: (Instant, usize),
    completed_in_last_period: usize,
}

impl StreamLimit {
    /// Gives a new connection its share. The limit never exceeds `most`.
    pub fn new<H: Clone, W>(
        admission: &mut Admission<H, W>,
        connection: AccountId,
        most: usize,
    ) -> Self {
        admission.change_streams(connection, |it| it.has_share = true);
        Self {
            connection,
            most,
            announced: admission
                .share(connection)
                .min(UNEARNED_SHARE_MAX)
                .min(most),
            notices_raises: true,
            may_fall: true,
            has_been_busy: false,
            is_acknowledged: true,
            is_settled: true,
            recent: [0; RECENT_LIMITS],
            may_be_stuck: false,
            period: (Instant::default(), 0),
            completed_in_last_period: 0,
        }
    }

    /// Gives the client its whole share at once, because it may overlook a raise during a burst.
    pub const fn raise_early(&mut self) {
        self.notices_raises = false;
        self.is_settled = false;
    }

    /// Keeps the limit from ever falling. That is why every limit starts low.
    pub const fn never_lower(&mut self) {
        self.may_fall = false;
    }

    /// The first limit, or the last one that [`poll`](Self::poll) has returned.
    #[must_use]
    pub const fn announced(&self) -> usize {
        self.announced
    }

    /// Whether a connection with so many open requests must be polled when they change. It must
    /// also be polled once it has been granted a stream of keepalives.
    #[must_use]
    pub const fn needs_poll(&self, requests: usize) -> bool {
        requests >= BURST_REQUESTS || !self.is_settled
    }

    /// Records that the client has the announced limit. No other is announced before that.
    pub const fn on_acknowledged(&mut self) {
        self.is_acknowledged = true;
    }

    /// Returns a new limit to announce.
    pub fn poll<H: Clone, W>(
        &mut self,
        now: Instant,
        admission: &mut Admission<H, W>,
    ) -> Option<usize> {
        let connection = admission.connection_mut(self.connection);
        connection.is_at_limit = connection.requests >= self.announced;
        let connection = admission.connection(self.connection);
        let earned = self.earned_share(now, connection);
        let (lasting, share) = (
            connection.lasting,
            admission.share(self.connection).min(earned),
        );
        if lasting >= self.announced {
            self.remember(lasting);
        }
        let least = if self.may_fall { 0 } else { self.announced };
        let wanted = lasting.saturating_add(share).min(self.most).max(least);
        // Small changes are not worth a frame, except the last one up to the maximum.
        let is_due = wanted.abs_diff(self.announced) > share / 4
            || wanted == self.most && self.announced < wanted;
        self.is_settled =
            !is_due && connection.requests < BURST_REQUESTS && !self.is_earning(connection);
        self.may_be_stuck = lasting == connection.requests
            && (SHARE_MIN..self.announced).contains(&lasting)
            && self.recent.contains(&lasting)
            && self.is_acknowledged;
        if !is_due || !self.is_acknowledged {
            return None;
        }
        self.remember(self.announced);
        self.announced = wanted;
        self.is_acknowledged = false;
        Some(wanted)
    }

    /// Whether, at the last poll, the client had filled an earlier limit with lasting streams, and
    /// had not used the higher one. Some clients start their queued calls only when a stream ends.
    #[must_use]
    pub const fn may_be_stuck(&self) -> bool {
        self.may_be_stuck
    }

    /// Leaves the share to other connections, because this one gets no new streams.
    pub fn retire<H: Clone, W>(self, admission: &mut Admission<H, W>) {
        admission.change_streams(self.connection, |it| it.has_share = false);
    }

    const fn is_earning(&self, connection: &Connection) -> bool {
        self.notices_raises && connection.keepalive_streams > 0
    }

    fn earned_share(&mut self, now: Instant, connection: &Connection) -> usize {
        self.has_been_busy |= connection.requests >= UNEARNED_SHARE_MAX / 2;
        if self.notices_raises && !self.has_been_busy {
            return UNEARNED_SHARE_MAX;
        }
        if !self.is_earning(connection) {
            return usize::MAX;
        }
        let (began, before) = self.period;
        let mut completed = connection.completed.wrapping_sub(before);
        if now.since(began) >= EARNING_PERIOD {
            // Without polls, a period may have lasted for hours.
            let is_recent = now.since(began) < 2 * EARNING_PERIOD;
            self.completed_in_last_period =
                core::mem::take(&mut completed) * usize::from(is_recent);
            self.period = (now, connection.completed);
        }
        // A power of two changes rarely, and each change is announced.
        let earned = completed.max(self.completed_in_last_period) + 1;
        earned.next_power_of_two().max(UNEARNED_SHARE_MAX)
    }

    fn remember(&mut self, streams: usize) {
        if !self.recent.contains(&streams) {
            self.recent.rotate_right(1);
            self.recent[0] = streams;
        }
    }
}

impl Connection {
    /// Guests do not count, so that they cannot shrink the shares of the others.
    pub(super) const fn is_bursting(&self) -> bool {
        !self.is_guest && self.requests - self.lasting >= BURST_REQUESTS
    }
}

impl<H: Clone, W> Admission<H, W> {
    /// Chooses the first window for the streams of a new HTTP/2 connection. Among many connections,
    /// even the smallest shares would invite more input than can wait, so the window narrows. That
    /// costs a larger upload one round trip.
    pub fn assign_window(&mut self, connection: AccountId) -> usize {
        let stream_bytes = self.level(4) / (UNEARNED_SHARE_MAX * (self.shares.sharing + 1));
        let window = stream_bytes
            .saturating_sub(REQUEST_BYTES)
            .clamp(WINDOW_BYTES_MIN, self.stream_window());
        self.connection_mut(connection).stream_window = window;
        window
    }

    /// Records that a request may stay open for as long as its client or an operator's rule wants.
    pub fn set_lasting(&mut self, id: AccountId) {
        let was_lasting = core::mem::replace(&mut self.accounts[id.0].is_lasting, true);
        if !was_lasting && self.connection(id).account != id {
            self.change_streams(id, |it| it.lasting += 1);
        }
    }

    /// Records that a call has waited in vain for a leader. Returns whether further calls have
    /// probably waited as long in its client, behind the limit.
    pub fn on_no_leader(&mut self, now: Instant, id: AccountId) -> bool {
        let connection = self.connection_mut(id);
        if connection.is_at_limit {
            connection.failing_until = now + BURST_GAP_MAX;
        }
        connection.is_at_limit
    }

    /// Whether a new call is one of those, so that it fails at once while there is no leader. Each
    /// share of a burst would otherwise take a whole timeout.
    pub fn has_waited_for_leader(&mut self, now: Instant, id: AccountId) -> bool {
        let connection = self.connection_mut(id);
        let has_waited = now < connection.failing_until;
        if has_waited {
            connection.failing_until = now + BURST_GAP_MAX;
        }
        has_waited
    }

    /// Changes an account's connection, and keeps [`Shares`] in step with it.
    pub(super) fn change_streams(&mut self, id: AccountId, change: impl FnOnce(&mut Connection)) {
        let connection = &mut self.connections[self.accounts[id.0].connection];
        self.shares.sharing -= usize::from(connection.has_share);
        self.shares.bursting -= usize::from(connection.is_bursting());
        change(connection);
        self.shares.sharing += usize::from(connection.has_share);
        self.shares.bursting += usize::from(connection.is_bursting());
    }

    fn share(&self, id: AccountId) -> usize {
        let connections = if self.connection(id).is_bursting() {
            self.shares.bursting
        } else {
            self.shares.sharing
        };
        // A request that waits for memory buffers a full window of its body.
        let streams = self.level(4) / (REQUEST_BYTES + self.stream_window());
        // The rounding keeps a changing number of connections from causing many announcements.
        (streams / connections.next_power_of_two()).max(SHARE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::ChargeKind;

    #[test]
    fn a_large_share_is_earned_by_completing_calls_and_lost_by_slowing_down() {
        let mut now = Instant::default();
        let mut admission = Admission::<(), ()>::new(4 << 30, Duration::ZERO);
        let connection = admission.open_connection(now, &"client".into(), ());
        admission.trust(connection, None);
        let mut limit = StreamLimit::new(&mut admission, connection, 65_536);
        let keepalives = admission.open_request(connection, ());
        assert!(admission.take(now, keepalives, ChargeKind::Keepalive, 1));
        for _ in 0..100 {
            admission.open_request(connection, ());
        }
        for (calls_per_second, expected) in [(300, 512), (9_000, 3_855), (20, 128)] {
            now = now + EARNING_PERIOD;
            for _ in 0..calls_per_second {
                let request = admission.open_request(connection, ());
                admission.close(now, request);
            }
            limit.on_acknowledged();
            limit.poll(now, &mut admission);
            assert_eq!(limit.announced(), 1 + expected);
        }
        admission.close(now, keepalives);
        limit.on_acknowledged();
        assert_eq!(limit.poll(now, &mut admission), Some(3_855));

        limit.never_lower();
        let keepalives = admission.open_request(connection, ());
        assert!(admission.take(now, keepalives, ChargeKind::Keepalive, 1));
        limit.on_acknowledged();
        assert_eq!(limit.poll(now, &mut admission), None);
    }
}
