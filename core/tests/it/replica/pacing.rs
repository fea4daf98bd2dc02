//! Tests members whose checkpoints are slow but progress, so that they pace writes.
//!
//! The sizes are a hundredth of those of a member with 512 MiB, whose disk writes 2 MB a second.

use std::collections::BTreeMap;

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::{Entry, MessageBody};
use quorate_core::replica::Input;
use quorate_core::store::v3::Request;
use quorate_core::{Duration, Index, Instant, NodeId, RequestError};

use crate::fixtures::{millis, seconds, set_sized};
use crate::harness::{Cluster, Completion, PendingRequest, Setup};

const BACKLOG_BYTES: usize = 168_000;
const DISK_BYTES_PER_SECOND: u32 = 20_000;
const VALUE_BYTES: usize = 900;

/// The server's timeout of a request.
const TIMEOUT: Duration = seconds(7);

struct SlowCluster {
    cluster: Cluster,
    /// The leader is the first.
    members: Vec<NodeId>,
    slow: Vec<NodeId>,
    disk_bytes_per_second: u32,
    /// The time between two reports of progress.
    report_millis: u64,
    /// The members among them whose checkpoints take this long instead, and report no progress.
    brief: BTreeMap<NodeId, Duration>,
    /// When each checkpoint in flight has begun, and how long it takes.
    checkpoints: BTreeMap<NodeId, (Instant, Duration)>,
}

/// A client that sends its next write when it has the response to the last one.
struct Writer {
    member: NodeId,
    value_bytes: usize,
    /// The least time between the starts of two writes.
    interval: Duration,
    pending: Option<PendingRequest>,
    sent: Instant,
    longest_wait: Duration,
    writes: usize,
}

impl SlowCluster {
    /// `slow` has the positions of the members with slow disks. The leader's is 0.
    fn start(size: u64, slow: &[usize]) -> Self {
        let mut setup = Setup::with_format(ClusterFormat::MAX);
        setup.config.checkpoint_bytes = BACKLOG_BYTES / 4;
        setup.config.batch_bytes_max /= 100;
        let mut cluster = Cluster::with_setup(size, &setup);
        let (leader, mut members) = (cluster.leader(), cluster.running());
        members.sort_by_key(|&id| id != leader);
        let slow = Vec::from_iter(slow.iter().map(|&position| members[position]));
        for &id in &members {
            cluster.update_policy(id, |it| it.thresholds.forward_bytes_per_timeout /= 100);
        }
        for &id in &slow {
            cluster.member(id).checkpoint_completion = Completion::Manual;
            cluster.update_policy(id, |it| {
                it.steps_aside = true;
                it.checkpoint_backlog_max = Some(BACKLOG_BYTES);
                // Production's proportion.
                it.apply_backlog_max = Some(BACKLOG_BYTES / 4);
            });
            // Stands for the report of an earlier checkpoint.
            cluster.input(id, Input::CheckpointProgress { done: 1, total: 1 });
        }
        cluster.run_for(millis(500));
        Self {
            cluster,
            members,
            slow,
            disk_bytes_per_second: DISK_BYTES_PER_SECOND,
            report_millis: 1,
            brief: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
        }
    }

    /// `count` clients, spread over all members.
    fn writers(&self, count: usize, value_bytes: usize) -> Vec<Writer> {
        let members = self.members.iter().cycle().take(count);
        let writer = |&member| Writer {
            member,
            value_bytes,
            interval: Duration::ZERO,
            pending: None,
            sent: self.cluster.now,
            longest_wait: Duration::ZERO,
            writes: 0,
        };
        members.map(writer).collect()
    }

    /// Runs the disks and `writers` for a moment. No write may fail.
    fn step(&mut self, writers: &mut [Writer]) {
        for id in self.slow.clone() {
            self.step_disk(id);
        }
        let now = self.cluster.now;
        for writer in writers {
            if let Some(request) = writer.pending {
                writer.longest_wait = writer.longest_wait.max(now.since(writer.sent));
                let Some(result) = self
                    .cluster
                    .member(request.member)
                    .outputs
                    .reply(request.id)
                else {
                    continue;
                };
                assert_eq!(result.err(), None, "at {now}");
                (writer.pending, writer.writes) = (None, writer.writes + 1);
            }
            if now >= writer.sent + writer.interval {
                let write = set_sized("/key", writer.value_bytes);
                writer.pending = Some(self.cluster.submit(writer.member, |it| it.propose(write)));
                writer.sent = now;
            }
        }
        self.cluster.run_for(millis(20));
    }

    fn run_for(&mut self, span: Duration, writers: &mut [Writer]) {
        let end = self.cluster.now + span;
        while self.cluster.now < end {
            self.step(writers);
        }
    }

    fn step_disk(&mut self, id: NodeId) {
        let (now, member) = (self.cluster.now, self.cluster.member(id));
        let Some(last) = member.checkpoint_in_flight.as_ref().map(|it| it.applied) else {
            return;
        };
        let speed = self.disk_bytes_per_second;
        let brief = self.brief.get(&id).copied();
        let (began, time) = *self.checkpoints.entry(id).or_insert_with(|| {
            let saved = member.replica.checkpointed().index.0 + 1..=last.index.0;
            let entries = saved.filter_map(|index| member.replica.raft().entry(Index(index)));
            let bytes: usize = entries.map(Entry::weight).sum();
            (now, brief.unwrap_or(seconds(bytes as u64) / speed))
        });
        if now >= began + time {
            self.checkpoints.remove(&id);
            return member.complete_checkpoint();
        }
        let [done, total]: [u64; 2] =
            [now.since(began), time].map(|it| it.as_millis().try_into().unwrap());
        let done = done / self.report_millis * self.report_millis;
        if brief.is_none() && done > 0 {
            member.input(Input::CheckpointProgress { done, total });
        }
    }

    /// Runs `writers` until the first member paces them.
    fn run_until_paced(&mut self, writers: &mut [Writer]) {
        let end = self.cluster.now + seconds(10);
        while !self.cluster.replica(self.members[0]).is_paced() {
            assert!(self.cluster.now < end, "the writes are never paced");
            self.step(writers);
        }
    }
}

fn longest_wait(writers: &[Writer]) -> Duration {
    writers.iter().map(|it| it.longest_wait).max().unwrap()
}

#[test]
fn many_writers_of_large_values_get_no_failure_and_hardly_delay_a_small_write() {
    for (size, slow) in [(1, &[0][..]), (3, &[0, 1, 2])] {
        let mut cluster = SlowCluster::start(size, slow);
        let mut writers = cluster.writers(96, VALUE_BYTES);
        writers.extend(cluster.writers(1, 1));
        // Its entries cannot shrink to scale, so they are fewer.
        writers[96].interval = millis(250);
        cluster.run_for(seconds(60), &mut writers);
        let (large, small) = writers.split_at(96);
        let waits = (longest_wait(large), longest_wait(small));
        assert!(
            waits.0 < TIMEOUT && waits.1 < seconds(2),
            "{size}: {waits:?}"
        );
    }
}

#[test]
fn large_writes_end_in_time_despite_slow_commits_and_late_reports() {
    // Fast links let the first writes overrun the limit. On the slowest, a batch takes a second.
    for (count, disk, micros_per_byte, report_millis) in [
        (32, 10_000, 3, 800),
        (96, 19_000, 3, 400),
        (96, 17_000, 2, 400),
        (96, 20_000, 30, 1),
    ] {
        let mut slow = SlowCluster::start(3, &[0, 1, 2]);
        (slow.disk_bytes_per_second, slow.report_millis) = (disk, report_millis);
        slow.cluster.time_per_byte = Duration::from_micros(micros_per_byte);
        let mut writers = slow.writers(count, VALUE_BYTES);
        slow.run_for(seconds(40), &mut writers);
        let wait = longest_wait(&writers);
        assert!(wait < TIMEOUT, "{count} writers, {disk} B/s: {wait:?}");
    }
}

#[test]
fn a_follower_does_not_keep_sending_a_write_that_waits() {
    let mut slow = SlowCluster::start(3, &[0, 1, 2]);
    let mut writers = slow.writers(96, VALUE_BYTES);
    slow.run_for(seconds(20), &mut writers);
    let mut copies = BTreeMap::<_, usize>::new();
    for sent in &slow.cluster.sent {
        if let MessageBody::Propose { requests } = &sent.message.body {
            for request in requests {
                *copies.entry((sent.from, request.ticket)).or_default() += 1;
            }
        }
    }
    let (total, writes) = (copies.values().sum::<usize>(), copies.len());
    assert!(total < 3 * writes, "{total} copies of {writes} writes");
}

#[test]
fn brief_checkpoints_neither_keep_a_slow_leader_nor_move_a_fast_one() {
    for (first_brief, micros_per_byte) in [(1, 1), (1, 10), (0, 1)] {
        let mut slow = SlowCluster::start(3, &[0, 1, 2]);
        let brief = slow.members[first_brief..].iter();
        slow.brief = brief.map(|&id| (id, millis(400))).collect();
        slow.cluster.time_per_byte = Duration::from_micros(micros_per_byte);
        let (leader, mut writers) = (slow.members[0], slow.writers(96, VALUE_BYTES));
        slow.run_until_paced(&mut writers);
        slow.run_for(seconds(3), &mut writers);
        let has_moved = slow.cluster.leader() != leader;
        assert_eq!(has_moved, first_brief > 0, "{micros_per_byte} µs a byte");
    }
}

#[test]
fn leadership_moves_exactly_if_only_the_leaders_checkpoints_are_slow() {
    for (slow, must_move) in [(&[0][..], true), (&[1, 2], false), (&[0, 1, 2], false)] {
        let mut cluster = SlowCluster::start(3, slow);
        let (leader, mut writers) = (cluster.members[0], cluster.writers(1, 4 * VALUE_BYTES));
        if must_move {
            cluster.run_until_paced(&mut writers);
            cluster.run_for(millis(1_500), &mut writers);
        } else {
            cluster.run_for(seconds(40), &mut writers);
        }
        assert_eq!(cluster.cluster.leader() != leader, must_move, "{slow:?}");
        assert!(longest_wait(&writers) < seconds(2), "{slow:?}");
    }
}

#[test]
fn a_burst_that_fits_in_the_backlog_is_not_delayed() {
    for slow in [&[0][..], &[1, 2], &[0, 1, 2]] {
        let mut cluster = SlowCluster::start(3, slow);
        let mut writers = cluster.writers(3, VALUE_BYTES);
        while writers[0].writes < 50 {
            cluster.step(&mut writers);
        }
        assert!(longest_wait(&writers) <= millis(20), "{slow:?}");
    }
}

#[test]
fn pacing_ends_after_the_load() {
    let mut cluster = SlowCluster::start(1, &[0]);
    cluster.run_for(seconds(20), &mut cluster.writers(8, VALUE_BYTES));
    cluster.run_for(seconds(15), &mut []);
    assert!(!cluster.cluster.replica(cluster.members[0]).is_paced());
}

#[test]
fn paced_writes_leave_the_whole_margin_for_keepalives() {
    let mut cluster = SlowCluster::start(1, &[0]);
    // These outrun the disk, even with the longest delay.
    let (leader, mut writers) = (cluster.members[0], cluster.writers(4, VALUE_BYTES));
    while !cluster.cluster.replica(leader).holdings().is_throttled {
        assert!(writers.len() < 2_000, "the writes are never stopped");
        writers.extend(cluster.writers(1, VALUE_BYTES));
        cluster.step(&mut writers);
    }
    let keepalive = (cluster.cluster).submit(leader, |it| it.call(Request::Renew(vec![1])));
    assert_eq!(cluster.cluster.result(keepalive), Ok(()));
}

#[test]
fn a_paced_write_that_is_canceled_reports_overload() {
    let mut slow = SlowCluster::start(1, &[0]);
    slow.run_until_paced(&mut slow.writers(2, VALUE_BYTES));
    let (leader, cluster) = (slow.members[0], &mut slow.cluster);
    let write = || set_sized("/key", VALUE_BYTES);
    let writes = (0..100).map(|_| cluster.submit(leader, |it| it.propose(write())));
    let last = writes.last().unwrap();
    cluster.input(leader, Input::Cancel { request: last.id });
    assert_eq!(cluster.result(last), Err(RequestError::Busy));
}

#[test]
fn a_moment_with_a_full_backlog_does_not_restart_the_wait_of_paced_writes() {
    let mut slow = SlowCluster::start(1, &[0]);
    let (leader, mut writers) = (slow.members[0], slow.writers(80, VALUE_BYTES));
    slow.run_for(seconds(9), &mut writers);
    for (limit, span) in [(1, millis(200)), (BACKLOG_BYTES, seconds(12))] {
        let cluster = &mut slow.cluster;
        cluster.update_policy(leader, |it| it.checkpoint_backlog_max = Some(limit));
        slow.run_for(span, &mut writers);
    }
    let wait = longest_wait(&writers);
    assert!(wait < TIMEOUT, "{wait:?}");
}
