//! Keeps the uploads of a proxy from waiting for each other.
//!
//! A proxy may pass frames on in their order of arrival. A body that waits for memory has a shut
//! window, so its frame then *blocks* the uploads that have memory, and they never free it.
//!
//! Such a connection looks like one whose client has paused, and whose uploads must go on waiting.
//! So after a silence, it gets a *probe*. A client that answers it, and still sends no body, is
//! blocked.
//!
//! - From then on it counts as a proxy's, so that no later burst has to wait for a probe. An upload
//!   takes no turn. It is charged one copy while it arrives, and the others afterwards.
//! - If even that does not fit, and no upload can end, the connection is *deadlocked*. Until its
//!   last upload ends, those that would wait are refused, which lets the others go on.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::progress::STALL;
use super::{
    AccountId, Admission, AdmissionOutput, BODY_COPIES, ChargeKind, Connection, Direction,
};
use crate::time::{Duration, Instant};

/// The uploads of a connection may be silent for this long before a probe, and half as long after.
pub const SILENCE_MAX: Duration = Duration::from_millis(500);

/// While other input arrives, the uploads may just wait for their turn on a slow link. But that
/// input may also come from a proxy's other clients, so it explains a silence only for this long.
const TURN_WAIT_MAX: Duration = Duration::from_secs(4);

/// Unblocking a connection can take several probes, and longer on a member that lags. Its uploads
/// must not be evicted as stalled meanwhile.
const BLOCKED_GRACE: Duration = Duration::from_secs(4);

/// The time since the last part of a body has arrived on a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Silence {
    since: Instant,
    probe: Probe,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    Needless,
    /// It is sent only while other calls wait.
    Due,
    Sent,
    Answered(Instant),
}

impl Silence {
    pub(super) const fn since(since: Instant) -> Self {
        let probe = Probe::Needless;
        Self { since, probe }
    }
}

impl Connection {
    /// How much later than usual one of its uploads counts as stalled.
    pub(super) fn blocked_grace(&self) -> Duration {
        let is_suspect = self.is_blocked || matches!(self.silence.probe, Probe::Answered(_));
        BLOCKED_GRACE * u32::from(is_suspect)
    }

    /// Call this once in each turn. Returns whether to send a probe.
    pub(super) fn follow_silence(&mut self, has_backlog: bool) -> bool {
        let is_waiting = has_backlog || self.waiting > 0;
        self.is_blocked &= is_waiting || self.upload_bytes > 0;
        self.is_deadlocked &= self.is_blocked;
        let probe = &mut self.silence.probe;
        let is_due = *probe == Probe::Due && is_waiting && !self.is_guest;
        if is_due {
            *probe = Probe::Sent;
        } else if !is_waiting {
            *probe = Probe::Needless;
        }
        is_due
    }
}

impl<H: Clone, W> Admission<H, W> {
    /// Call this for each [`SILENCE_MAX`] that a request waits for more of its body. Its connection
    /// then needs a turn.
    pub fn on_no_input(&mut self, now: Instant, id: AccountId) {
        // A client may send all heads of a burst, and take a while to produce the first body.
        let has_begun = self.accounts[id.0].upload_bytes > 0;
        let silence_max = if has_begun { SILENCE_MAX } else { STALL } + self.turn_lag(now);
        let connection = self.connection_mut(id);
        let Silence { since, probe } = connection.silence;
        let input_at = connection.flows[Direction::Input as usize].at;
        let is_quiet = now.since(input_at) >= silence_max;
        if now.since(since) < silence_max + TURN_WAIT_MAX * u32::from(!is_quiet) {
            return;
        }
        match probe {
            Probe::Needless => connection.silence.probe = Probe::Due,
            Probe::Answered(at) if now.since(at) >= silence_max / 2 => {
                (connection.is_proxy, connection.is_blocked) = (true, true);
                connection.silence = Silence::since(now);
                self.unblock(now, self.accounts[id.0].connection, is_quiet);
            }
            Probe::Due | Probe::Sent | Probe::Answered(_) => {}
        }
    }

    /// Records that a connection has acknowledged its [probe](super::Allowance::is_probe_due).
    pub fn on_probe_answered(&mut self, now: Instant, id: AccountId) {
        let connection = self.connection_mut(id);
        if connection.silence.probe == Probe::Sent {
            connection.silence.probe = Probe::Answered(now);
        }
    }

    /// The [brief](ChargeKind::Brief) charge that a request must get once its body has arrived.
    pub fn take_owed_bytes(&mut self, id: AccountId) -> usize {
        core::mem::take(&mut self.accounts[id.0].owed_bytes)
    }

    /// Whether a request would keep the uploads of its connection from ending, if it waited.
    #[must_use]
    pub fn would_block(&self, id: AccountId) -> bool {
        let connection = self.connection(id);
        connection.is_deadlocked && connection.upload_bytes > self.accounts[id.0].upload_bytes
    }

    /// Grants an upload of `bytes` with all its copies, but charges only one of them.
    ///
    /// The others must fit too. So the last upload to be granted can always end, which leaves the
    /// one before it the memory that was free at its own grant.
    pub(super) fn grant_one_copy(&mut self, id: AccountId, bytes: usize) -> bool {
        let (used, copy) = (self.used(), bytes / BODY_COPIES);
        let fits = used + copy <= self.level(13) && used + bytes <= self.level(15);
        if fits {
            self.count_upload(id, bytes);
            self.accounts[id.0].owed_bytes += bytes - copy;
            self.force(id, copy);
        }
        fits
    }

    /// Takes the unused copies from the uploads of a connection, and decides those that wait. It is
    /// deadlocked only if it `is_quiet`, since a slow link must not get any call refused.
    fn unblock(&mut self, now: Instant, connection: usize, is_quiet: bool) {
        let waiting = self.queue.iter().map(|(&place, it)| (it.account, place));
        let waiting = waiting.filter(|(id, _)| self.accounts[id.0].connection == connection);
        let waiting = BTreeMap::from_iter(waiting);
        let accounts = self.accounts.iter();
        let uploads = accounts.filter(|(_, it)| it.connection == connection && it.upload_bytes > 0);
        let mut can_any_end = false;
        for id in Vec::from_iter(uploads.map(|(position, _)| AccountId(position))) {
            let account = &mut self.accounts[id.0];
            if Self::is_receiving(account) {
                let owed = account.upload_bytes - account.upload_bytes / BODY_COPIES;
                let unused = owed.saturating_sub(account.owed_bytes);
                account.owed_bytes += unused;
                self.release(id, unused);
            } else {
                // One whose response is unread frees its memory no sooner than a blocked one.
                can_any_end |= account.stalled_since.is_none() && !waiting.contains_key(&id);
            }
        }
        let mut uploads = Vec::from_iter(waiting.into_values());
        uploads.sort_unstable();
        uploads.retain(|&it| it.lane.kind == ChargeKind::Upload && !self.grant_waiting(now, it));
        self.connections[connection].is_deadlocked |=
            !uploads.is_empty() && !can_any_end && is_quiet;
        for place in uploads {
            if self.would_block(self.queue[&place].account)
                && let Some(waiter) = self.dequeue(place)
            {
                self.outputs
                    .push_back(AdmissionOutput::Refused(waiter.handle));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_is_evicted_later_if_its_connection_has_answered_a_probe() {
        for (is_answered, expected) in [(false, 2), (true, 6)] {
            let at = |seconds| Instant::default() + Duration::from_secs(seconds);
            let mut admission = Admission::<(), ()>::new(16 << 20, Duration::ZERO);
            let connection = admission.open_connection(at(0), &"proxy".into(), ());
            admission.trust(connection, None);
            let body = admission.open_request(connection, ());
            admission.force(body, 14 << 20);
            admission.await_transfer(at(0), body, Direction::Input);
            admission.connection_mut(body).silence.probe = Probe::Sent;
            if is_answered {
                admission.on_probe_answered(at(0), body);
            }
            let evicted_at = (1..100).find(|&second| !admission.poll(at(second)).is_empty());
            assert_eq!(evicted_at, Some(expected));
        }
    }
}
