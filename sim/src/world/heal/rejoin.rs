//! Scenario: a member needs a snapshot while keys keep being overwritten (V13). The writes would
//! exceed the log that the leader keeps for it, and the values that they replace would fill the
//! leader's disk.
//!
//! One snapshot must be enough. The leader must keep accepting writes, which continue until the
//! member has caught up.

use std::time::Duration;

use quorate_core::space::SpaceLimits;
use quorate_core::store::{Path, Store, Value};

use super::Cluster;
use super::holder::write;
use crate::check::consistency::linearizability::Invocation;
use crate::check::{Verdict, ensure};
use crate::env::clock::{Time, nanos};
use crate::env::network::Direction;
use crate::make;
use crate::marks::Mark;
use crate::rng::Draw;

const KEYS: u64 = 64;
const VALUE_BYTES_MAX: u64 = 4_000;

/// The scenario needs a short history, so that live data takes most of the disk, and a short log,
/// so that the member needs a snapshot.
const HISTORY_BYTES_MAX: u64 = 100_000;
const LOG_BYTES_MAX: usize = 10_000;

/// The transfer takes this many of the longest election timeouts. Unless the leader slows them
/// down, the writes in that time are half as many again as the keys.
const TRANSFER_TIMEOUTS: u32 = 24;
const WRITES_PER_TIMEOUT: u64 = 4;

/// An overwrite can put a small value into the tables as its key's row, and as the new and the old
/// value of its event.
const TABLE_COPIES: u64 = 3;

#[derive(Clone, Debug)]
pub(super) struct Rejoin {
    leader: usize,
    member: usize,
    since: Time,
    value_bytes: u64,
    busy_keys: u64,
    spare_bytes: u64,
    writes: u64,
    duration: Option<Duration>,
    /// Whether each snapshot transfer since the member's return was delivered.
    snapshots: Vec<bool>,
    pub(super) starves_collections: bool,
}

impl Rejoin {
    pub(super) fn on_snapshot(&mut self, is_delivered: bool) {
        if self.has_returned() {
            self.snapshots.push(is_delivered);
        }
    }

    pub(super) const fn take_duration(&mut self) -> Option<Duration> {
        self.duration.take()
    }

    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        let (leader, config) = (cluster.nodes.leader()?, &cluster.ctx.options.config);
        // Clients may have changed the settings with which the run began.
        let settings = cluster.nodes[leader].running().replica.store().settings();
        let is_possible = cluster.roster.voters().len() > 2
            && settings.history_bytes <= HISTORY_BYTES_MAX
            && config.log_bytes_max <= LOG_BYTES_MAX
            && cluster
                .roster
                .voters()
                .iter()
                .all(|&it| cluster.checks.has_checkpoints(it));
        // As in production, the space that a member keeps free holds several writes.
        let space = SpaceLimits::new(config, &cluster.ctx.limits, 0);
        let headroom = space.headroom_bytes;
        let value_bytes = VALUE_BYTES_MAX.min(headroom / 4);
        let busy_keys = *draw.pick(&[4, KEYS]);
        // The snapshot needs the old values of the busy keys, and the open slice cannot be evicted.
        let open_slice = settings.slice_bytes.min(settings.history_bytes / 8);
        // No row is freed while a snapshot is sent, and values that are too small for the value
        // files are in the rows.
        let kept_rows = TABLE_COPIES * u64::from(TRANSFER_TIMEOUTS) * WRITES_PER_TIMEOUT;
        let is_small = value_bytes < cluster.storages[leader].limits.value_bytes_min as u64;
        let kept_values = if is_small { kept_rows } else { busy_keys };
        let kept_bytes = kept_values * value_bytes + kept_rows * space.row_overhead_bytes;
        is_possible.then(|| Self {
            leader,
            member: cluster.roster.other_voter(leader, draw),
            since: cluster.ctx.now,
            value_bytes,
            busy_keys,
            spare_bytes: 3 * headroom + kept_bytes + 2 * open_slice,
            writes: 0,
            duration: None,
            snapshots: Vec::new(),
            starves_collections: draw.percent(50),
        })
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let (leader, member, voters) = (self.leader, self.member, cluster.roster.voters());
        let timeout_max = cluster.ctx.timeout_max();
        let process = cluster.nodes[leader].running();
        let is_right = matches!(self.snapshots[..], [] | [true]) && !process.disk_full;
        ensure(is_right, "V13", &[leader, member], || {
            format!(
                "n{member} does not catch up under writes: snapshots delivered: {:?}; the disk of \
                 the leader n{leader} is full: {}",
                self.snapshots, process.disk_full
            )
        })?;
        let is_in_time =
            cluster.ctx.now.since(self.since) < timeout_max * (100 + TRANSFER_TIMEOUTS);
        cluster.check_converged("V13", &voters, is_in_time)?;
        let has_snapshot = !self.snapshots.is_empty();
        if self.has_returned() && cluster.nodes.have_converged(&voters) {
            cluster.mark_if(has_snapshot, Mark::RejoinedUnderLoad);
            cluster.finish();
            return Ok(());
        }
        let has_all_entries = has_snapshot && process.replica.raft().sending().is_empty();
        if has_all_entries || cluster.is_probe_pending() {
            return Ok(());
        }
        if self.writes == 0 {
            // A transfer from before the partition would not be the member's first for its return.
            if !cluster.transfers.are_idle() || !cluster.nodes.have_converged(&voters) {
                return Ok(());
            }
            cluster.network_mut().block(member, Direction::Both);
        } else if !self.has_returned() && !has_key(process.replica.store(), self.writes - 1) {
            // That write was refused. The leader keeps only as much log as its store is large.
            self.writes -= 1;
        } else if self.writes == KEYS {
            self.reconnect(cluster);
        }
        cluster.send_probe(self.next_write(), leader);
        Ok(())
    }

    const fn has_returned(&self) -> bool {
        self.writes > KEYS
    }

    fn reconnect(&mut self, cluster: &mut Cluster<'_>) {
        let (files, timeout_max) = (
            &cluster.storages[self.leader].files,
            cluster.ctx.timeout_max(),
        );
        files.set_capacity(files.used() + self.spare_bytes);
        // Production begins to slow writes down at about the highest rate that clients reach.
        let rate = self.value_bytes * WRITES_PER_TIMEOUT * 1_000_000_000 / nanos(timeout_max);
        cluster.change_policy(self.leader, |policy| {
            policy.thresholds.catch_up_bytes_min = 0;
            policy.thresholds.catch_up_rate_max = rate;
        });
        self.duration = Some(timeout_max * TRANSFER_TIMEOUTS);
        cluster.network_mut().heal();
    }

    fn next_write(&mut self) -> Invocation {
        let number = self.writes;
        self.writes += 1;
        let key = if self.has_returned() {
            number % self.busy_keys
        } else {
            number
        };
        let width = usize::try_from(self.value_bytes).expect("a small value");
        let value = Value::from(format!("{number:>width$}").as_str());
        write(make::set(path_of(key), value))
    }
}

fn path_of(key: u64) -> Path {
    make::path(&format!("/_load{key}"))
}

fn has_key(store: &Store, key: u64) -> bool {
    store.snapshot().stored_key(path_of(key).as_key()).is_some()
}
