//! Scenario: a member needs a snapshot while all keys keep being overwritten, and the leader's disk
//! is too small to keep all the values that are overwritten during the transfer (V13).
//!
//! The first snapshot must arrive, the leader must keep accepting writes, and the member must catch
//! up with at most one more snapshot once the writes have ended.

use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::space::SpaceLimits;
use quorate_core::store::{Content, Operation, Path, Put, Value, When};

use super::Cluster;
use super::holder::write;
use crate::check::linearizability::Invocation;
use crate::check::{Verdict, ensure};
use crate::env::clock::Time;
use crate::env::file_system::AMPLE_BYTES;
use crate::env::network::Direction;
use crate::marks::CoverageMark;
use crate::rng::Draw;

const KEYS: u64 = 16;
const VALUE_BYTES: u64 = 12_000;

/// The scenario needs a short history, so that live data takes most of the disk, and a short log,
/// so that the member needs a snapshot.
const HISTORY_BYTES_MAX: u64 = 100_000;
const LOG_BYTES_MAX: usize = 10_000;

/// The transfer takes this many of the longest election timeouts, each with four writes.
const TRANSFER_TIMEOUTS: u32 = 24;

#[derive(Clone, Debug)]
pub(super) struct Rejoin {
    leader: usize,
    member: usize,
    since: Time,
    writes: u64,
    /// How long the next snapshot is to take.
    duration: Option<Duration>,
    /// For each snapshot transfer that has ended since the member's return, whether it was
    /// delivered.
    snapshots: Vec<bool>,
    /// Whether the member's partition has ended.
    has_returned: bool,
    /// Whether to slow down the garbage collection of value files.
    pub(super) starves_collections: bool,
}

impl Rejoin {
    pub(super) fn on_snapshot(&mut self, is_delivered: bool) {
        if self.has_returned {
            self.snapshots.push(is_delivered);
        }
    }

    pub(super) const fn take_duration(&mut self) -> Option<Duration> {
        self.duration.take()
    }

    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        let leader = cluster.nodes.leader()?;
        // Clients may have changed the settings with which the run began.
        let settings = cluster.nodes[leader].running().replica.store().settings();
        let is_possible = cluster.roster.voters().len() > 2
            && cluster.roster.committed.format() >= ClusterFormat::V5
            && settings.history_bytes <= HISTORY_BYTES_MAX
            && cluster.ctx.options.config.log_bytes_max <= LOG_BYTES_MAX
            && cluster
                .roster
                .voters()
                .iter()
                .all(|&it| cluster.checks.has_checkpoints(it));
        is_possible.then(|| Self {
            leader,
            member: cluster.roster.other_voter(leader, draw),
            since: cluster.ctx.now,
            writes: 0,
            duration: None,
            snapshots: Vec::new(),
            has_returned: false,
            starves_collections: draw.percent(50),
        })
    }

    /// Isolates the member, writes each key twice, shrinks the leader's disk and reconnects the
    /// member. Writes continue until the first snapshot transfer ends.
    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let (leader, member, voters) = (self.leader, self.member, cluster.roster.voters());
        let timeout_max = cluster.ctx.timeout_max();
        let is_full = cluster.nodes[leader].running().disk_full;
        // Two snapshots may be delivered. One more may fail between them, since the member refuses
        // a snapshot while it is installing the first.
        let has_few_snapshots = [&[true, true][..], &[true, false, true]]
            .iter()
            .any(|allowed| allowed.starts_with(&self.snapshots));
        // History may fill the disk except for the *headroom*, the space that a member keeps free
        // for new writes. In production that holds several writes. If this seed's headroom holds
        // fewer than two, the disk may fill up without a bug, so only convergence is checked.
        let headroom =
            SpaceLimits::new(&cluster.ctx.options.config, &cluster.ctx.limits, 0).headroom_bytes;
        let is_right = has_few_snapshots && !is_full || headroom < 2 * VALUE_BYTES;
        ensure(is_right, "V13", &[leader, member], || {
            format!(
                "n{member} does not catch up under writes: snapshots delivered: {:?}; the disk of \
                 the leader n{leader} is full: {is_full}",
                self.snapshots
            )
        })?;
        let is_in_time =
            cluster.ctx.now.since(self.since) < timeout_max * (100 + TRANSFER_TIMEOUTS);
        cluster.check_converged("V13", &voters, is_in_time)?;
        // The load ends once the first transfer has ended, or the member has caught up without one.
        if self.has_returned && cluster.nodes.have_converged(&voters) || !self.snapshots.is_empty()
        {
            cluster.storages[leader].files.set_capacity(AMPLE_BYTES);
            let has_arrived = !self.snapshots.is_empty();
            cluster.mark_if(has_arrived, CoverageMark::RejoinedUnderLoad);
            if cluster.nodes.have_converged(&voters) {
                cluster.finish();
            }
            return Ok(());
        }
        if cluster.is_probe_pending() {
            return Ok(());
        }
        if self.writes == 0 {
            cluster.network_mut().block(member, Direction::Both);
        } else if self.writes == 2 * KEYS {
            // Leave space for three more copies of the data. The transfer lasts for 24 * 4 writes,
            // which are six copies of the 16 keys, so the leader must free overwritten values
            // meanwhile.
            let spare = KEYS * VALUE_BYTES * 3 + 4 * cluster.ctx.limits.segment_bytes;
            let files = &cluster.storages[leader].files;
            files.set_capacity(files.used() + spare);
            self.duration = Some(timeout_max * TRANSFER_TIMEOUTS);
            self.has_returned = true;
            cluster.network_mut().heal();
        }
        self.writes += 1;
        cluster.send_probe(overwrite(self.writes), leader);
        Ok(())
    }
}

fn overwrite(number: u64) -> Invocation {
    let width = usize::try_from(VALUE_BYTES).expect("a small value");
    let put = Put {
        path: Path::root().child(format!("_load{}", number % KEYS).as_bytes()),
        content: Content::Value(Value::from(format!("{number:>width$}").as_str())),
        when: When::Always,
        ttl: None,
    };
    write(Operation::Put(put))
}
