//! B5, B6: bounds on peer traffic.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::raft::{Entry, MessageBody};
use quorate_core::{Config, Index, LogId, NodeId, Term, Thresholds};

use super::rule::{Rules, Sent};
use super::{Checks, Verdict, Violation, ensure};
use crate::env::clock::{RATE_ERROR_PPM, Time};
use crate::marks::CoverageMark;

pub(super) const RULES: Rules = Rules {
    send: &[appends_keep_their_window],
    ..Rules::NONE
};

/// The maximum encoding overhead in bytes per entry, beyond its weight, and per message.
const ENCODED_BYTES: (usize, usize) = (32, 256);

/// Messages per entry between a leader and a peer: the append, the commit notification, and a
/// response to each.
const MESSAGES_AN_ENTRY: u64 = 4;

/// Checks the encoded size of a message that `node_index` sends.
///
/// # Errors
/// Fails with B5 if it exceeds its entries' weight, on which batch and queue limits rely.
pub fn weighs(node_index: usize, body: &MessageBody, bytes: usize) -> Verdict {
    let MessageBody::Append { entries, .. } = body else {
        return Ok(());
    };
    let (each, fixed) = ENCODED_BYTES;
    let weight: usize = entries.iter().map(|entry| entry.weight() + each).sum();
    ensure(bytes <= weight + fixed, "B5", &[node_index], || {
        format!("n{node_index} sends {bytes} bytes for entries accounted as {weight}")
    })
}

/// The unacknowledged batches per peer that are allowed besides a full pipeline.
const BATCHES_MAX: usize = 4;

/// Unacknowledged batches by sender and receiver: their term and the first entry and size of
/// each.
#[derive(Clone, Debug, Default)]
pub struct Windows(BTreeMap<(usize, NodeId), (Term, BTreeMap<LogId, usize>)>);

impl Windows {
    /// `node_index` sends `entries` to a peer.
    ///
    /// # Errors
    /// Fails with B5 if the batch is too large, or too many were sent since the peer last
    /// responded. A retransmission does not count as a new batch.
    pub fn sends(
        &mut self,
        node_index: usize,
        to: NodeId,
        term: Term,
        entries: &[Entry],
        config: &Config,
    ) -> Verdict {
        let mut limits = Thresholds::default();
        limits.pipeline_depth_max = 1;
        let link = (node_index, to, term);
        self.sends_within(link, entries, config, &limits).map(drop)
    }

    /// As [`sends`](Self::sends), for a member with a pipeline. Returns the number of batches.
    fn sends_within(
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
            let many = entries.len();
            format!("n{node_index} sends {to} {many} entries of {bytes} bytes at once")
        })?;
        let (of, sent) = self.0.entry((node_index, to)).or_default();
        if *of != term {
            sent.clear();
        }
        *of = term;
        sent.insert(first.id, bytes);
        let pipelined = sent.values().rev().skip(BATCHES_MAX);
        let fits = pipelined.len() < limits.pipeline_depth_max
            && pipelined.sum::<usize>() <= limits.pipeline_bytes_max;
        ensure(fits, "B5", &[node_index], || {
            format!("n{node_index} has too many unacknowledged batches to {to} in term {term}")
        })?;
        Ok(sent.len())
    }

    /// Clears the window when `node_index` hears from the peer, loses it, or sends it a snapshot.
    pub fn hears(&mut self, node_index: usize, from: NodeId) {
        self.0.remove(&(node_index, from));
    }

    /// Records a restart of `node_index`.
    pub fn restarts(&mut self, node_index: usize) {
        self.0.retain(|(sender, _), _| *sender != node_index);
    }
}

/// Limit on overlapping snapshot requests for one peer. Delayed responses can cause a few.
const ORDERS_MAX: u32 = 3;

/// Snapshot requests by leader and peer: the term, the time of the last one, and at how many
/// distinct times one was made. Equal times count once, as a pause ends in a burst of responses.
#[derive(Clone, Debug, Default)]
pub struct Orders(BTreeMap<(usize, NodeId), (Term, Time, u32)>);

impl Orders {
    /// Records that `node_index`, the leader of `term`, requests a snapshot for `to`.
    ///
    /// # Errors
    /// Fails with B5 if it keeps doing so while an earlier snapshot is in flight.
    pub fn wants(&mut self, now: Time, node_index: usize, to: NodeId, term: Term) -> Verdict {
        let before = self
            .0
            .get(&(node_index, to))
            .filter(|&&(of, ..)| of == term);
        let times = match before {
            Some(&(_, at, times)) => times + u32::from(now > at),
            None => 1,
        };
        self.0.insert((node_index, to), (term, now, times));
        ensure(times <= ORDERS_MAX, "B5", &[node_index], || {
            format!("n{node_index} repeatedly starts a snapshot for {to} in term {term}")
        })
    }

    /// Records that the snapshot arrived, failed, or is no longer needed.
    pub fn ends(&mut self, node_index: usize, to: NodeId) {
        self.0.remove(&(node_index, to));
    }

    /// Records a restart of `node_index`.
    pub fn restarts(&mut self, node_index: usize) {
        self.0.retain(|&(of, _), _| of != node_index);
    }
}

/// The counters at the start of an idle period (B6).
#[derive(Clone, Debug)]
pub struct Quiet {
    /// When the period began.
    pub since: Time,
    /// Messages sent by members of the healthy majority before then.
    pub messages: u64,
    /// The last entry committed.
    pub committed: Index,
}

/// The traffic during a period without requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traffic {
    /// The length of the period.
    pub span: Duration,
    /// Messages sent by members of the healthy majority.
    pub messages: u64,
    /// Entries committed, such as expiries.
    pub entries: u64,
}

/// Checks the idle traffic of the healthy majority, `core`, in a cluster of `members`.
///
/// # Errors
/// Fails with B6 if it exceeds what heartbeats, committed entries and responses to the other
/// members' vote requests need.
pub fn quiet(core: &[usize], members: usize, traffic: Traffic, config: &Config) -> Verdict {
    let Traffic {
        span,
        messages,
        entries,
    } = traffic;
    let times = |interval: Duration| {
        // Assume the fastest clock, and allow one extra at each end of the period.
        let span = span.as_nanos() * (1_000_000 + u128::from(RATE_ERROR_PPM)) / 1_000_000;
        u64::try_from(span / interval.as_nanos()).unwrap_or(u64::MAX) + 2
    };
    let (peers, core_peers) = (members as u64 - 1, core.len() as u64 - 1);
    let outside = (members - core.len()) as u64;
    // Allow heartbeats at 2.5 times the configured rate.
    let beats = times(config.heartbeat_interval * 2 / 5) * (peers + core_peers);
    let votes = times(config.election_timeout / 2) * outside * core.len() as u64;
    let most = beats + votes + entries * MESSAGES_AN_ENTRY * peers;
    ensure(messages <= most, "B6", core, || {
        format!("{messages} messages in {span:?} for {entries} entries; the limit is {most}")
    })
}

fn appends_keep_their_window(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    if let MessageBody::Append { entries, .. } = &sent.message.body
        && checks.counts
    {
        let link = (sent.node_index, sent.to, sent.message.term);
        let limits = &sent.replica.policy().thresholds;
        let batches = (checks.windows).sends_within(link, entries, &checks.config, limits)?;
        if batches > BATCHES_MAX {
            checks.model.marks.add(CoverageMark::AppendsPipelined);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{entries, id_of};
    use super::*;

    fn config() -> Config {
        Config {
            batch_entries_max: 2,
            ..Config::default()
        }
    }

    #[test]
    fn b5_more_bytes_than_entries_weigh() {
        let body = MessageBody::Append {
            round: 0,
            previous: LogId::ZERO,
            committed: Index::ZERO,
            entries: entries(1..=1).into(),
        };
        assert_eq!(weighs(0, &body, 64 + 32 + 256), Ok(()));
        assert_eq!(id_of(&weighs(0, &body, 64 + 32 + 257)), "B5");
    }

    #[test]
    fn b5_too_many_batches_at_a_time() {
        let mut windows = Windows::default();
        let peer = NodeId(7);
        let sends = |windows: &mut Windows, term, entries: &[Entry]| {
            windows.sends(0, peer, Term(term), entries, &config())
        };
        let two = entries(1..=2);
        assert_eq!(sends(&mut windows, 1, &two), Ok(()));
        assert_eq!(sends(&mut windows, 1, &[]), Ok(()), "a heartbeat");
        assert_eq!(sends(&mut windows, 1, &two), Ok(()), "the first is lost");
        for next in 3..=BATCHES_MAX as u64 + 1 {
            assert_eq!(sends(&mut windows, 1, &entries(next..=next)), Ok(()));
        }
        assert_eq!(id_of(&sends(&mut windows, 1, &entries(9..=9))), "B5");
        windows.hears(0, peer);
        assert_eq!(sends(&mut windows, 1, &two), Ok(()));
        assert_eq!(sends(&mut windows, 2, &two), Ok(()), "it leads anew");
        windows.restarts(0);
        assert_eq!(sends(&mut windows, 2, &two), Ok(()));
        windows.hears(0, peer);
        let three = entries(1..=3);
        assert_eq!(id_of(&sends(&mut windows, 2, &three)), "B5");
    }

    #[test]
    fn b5_a_second_snapshot() {
        let (to, term) = (NodeId(7), Term(3));
        let mut orders = Orders::default();
        let moments = u64::from(ORDERS_MAX);
        for at in 0..moments {
            assert_eq!(orders.wants(Time(at), 0, to, term), Ok(()));
            assert_eq!(orders.wants(Time(at), 0, to, term), Ok(()), "at once");
        }
        let now = Time(moments);
        let wants =
            |orders: &Orders, node_index, term| orders.clone().wants(now, node_index, to, term);
        assert_eq!(id_of(&wants(&orders, 0, term)), "B5");
        assert_eq!(wants(&orders, 1, term), Ok(()), "another leader");
        assert_eq!(wants(&orders, 0, term.next()), Ok(()));
        orders.ends(0, to);
        assert_eq!(wants(&orders, 0, term), Ok(()));
    }

    #[test]
    fn b6_a_cluster_that_chatters() {
        let config = Config::default();
        let verdict = |core: &[usize], messages, entries| {
            let span = Duration::from_secs(10);
            let traffic = Traffic {
                span,
                messages,
                entries,
            };
            quiet(core, 3, traffic, &config)
        };
        // A heartbeat each 40 ms to two peers, and their answers.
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
