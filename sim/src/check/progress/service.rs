//! Judges the profile `calm` by what its clients see, without a list of excuses.
//!
//! * **calm.** No call or watch fails or times out, unless its member stops meanwhile. A watcher
//!   that keeps reading gets each event in time. A lease that its holder keeps renewing does not
//!   end. No member reports that it is unhealthy.
//!
//! A member whose disk is slower than the others' sends its clients away, so only theirs count.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use quorate_core::store::v3::{Reply, Request};

use crate::check::model::V3Response;
use crate::check::{Verdict, ensure};
use crate::env::clock::Time;

/// A median is judged from this many puts on.
const PUTS_MIN: usize = 10;

/// Half of the small puts may take this long even if large ones take no longer.
const SMALL_WAIT: Duration = Duration::from_millis(150);

/// A place in the order of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Position {
    V2(u64),
    V3(i64),
}

#[derive(Debug, Default)]
pub(crate) struct Service {
    /// When each client has sent its current attempt.
    sent: BTreeMap<usize, Time>,
    /// When each node began to serve. One that is stopping or down is missing.
    serving_since: BTreeMap<usize, Time>,
    /// The node whose disk is slower than the others', and which must therefore step aside.
    pub slow: Option<usize>,
    /// When a response first showed each position.
    shown: BTreeMap<Position, Time>,
    /// The sorted waits of small puts, and of large ones.
    puts: [Vec<Duration>; 2],
}

impl Service {
    pub(crate) fn on_start(&mut self, now: Time, node_index: usize) {
        self.serving_since.insert(node_index, now);
    }

    pub(crate) fn on_stop(&mut self, node_index: usize) {
        self.serving_since.remove(&node_index);
    }

    pub(crate) fn on_send(&mut self, now: Time, client: usize) {
        self.sent.insert(client, now);
    }

    pub(crate) fn on_shown(&mut self, now: Time, position: Position) {
        self.shown.entry(position).or_insert(now);
    }

    /// The current attempt of `client` at this node has ended without a result.
    pub(crate) fn check_failure(
        &self,
        client: usize,
        node_index: usize,
        failure: &dyn fmt::Debug,
    ) -> Verdict {
        let (sent, serving_since) = (self.sent[&client], self.serving_since.get(&node_index));
        let has_stopped = serving_since.is_none_or(|&since| since > sent);
        let may_fail = has_stopped || self.slow == Some(node_index);
        ensure(may_fail, "calm", &[node_index], || {
            format!("the call that c{client} sent to n{node_index} at {sent} fails: {failure:?}")
        })
    }

    /// The current attempt of `client` has put a value of so many `bytes`. While large puts wait,
    /// small ones pass them.
    pub(crate) fn check_put(&mut self, client: usize, bytes: usize, now: Time) -> Verdict {
        let waits = match bytes {
            _ if self.slow.is_some() => return Ok(()),
            ..64 => &mut self.puts[0],
            1_024.. => &mut self.puts[1],
            _ => return Ok(()),
        };
        let wait = now.since(self.sent[&client]);
        waits.insert(waits.partition_point(|&it| it < wait), wait);
        let median = |waits: &Vec<_>| (waits.len() >= PUTS_MIN).then(|| waits[waits.len() / 2]);
        let [Some(small), Some(large)] = self.puts.each_ref().map(median) else {
            return Ok(());
        };
        ensure(small <= SMALL_WAIT.max(large / 2), "calm", &[], || {
            format!("half of the small puts take {small:?}, and of the large ones {large:?}")
        })
    }

    /// A node has ended a watch, or reports that it is unhealthy.
    pub(crate) fn check_alarm(&self, node_index: usize, alarm: &dyn fmt::Debug) -> Verdict {
        let is_stopping = !self.serving_since.contains_key(&node_index);
        let has_cause = is_stopping || self.slow == Some(node_index);
        ensure(has_cause, "calm", &[node_index], || {
            format!("n{node_index} sends its clients away: {alarm:?}")
        })
    }

    /// A watch that was `opened` then has got the event at `position`.
    pub(crate) fn check_event(
        &self,
        node_index: usize,
        position: Position,
        (opened, now): (Time, Time),
        wait_max: Duration,
    ) -> Verdict {
        let due = self.shown.get(&position).map_or(now, |&at| at.max(opened));
        let is_in_time = now.since(due) <= wait_max || self.slow == Some(node_index);
        ensure(is_in_time, "calm", &[node_index], || {
            format!("a watch at n{node_index} gets {position:?} only now, and not at {due}")
        })
    }
}

/// A holder's keepalive has got a response.
pub(crate) fn check_renewal(
    node_index: usize,
    request: &Request,
    response: &V3Response,
) -> Verdict {
    let is_renewed = match (request, &response.1) {
        (Request::KeepAlive(_), reply) => matches!(reply, Ok(Reply::Lease { ttl: 1.., .. })),
        _ => true,
    };
    ensure(is_renewed, "calm", &[node_index], || {
        format!("a lease ends although it is renewed: {request:?} returns {response:?}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::id_of;

    #[test]
    fn a_call_may_fail_only_if_its_member_stops_meanwhile() {
        let mut service = Service::default();
        service.on_start(Time(1), 0);
        service.on_send(Time(2), 7);
        assert_eq!(id_of(&service.check_failure(7, 0, &"busy")), "calm");
        service.on_stop(0);
        assert_eq!(service.check_failure(7, 0, &"lost"), Ok(()));
        service.on_start(Time(3), 0);
        assert_eq!(service.check_failure(7, 0, &"lost"), Ok(()));
        service.on_send(Time(4), 7);
        assert_eq!(id_of(&service.check_failure(7, 0, &"busy")), "calm");
    }

    #[test]
    fn small_puts_must_pass_large_ones_that_wait() {
        let verdict = |(small, large)| {
            let mut service = Service::default();
            service.on_send(Time(0), 7);
            let mut puts = [(1, small), (2_000, large)].repeat(PUTS_MIN).into_iter();
            let at = |millis| Time(0) + Duration::from_millis(millis);
            id_of(&puts.try_for_each(|(bytes, millis)| service.check_put(7, bytes, at(millis))))
        };
        let waits = [(150, 150), (200, 400), (200, 399)];
        assert_eq!(waits.map(verdict), ["holds", "holds", "calm"]);
    }

    #[test]
    fn a_keepalive_must_renew_its_lease() {
        let verdict = |ttl| {
            let response = (1, Ok(Reply::Lease { id: 1, ttl }));
            id_of(&check_renewal(0, &Request::KeepAlive(1), &response))
        };
        assert_eq!([5, 0].map(verdict), ["holds", "calm"]);
    }

    #[test]
    fn an_event_is_due_once_a_response_has_shown_it_and_its_watch_is_open() {
        let (mut service, position) = (Service::default(), Position::V3(4));
        service.on_shown(Time(10), position);
        let wait_max = Duration::from_nanos(5);
        let verdict = |(opened, now)| {
            id_of(&service.check_event(0, position, (Time(opened), Time(now)), wait_max))
        };
        let times = [(0, 15), (0, 16), (11, 16)];
        assert_eq!(times.map(verdict), ["holds", "calm", "holds"]);
    }
}
