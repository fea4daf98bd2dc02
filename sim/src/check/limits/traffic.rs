//! Checks the limits on peer traffic (B5): the appends in flight, and the messages of an idle
//! cluster. A *window* holds the batches sent to a peer since its last response.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::raft::{Entry, MessageBody};
use quorate_core::{Config, Index, LogId, NodeId, Term, Thresholds};

use crate::check::hooks::rule::{Rules, Sent};
use crate::check::{Checks, Verdict, Violation, ensure};
use crate::env::clock::Time;
use crate::marks::Mark;

pub(in crate::check) const RULES: Rules = Rules {
    send: &[appends_stay_within_their_window],
    ..Rules::NONE
};

/// The most messages between a leader and a peer for one entry, or in one heartbeat interval.
const MESSAGES_PER_ROUND: u64 = 6;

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

/// The counters at the start of an idle period (B5).
#[derive(Clone, Debug)]
pub(crate) struct IdleBaseline {
    /// When the period began.
    pub since: Time,
    /// Messages sent by members of the healthy majority before then.
    pub messages: u64,
    /// The last entry committed.
    pub committed: Index,
}

/// B5: in `span` without requests, in which `entries` such as expiries were committed, the healthy
/// `majority` of a cluster of `members` sends a few `messages` per peer and heartbeat interval.
pub(crate) fn check_idle_traffic(
    majority: &[usize],
    members: usize,
    span: Duration,
    (messages, entries): (u64, u64),
    config: &Config,
) -> Verdict {
    let intervals = span.as_nanos() / config.heartbeat_interval.as_nanos() + 2;
    let rounds = u64::try_from(intervals).unwrap_or(u64::MAX) + entries;
    let limit = rounds * MESSAGES_PER_ROUND * (members as u64 - 1);
    ensure(messages <= limit, "B5", majority, || {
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
    fn b5_idle_traffic_is_bounded() {
        let (span, config) = (Duration::from_secs(10), Config::default());
        let verdict = |counts| id_of(&check_idle_traffic(&[0, 1, 2], 3, span, counts, &config));
        let counts = [(102 * 12, 0), (102 * 12 + 1, 0), (102 * 12 + 1, 1)];
        assert_eq!(counts.map(verdict), ["holds", "B5", "holds"]);
    }
}
