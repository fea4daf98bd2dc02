//! Judges whether a request that waits for its client is stalled, or only waits for its *turn* on a
//! link that the other requests of its connection keep full.
//!
//! Transports do not show why a stream gets nothing through. But its turn must come before the
//! connection has moved a certain amount for each of its requests. After that the request has been
//! *passed over*, so its own window is shut. A busy stream thus shelters stalled ones only for a
//! while, and a guest's shelters none.

use super::blocking::Silence;
use super::{Account, AccountId, Admission, QueuePlace};
use crate::time::{Duration, Instant};

/// A request is stalled once it has waited this long for its client, other than for its turn.
pub(super) const STALL: Duration = Duration::from_secs(2);

/// A connection moves too little if it would take longer than this for the bytes that it holds.
const DRAIN_SECONDS: u64 = 120;

/// The lowest average rate, in bytes per second, of a body or of the connection that it shares.
/// Without it, a client could hold a connection forever by sending an occasional byte.
pub const RATE_MIN: u64 = 16 << 10;

/// How long a request without a deadline waits while nothing ahead of it moves. etcd gives up on a
/// write after 7 s.
pub const WAIT_MAX: Duration = Duration::from_secs(10);

/// A member is overloaded if its tasks run this late. It serves each connection once in that time,
/// so the rate of a transfer then says little about the client.
const LAG_MAX: Duration = Duration::from_secs(1);

/// A member that lacks CPU time runs its timers late, and many busy connections later still: by up
/// to this multiple. Its clients are not to blame for that part of a silence, up to the maximum.
const TURN_LAG_FACTOR: u32 = 16;
const TURN_LAG_MAX: Duration = Duration::from_secs(4);

/// Timers can be this late on an idle member.
const USUAL_LAG_MAX: Duration = Duration::from_millis(30);

/// A direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client.
    Input,
    /// To the client.
    Output,
}

/// The bytes that a connection has moved in one direction, as of some time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flow {
    bytes: u64,
    pub(super) at: Instant,
}

/// The transfer of a request's body or response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    direction: Direction,
    began: Instant,
    /// The connection's flow when the transfer began, or was last given more time.
    period: Flow,
    /// The connection's moved bytes and its requests when the current wait began.
    moved_before: u64,
    requests: usize,
}

impl Direction {
    /// The most that one request moves in its turn. Some clients send one whole body after the
    /// other, while responses take turns with chunks of up to 256 KiB.
    const fn turn_bytes(self) -> usize {
        match self {
            Self::Input => 2 << 20,
            Self::Output => 512 << 10,
        }
    }
}

impl<H: Clone, W> Admission<H, W> {
    /// Records that a request waits for its client to read, unless it waits already.
    pub fn await_client(&mut self, now: Instant, id: AccountId) {
        self.await_transfer(now, id, Direction::Output);
    }

    /// Records that a request waits for its client to send or to read, unless it waits already.
    pub fn await_transfer(&mut self, now: Instant, id: AccountId, direction: Direction) {
        let account = &mut self.accounts[id.0];
        if account.stalled_since.is_some() {
            return;
        }
        let connection = &self.connections[account.connection];
        let bytes = connection.flows[direction as usize].bytes;
        let earlier = account.transfer.filter(|it| it.direction == direction);
        account.stalled_since = Some(now);
        account.transfer = Some(Transfer {
            direction,
            began: earlier.map_or(now, |it| it.began),
            period: earlier.map_or(Flow { bytes, at: now }, |it| it.period),
            moved_before: bytes,
            requests: connection.requests,
        });
    }

    /// Records that the client of a request, or of a whole HTTP/1 connection, has made progress.
    pub fn record_progress(&mut self, now: Instant, id: AccountId) {
        let account = &mut self.accounts[id.0];
        let stalled_since = account.stalled_since.take();
        let connection = &mut self.connections[account.connection];
        if !connection.is_multiplexed {
            connection.read_at = now;
        } else if let (Some(since), Some(transfer)) = (stalled_since, account.transfer)
            && transfer.direction == Direction::Input
            && !account.is_lasting
        {
            let moved = connection.flows[Direction::Input as usize].bytes - transfer.moved_before;
            connection.on_body_waited(now, now.since(since), moved);
            // A proxy's other clients may send small bodies, while those with the uploads wait.
            if account.upload_bytes > 0 || connection.upload_bytes == 0 {
                connection.silence = Silence::since(now);
            }
        }
    }

    /// Records that a multiplexed connection has moved `bytes`, for any of its requests. Report
    /// them only once they add up to [`RATE_MIN`].
    pub fn record_flow(&mut self, now: Instant, id: AccountId, direction: Direction, bytes: u64) {
        let flow = &mut self.connection_mut(id).flows[direction as usize];
        flow.bytes += bytes;
        flow.at = now;
    }

    /// Records how late a timer has fired on the threads that serve the connections.
    pub fn record_lag(&mut self, now: Instant, lag: Duration) {
        if lag >= LAG_MAX {
            self.overloaded_at = now;
        }
        let turn_lag = (lag.min(TURN_LAG_MAX) * TURN_LAG_FACTOR).min(TURN_LAG_MAX);
        if lag > USUAL_LAG_MAX && turn_lag >= self.turn_lag(now) {
            self.peak_turn_lag = (now, turn_lag);
        }
    }

    /// Whether a request waits for more of its body.
    pub(super) fn is_receiving(account: &Account<H>) -> bool {
        let is_input = |it: Transfer| it.direction == Direction::Input;
        account.stalled_since.is_some() && account.transfer.is_some_and(is_input)
    }

    /// How long a connection may recently have waited for the member to serve it.
    pub(super) fn turn_lag(&self, now: Instant) -> Duration {
        let (at, lag) = self.peak_turn_lag;
        lag * u32::from(now.since(at) < lag + STALL)
    }

    /// Decides whether a body or response whose time is up gets more: because it shares a link that
    /// has kept up [`RATE_MIN`], or because the member itself was overloaded during that time.
    pub fn extend_transfer(&mut self, now: Instant, id: AccountId) -> bool {
        let Some((mut transfer, flow)) = self.awaited_turn(&self.accounts[id.0]) else {
            return false;
        };
        let due = RATE_MIN * now.since(transfer.period.at).as_secs();
        let has_kept_up = flow.bytes - transfer.period.bytes >= due;
        let was_overloaded = self.overloaded_at > transfer.period.at;
        transfer.period = Flow { at: now, ..flow };
        self.accounts[id.0].transfer = Some(transfer);
        was_overloaded || has_kept_up && now.since(flow.at) < WAIT_MAX
    }

    /// Whether a charge without a deadline waits for another [`WAIT_MAX`], because its lane moves,
    /// or because its client's transfers will free memory.
    #[must_use]
    pub fn may_keep_waiting(&self, now: Instant, place: QueuePlace) -> bool {
        let Some(waiter) = self.queue.get(&place) else {
            // Its verdict is on the way.
            return true;
        };
        let connection = self.connection(waiter.account);
        let is_recent = |at: &Instant| now.since(*at) < WAIT_MAX;
        let is_moving = self.lanes_moved_at.get(&place.lane).is_some_and(is_recent)
            || self.owners[connection.owner]
                .transferring_at
                .iter()
                .any(is_recent)
            || connection.upload_bytes > self.accounts[waiter.account.0].upload_bytes
            // Every upload ends, and then makes room for the oldest one of a burst.
            || place.lane.is_burst && self.upload_bytes > 0;
        is_moving && !place.lane.is_guest && !place.lane.kind.is_lasting()
    }

    /// Since when a request has waited for its client, other than for its turn or for the member.
    pub(super) fn blocked_since(&self, now: Instant, account: &Account<H>) -> Instant {
        let Some(since) = account.stalled_since else {
            return now;
        };
        let connection = &self.connections[account.connection];
        // Guests could cause the lag that excuses them.
        let excused = self.turn_lag(now) * u32::from(!connection.is_guest);
        // With turns so far apart, it is the member that sets the connection's rate.
        let seconds = now.since(since).saturating_sub(STALL).as_secs() * u64::from(excused < STALL);
        let due = (connection.bytes as u64 / DRAIN_SECONDS).saturating_mul(seconds);
        let moved_at = match self.awaited_turn(account) {
            Some((transfer, flow)) if flow.bytes - transfer.moved_before > due => flow.at,
            Some(_) | None => connection.read_at,
        };
        let is_upload = Self::is_receiving(account) && !account.is_lasting;
        since.max(moved_at) + excused + connection.blocked_grace() * u32::from(is_upload)
    }

    /// Notes the owners with a slow transfer that goes on, and will free memory at its end.
    pub(super) fn note_transfers(&mut self, now: Instant) {
        for (_, account) in &self.accounts {
            let is_slow = |it: Transfer| now.since(it.began) >= STALL / 2;
            if !account.is_lasting
                && account.stalled_since.is_some()
                && account.transfer.is_some_and(is_slow)
                && now.since(self.blocked_since(now, account)) < STALL
            {
                let owner = self.connections[account.connection].owner;
                self.owners[owner].transferring_at = Some(now);
            }
        }
    }

    /// A request's transfer and its connection's flow, unless it has been passed over.
    fn awaited_turn(&self, account: &Account<H>) -> Option<(Transfer, Flow)> {
        let (transfer, connection) = (account.transfer?, &self.connections[account.connection]);
        let flow = connection.flows[transfer.direction as usize];
        let requests = transfer.requests.max(connection.requests);
        // More stalled streams must not buy more time without end.
        let round_bytes = (requests.saturating_mul(transfer.direction.turn_bytes()))
            .min(self.total.saturating_mul(4));
        let is_passed_over = flow.bytes - transfer.moved_before > round_bytes as u64;
        (!is_passed_over && !connection.is_guest).then_some((transfer, flow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds until 14 unread responses of 1 MiB lose their memory, beside this flow.
    fn seconds_to_eviction(direction: Direction, bytes_per_second: u64) -> Option<u64> {
        let start = Instant::default();
        let mut admission = Admission::<(), ()>::new(16 << 20, Duration::ZERO);
        let connection = admission.open_connection(start, &"reader".into(), ());
        admission.trust(connection, None);
        admission.set_multiplexed(connection);
        for _ in 0..14 {
            let response = admission.open_request(connection, ());
            admission.force(response, 1 << 20);
            admission.await_client(start, response);
        }
        (1..1_000).find(|&second| {
            let now = start + Duration::from_secs(second);
            admission.record_flow(now, connection, direction, bytes_per_second);
            !admission.poll(now).is_empty()
        })
    }

    #[test]
    fn an_overload_gives_a_slow_body_one_more_period_unless_it_is_a_guests() {
        let at = |seconds| Instant::default() + Duration::from_secs(seconds);
        for (is_guest, lag, is_extended) in [
            (false, LAG_MAX, true),
            (false, LAG_MAX / 2, false),
            (true, LAG_MAX, false),
        ] {
            let mut admission = Admission::<(), ()>::new(16 << 20, Duration::ZERO);
            let connection = admission.open_connection(at(0), &"writer".into(), ());
            if !is_guest {
                admission.trust(connection, None);
            }
            let body = admission.open_request(connection, ());
            admission.await_transfer(at(0), body, Direction::Input);
            admission.record_lag(at(10), lag);
            assert_eq!(admission.extend_transfer(at(30), body), is_extended);
            assert!(!admission.extend_transfer(at(60), body));
        }
    }

    #[test]
    fn a_lagging_member_waits_longer_for_a_stalled_upload_but_not_forever() {
        for (lag_millis, expected) in [(20, 2), (125, 4), (3_000, 6)] {
            let at = |seconds| Instant::default() + Duration::from_secs(seconds);
            let mut admission = Admission::<(), ()>::new(16 << 20, Duration::ZERO);
            let connection = admission.open_connection(at(0), &"writer".into(), ());
            admission.trust(connection, None);
            let body = admission.open_request(connection, ());
            admission.force(body, 14 << 20);
            admission.await_transfer(at(0), body, Direction::Input);
            let evicted_at = (1..100).find(|&second| {
                admission.record_lag(at(second), Duration::from_millis(lag_millis));
                !admission.poll(at(second)).is_empty()
            });
            assert_eq!(evicted_at, Some(expected), "{lag_millis} ms");
        }
    }

    #[test]
    fn a_busy_stream_shelters_others_for_one_round_and_a_trickle_hardly_at_all() {
        assert_eq!(seconds_to_eviction(Direction::Output, 256 << 10), Some(29));
        assert_eq!(seconds_to_eviction(Direction::Output, 16 << 20), Some(2));
        assert_eq!(seconds_to_eviction(Direction::Output, RATE_MIN), Some(3));
        assert_eq!(seconds_to_eviction(Direction::Input, 256 << 10), Some(2));
    }
}
