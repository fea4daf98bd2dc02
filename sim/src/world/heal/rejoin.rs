//! Scenario: a member needs a snapshot while all keys keep being overwritten, and the leader's disk
//! has no room for the garbage of the whole transfer (V13).
//!
//! The first snapshot must arrive, the leader must keep accepting writes, and the member must catch
//! up with at most one more snapshot once the writes have ended.

use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::space::SpaceLimits;
use quorate_core::store::{Command, Content, Operation, Path, Put, Value, When};

use crate::check::linearizability::Invocation;
use crate::check::{Verdict, ensure, liveness};
use crate::env::clock::Time;
use crate::env::file_system::AMPLE_BYTES;
use crate::env::network::Direction;
use crate::marks::CoverageMark;
use crate::rng::Draw;
use crate::world::Simulation;

const KEYS: u64 = 16;
const VALUE_BYTES: u64 = 12_000;

/// The longest history and log with which the data is most of the disk, and a snapshot is needed.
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
    /// Whether each snapshot since the member's return was delivered.
    snapshots: Vec<bool>,
    has_returned: bool,
    pub(super) starves_collections: bool,
}

impl Rejoin {
    pub(super) fn on_snapshot(&mut self, is_delivered: bool) {
        self.snapshots
            .extend(self.has_returned.then_some(is_delivered));
    }

    pub(super) const fn take_duration(&mut self) -> Option<Duration> {
        self.duration.take()
    }
}

impl Simulation {
    pub(super) fn plan_rejoin(&self, draw: &mut Draw) -> Option<Rejoin> {
        let leader = self.nodes.leader()?;
        let is_possible = self.storages.are_used()
            && self.roster.voters().len() > 2
            && self.roster.committed.format() >= ClusterFormat::V5
            && self.options.settings.history_bytes <= HISTORY_BYTES_MAX
            && self.options.config.log_bytes_max <= LOG_BYTES_MAX
            && self
                .roster
                .voters()
                .iter()
                .all(|&it| self.checks.has_checkpoints(it));
        is_possible.then(|| Rejoin {
            leader,
            member: self.roster.other_voter(leader, draw),
            since: self.now,
            writes: 0,
            duration: None,
            snapshots: Vec::new(),
            has_returned: false,
            starves_collections: draw.percent(50),
        })
    }

    pub(super) fn continue_rejoin(&mut self, rejoin: &mut Rejoin) -> Verdict {
        let (leader, member, voters) = (rejoin.leader, rejoin.member, self.roster.voters());
        let timeout_max = self.options.election_timeout_max();
        let is_full = self.nodes[leader].running().disk_full;
        // The member refuses the second one while it is installing the first.
        let is_steady = [&[true, true][..], &[true, false, true]]
            .iter()
            .any(|allowed| allowed.starts_with(&rejoin.snapshots));
        // History may fill the disk up to the headroom, which in production holds several writes.
        let headroom = SpaceLimits::new(&self.options.config, &self.limits, 0).headroom_bytes;
        let is_right = is_steady && !is_full || headroom < 2 * VALUE_BYTES;
        ensure(is_right, "V13", &[leader, member], || {
            format!(
                "n{member} does not catch up under writes: snapshots delivered: {:?}; the disk of \
                 the leader n{leader} is full: {is_full}",
                rejoin.snapshots
            )
        })?;
        let is_in_time = self.now.since(rejoin.since) < timeout_max * (100 + TRANSFER_TIMEOUTS);
        liveness::check_converged("V13", &voters, is_in_time, || self.nodes.describe(&voters))?;
        if rejoin.has_returned && self.nodes.have_converged(&voters) || !rejoin.snapshots.is_empty()
        {
            self.storages[leader].files.set_capacity(AMPLE_BYTES);
            let has_arrived = !rejoin.snapshots.is_empty();
            self.checks
                .model
                .marks
                .add_if(has_arrived, CoverageMark::RejoinedUnderLoad);
            if self.nodes.have_converged(&voters) {
                self.finish();
            }
            return Ok(());
        }
        if self.clients[self.probe_client()].pending.is_some() {
            return Ok(());
        }
        if rejoin.writes == 0 {
            self.network.block(member, Direction::Both);
        } else if rejoin.writes == 2 * KEYS {
            // Room for three more copies of the data, while six are written.
            let spare = KEYS * VALUE_BYTES * 3 + 4 * self.limits.segment_bytes;
            let files = &self.storages[leader].files;
            files.set_capacity(files.used() + spare);
            rejoin.duration = Some(timeout_max * TRANSFER_TIMEOUTS);
            rejoin.has_returned = true;
            self.network.heal();
        }
        rejoin.writes += 1;
        self.send_probe(overwrite(rejoin.writes), leader);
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
    let command = Command {
        client: None,
        admitted: None,
        operation: Operation::Put(put),
    };
    Invocation::Write(command.into())
}
