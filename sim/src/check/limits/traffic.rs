//! Checks the limits on peer traffic: the appends and snapshots in flight (B5), and the messages of
//! an idle cluster (B6). A *window* holds the batches sent to a peer since its last response.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::raft::{Entry, MessageBody};
use quorate_core::{Config, Index, LogId, NodeId, Term, Thresholds};

use crate::check::hooks::rule::{Rules, Sent};
use crate::check::{Checks, Verdict, Violation, ensure};
use crate::env::clock::{RATE_ERROR_PPM, Time};
use crate::marks::Mark;

pub(in crate::check) const RULES: Rules = Rules {
    send: &[appends_stay_within_their_window],
    ..Rules::NONE
};

/// The maximum encoding overhead of an entry, beyond its weight, and of a message.
const ENTRY_OVERHEAD_BYTES: usize = 32;
const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// Between a leader and a peer: the append, the commit notification, and a response to each.
const MESSAGES_PER_ENTRY: u64 = 4;

/// B5: an encoded message is within its entries' weight, on which batch and queue limits rely.
pub(crate) fn check_encoded_size(node_index: usize, body: &MessageBody, bytes: usize) -> Verdict {
    let MessageBody::Append { entries, .. } = body else {
        return Ok(());
    };
    let weight: usize = entries
        .iter()
        .map(|it| it.weight() + ENTRY_OVERHEAD_BYTES)
        .sum();
    let is_within_weight = bytes <= weight + MESSAGE_OVERHEAD_BYTES;
    ensure(is_within_weight, "B5", &[node_index], || {
        format!("n{node_index} sends {bytes} bytes for entries accounted as {weight}")
    })
}

/// The unacknowledged batches per peer at a pipeline depth of one. Each level adds one.
const UNPIPELINED_BATCHES_MAX: usize = 4;

/// Unacknowledged batches by sender and receiver.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppendWindows(BTreeMap<(usize, NodeId), Window>);

#[derive(Clone, Debug, Default)]
struct Window {
    term: Term,
    batches: BTreeMap<LogId, usize>,
    /// The heartbeats that the peer has answered since the window was cleared. Each allows one more
    /// batch, so that a peer with a stalled disk can serve its clients.
    heartbeat_replies: usize,
}

impl AppendWindows {
    /// Records that `node_index` sends `entries` to a peer. The batch must not be too large, nor
    /// one too many since the peer last responded (B5). A retransmission does not count as a new
    /// batch. Returns the number of batches in the window.
    fn on_append(
        &mut self,
        (node_index, to, term): (usize, NodeId, Term),
        entries: &[Entry],
        config: &Config,
        limits: &Thresholds,
    ) -> Result<usize, Violation> {
        let Some(first) = entries.first() else {
            return Ok(0);
        };
        let bytes: usize = entries.iter().map(Entry::weight).sum();
        let fits = entries.len() == 1
            || entries.len() <= config.batch_entries_max && bytes <= config.batch_bytes_max;
        ensure(fits, "B5", &[node_index], || {
            let count = entries.len();
            format!("n{node_index} sends {to} {count} entries of {bytes} bytes at once")
        })?;
        let window = self.0.entry((node_index, to)).or_default();
        if window.term != term {
            window.term = term;
            window.batches.clear();
            window.heartbeat_replies = 0;
        }
        window.batches.insert(first.id, bytes);
        // Only the batches beyond those that are always allowed count against the pipeline.
        let pipelined = window.batches.values().rev().skip(UNPIPELINED_BATCHES_MAX);
        let depth = 1 + pipelined.len();
        let pipelined_bytes: usize = pipelined.sum();
        let fits = depth <= limits.pipeline_depth_max + window.heartbeat_replies
            && pipelined_bytes <= limits.pipeline_bytes_max;
        ensure(fits, "B5", &[node_index], || {
            format!("n{node_index} has too many unacknowledged batches to {to} in term {term}")
        })?;
        Ok(window.batches.len())
    }

    pub(in crate::check) fn on_heartbeat_reply(&mut self, node_index: usize, from: NodeId) {
        if let Some(window) = self.0.get_mut(&(node_index, from)) {
            window.heartbeat_replies += 1;
        }
    }

    /// Clears the window when `node_index` hears from the peer, loses it, or sends it a snapshot.
    pub(crate) fn reset(&mut self, node_index: usize, from: NodeId) {
        self.0.remove(&(node_index, from));
    }

    /// Records a restart of `node_index`.
    pub(crate) fn on_restart(&mut self, node_index: usize) {
        self.0.retain(|(sender, _), _| *sender != node_index);
    }
}

/// Limit on overlapping snapshot requests for one peer. Delayed responses can cause a few.
const SNAPSHOT_REQUESTS_MAX: u32 = 3;

/// Overlapping snapshot requests by leader and peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct SnapshotRequests(BTreeMap<(usize, NodeId), RequestSeries>);

#[derive(Clone, Copy, Debug)]
struct RequestSeries {
    term: Term,
    last_at: Time,
    /// The number of requests in the series. Those at the same time count once, because a leader
    /// that resumes from a pause handles a burst of delayed responses at once.
    count: u32,
}

impl SnapshotRequests {
    /// Records that `node_index`, the leader of `term`, requests a snapshot for `to`. It must not
    /// keep doing so while an earlier snapshot is in flight (B5).
    pub(crate) fn on_request(
        &mut self,
        now: Time,
        node_index: usize,
        to: NodeId,
        term: Term,
    ) -> Verdict {
        let before = self.0.get(&(node_index, to)).filter(|it| it.term == term);
        let count = before.map_or(1, |it| it.count + u32::from(now > it.last_at));
        let series = RequestSeries {
            term,
            last_at: now,
            count,
        };
        self.0.insert((node_index, to), series);
        ensure(count <= SNAPSHOT_REQUESTS_MAX, "B5", &[node_index], || {
            format!("n{node_index} starts {count} overlapping snapshots for {to} in term {term}")
        })
    }

    /// Records that the snapshot arrived, failed, or is no longer needed.
    pub(crate) fn on_finished(&mut self, node_index: usize, to: NodeId) {
        self.0.remove(&(node_index, to));
    }

    /// Records a restart of `node_index`.
    pub(crate) fn on_restart(&mut self, node_index: usize) {
        self.0.retain(|&(leader, _), _| leader != node_index);
    }
}

/// The counters at the start of an idle period (B6).
#[derive(Clone, Debug)]
pub(crate) struct IdleBaseline {
    /// When the period began.
    pub since: Time,
    /// Messages sent by members of the healthy majority before then.
    pub messages: u64,
    /// The last entry committed.
    pub committed: Index,
}

/// The traffic during a period without requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Traffic {
    /// The length of the period.
    pub span: Duration,
    /// Messages sent by members of the healthy majority.
    pub messages: u64,
    /// Entries committed, such as expiries.
    pub entries: u64,
}

/// B6: the idle traffic of the healthy `majority` in a cluster of `members` is within what
/// heartbeats, committed entries and responses to the other members' vote requests need.
pub(crate) fn check_idle_traffic(
    majority: &[usize],
    members: usize,
    traffic: Traffic,
    config: &Config,
) -> Verdict {
    let Traffic {
        span,
        messages,
        entries,
    } = traffic;
    let timer_firings = |interval: Duration| {
        // Assume the fastest clock, and allow one extra at each end of the period.
        let span = span.as_nanos() * (1_000_000 + u128::from(RATE_ERROR_PPM)) / 1_000_000;
        u64::try_from(span / interval.as_nanos()).unwrap_or(u64::MAX) + 2
    };
    let (peers, majority_peers) = (members as u64 - 1, majority.len() as u64 - 1);
    let outside = (members - majority.len()) as u64;
    // Heartbeats to all peers at 2.5 times the configured rate, and the majority's responses.
    let heartbeats = timer_firings(config.heartbeat_interval * 2 / 5) * (peers + majority_peers);
    // Two vote requests per election timeout from each other member, and their responses.
    let votes = timer_firings(config.election_timeout / 2) * outside * majority.len() as u64;
    let limit = heartbeats + votes + entries * MESSAGES_PER_ENTRY * peers;
    ensure(messages <= limit, "B6", majority, || {
        format!("{messages} messages in {span:?} for {entries} entries; the limit is {limit}")
    })
}

fn appends_stay_within_their_window(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    if let MessageBody::Append { entries, .. } = &sent.message.body
        && checks.keeps_counters
    {
        let link = (sent.node_index, sent.to, sent.message.term);
        let limits = &sent.replica.policy().thresholds;
        let batches = (checks.windows).on_append(link, entries, &checks.config, limits)?;
        if batches > UNPIPELINED_BATCHES_MAX {
            checks.model.marks.add(Mark::AppendsPipelined);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::{entries, id_of};

    fn config() -> Config {
        Config {
            batch_entries_max: 2,
            ..Config::default()
        }
    }

    #[test]
    fn b5_an_append_is_no_larger_than_its_accounted_size() {
        let body = MessageBody::Append {
            round: 0,
            previous: LogId::ZERO,
            committed: Index::ZERO,
            entries: entries(1..=1).into(),
        };
        assert_eq!(check_encoded_size(0, &body, 64 + 32 + 256), Ok(()));
        assert_eq!(id_of(&check_encoded_size(0, &body, 64 + 32 + 257)), "B5");
    }

    #[test]
    fn b5_batches_in_flight_are_bounded() {
        let mut windows = AppendWindows::default();
        let peer = NodeId(7);
        let send = |windows: &mut AppendWindows, term, entries: &[Entry]| {
            let limits = Thresholds {
                pipeline_depth_max: 1,
                ..Thresholds::default()
            };
            let link = (0, peer, Term(term));
            windows
                .on_append(link, entries, &config(), &limits)
                .map(drop)
        };
        let two = entries(1..=2);
        assert_eq!(send(&mut windows, 1, &two), Ok(()));
        assert_eq!(send(&mut windows, 1, &[]), Ok(()), "a heartbeat");
        assert_eq!(send(&mut windows, 1, &two), Ok(()), "a retransmission");
        for next in 3..=UNPIPELINED_BATCHES_MAX as u64 + 1 {
            assert_eq!(send(&mut windows, 1, &entries(next..=next)), Ok(()));
        }
        assert_eq!(id_of(&send(&mut windows, 1, &entries(9..=9))), "B5");
        windows.on_heartbeat_reply(0, peer);
        assert_eq!(send(&mut windows, 1, &entries(9..=9)), Ok(()), "a stall");
        assert_eq!(id_of(&send(&mut windows, 1, &entries(10..=10))), "B5");
        windows.reset(0, peer);
        assert_eq!(send(&mut windows, 1, &two), Ok(()));
        assert_eq!(send(&mut windows, 2, &two), Ok(()), "a new term");
        windows.on_restart(0);
        assert_eq!(send(&mut windows, 2, &two), Ok(()));
        windows.reset(0, peer);
        let three = entries(1..=3);
        assert_eq!(id_of(&send(&mut windows, 2, &three)), "B5");
    }

    #[test]
    fn b5_overlapping_snapshot_requests_are_bounded() {
        let (to, term) = (NodeId(7), Term(3));
        let mut requests = SnapshotRequests::default();
        let requests_max = u64::from(SNAPSHOT_REQUESTS_MAX);
        for at in 0..requests_max {
            assert_eq!(requests.on_request(Time(at), 0, to, term), Ok(()));
            let result = requests.on_request(Time(at), 0, to, term);
            assert_eq!(result, Ok(()), "at the same time");
        }
        let now = Time(requests_max);
        let request = |requests: &SnapshotRequests, node_index, term| {
            requests.clone().on_request(now, node_index, to, term)
        };
        assert_eq!(id_of(&request(&requests, 0, term)), "B5");
        assert_eq!(request(&requests, 1, term), Ok(()), "another leader");
        assert_eq!(request(&requests, 0, term.next()), Ok(()));
        requests.on_finished(0, to);
        assert_eq!(request(&requests, 0, term), Ok(()));
    }

    #[test]
    fn b6_idle_traffic_is_bounded() {
        let config = Config::default();
        let verdict = |majority: &[usize], messages, entries| {
            let span = Duration::from_secs(10);
            let traffic = Traffic {
                span,
                messages,
                entries,
            };
            check_idle_traffic(majority, 3, traffic, &config)
        };
        // A heartbeat every 40 ms to two peers, and their responses.
        let idle = 252 * 4;
        assert_eq!(verdict(&[0, 1, 2], idle, 0), Ok(()));
        assert_eq!(id_of(&verdict(&[0, 1, 2], idle + 1, 0)), "B6");
        assert_eq!(verdict(&[0, 1, 2], idle + 5 * 8, 5), Ok(()));
        assert_eq!(id_of(&verdict(&[0, 1, 2], idle + 5 * 8 + 1, 5)), "B6");
        // One member is outside the majority, and requests votes twice a second.
        let fewer = 252 * 3 + 22 * 2;
        assert_eq!(verdict(&[0, 1], fewer, 0), Ok(()));
        assert_eq!(id_of(&verdict(&[0, 1], fewer + 1, 0)), "B6");
    }
}
