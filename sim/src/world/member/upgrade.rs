//! Upgrades (P9), including the start of this version on a stopped cluster in an old format.
//!
//! Such a run begins with *old versions*: the current replica, limited to a format from 1 to 4. The
//! workload and the faults give them unequal logs, checkpoints and unfinished membership changes.
//! Then all of them are killed at once, and this version starts on their disks.
//!
//! Some old clusters first go from one old format to the next, one member at a time and with
//! rollbacks. Such a *rolling upgrade* also leads from [`ClusterFormat::MIN`] to the newest format.
//! Some runs begin with it, and in others it follows the start on old data. Some never get there,
//! like a cluster whose format is pinned so that it can be rolled back.

use std::ops;

use quorate_core::RecoveredState;
use quorate_core::membership::{
    ClusterFormat, ClusterOptions, ClusterSecret, Membership, MembershipMessage,
};
use quorate_core::raft::{MessageBody, Payload};
use quorate_core::store::Operation;

use crate::check::v3::request::call_in;
use crate::check::{Verdict, Violation, ensure};
use crate::faults::kind::Fault;
use crate::marks::Mark;
use crate::options::Options;
use crate::rng::{Draw, Purpose, Seed};
use crate::world::cluster::roster::Roster;

#[derive(Debug)]
pub(in crate::world) struct Versions {
    nodes: Vec<Version>,
    /// The version from which a rolling upgrade starts, and to which a node can be rolled back.
    previous: ClusterFormat,
    /// The version to which it leads. It equals `previous` if there is no rolling upgrade.
    next: ClusterFormat,
    /// The format in which the run ends.
    pub(in crate::world) last: ClusterFormat,
    /// Whether a node has returned from the newest format to [`ClusterFormat::MIN`].
    has_rolled_back: bool,
}

/// The highest cluster format that a node's software supports.
#[derive(Clone, Copy, Debug)]
pub(in crate::world) struct Version {
    /// In the current or latest process.
    pub(in crate::world) running: ClusterFormat,
    /// From the next start on.
    installed: ClusterFormat,
    /// In any process so far.
    highest: ClusterFormat,
}

/// What an operator does next.
#[derive(Clone, Copy, Debug)]
pub(in crate::world) enum UpgradeStep {
    /// Restarts this node, on which another version has been installed.
    Restart(usize),
    /// Stops all nodes, and starts this version with formats up to the given one.
    ReplaceAll(ClusterFormat),
}

impl Versions {
    pub(in crate::world) fn new(options: &Options, node_count: usize) -> Self {
        let last = last_format(options);
        let (previous, next) = initial_formats(options, last);
        let version = |node_index| {
            let is_initial = node_index < options.members;
            let format = if is_initial { previous } else { next };
            Version {
                running: format,
                installed: format,
                highest: format,
            }
        };
        Self {
            nodes: (0..node_count).map(version).collect(),
            previous,
            next,
            last,
            has_rolled_back: false,
        }
    }

    /// Usually upgrades the next node of a rolling upgrade, or else rolls `node_index` back if the
    /// newer format is not active yet. Otherwise the time of the old versions is over.
    pub(in crate::world) fn change(
        &mut self,
        roster: &Roster,
        in_service: &[usize],
        node_index: usize,
        draw: &mut Draw,
    ) -> Option<UpgradeStep> {
        let is_behind = |&&it: &&usize| self[it].installed < self.next;
        let may_roll_back = self.previous < self.next && roster.committed.format() <= self.previous;
        let (node_index, format) = match in_service.iter().find(is_behind) {
            Some(&behind) if draw.percent(80) => (behind, self.next),
            _ if may_roll_back && draw.percent(75) => (node_index, self.previous),
            // Waiting lets the old cluster write more data.
            _ if self.next >= ClusterFormat::MIN || draw.percent(50) => return None,
            _ => {
                let format = *draw.pick(&[ClusterFormat::MIN, self.last]);
                return Some(UpgradeStep::ReplaceAll(format));
            }
        };
        self.nodes[node_index].installed = format;
        Some(UpgradeStep::Restart(node_index))
    }

    /// Installs `format` on all nodes. A rolling upgrade to the newest format may follow.
    pub(in crate::world) fn install_everywhere(&mut self, format: ClusterFormat) {
        (self.previous, self.next) = (format, self.last);
        for version in &mut self.nodes {
            version.installed = format;
        }
    }

    /// Whether a rolling upgrade has activated the newest format, despite a rollback.
    pub(in crate::world) fn has_finished_rolling(&self, roster: &Roster) -> bool {
        self.has_rolled_back && roster.committed.format() == ClusterFormat::MAX
    }

    /// Installs the newest version in use, and returns whether the node's latest process is older.
    pub(in crate::world) fn install_next(&mut self, node_index: usize) -> bool {
        self.nodes[node_index].installed = self.next;
        self[node_index].running < self.next
    }

    /// Once the faults have ended, all members run this version and must activate its format.
    pub(in crate::world) fn check_format(&self, roster: &Roster) -> Verdict {
        let active = roster.committed.format();
        ensure(active == self.last, "P9", &roster.voters(), || {
            format!("the cluster stays in format {active}")
        })
    }

    /// Selects the version that starts on `recovered`. The mark is that of this version's first
    /// start on data of an old one.
    pub(in crate::world) fn select(
        &mut self,
        roster: &Roster,
        node_index: usize,
        recovered: &RecoveredState,
    ) -> (ClusterOptions, Option<Mark>) {
        let stored = Membership::recovered(&recovered.birth, &recovered.store, &recovered.entries);
        let version = &mut self.nodes[node_index];
        // An old version can neither open a directory nor join a cluster in a newer format.
        let ticket = roster.machines[node_index].ticket.clone();
        let joined = ticket.as_ref().map(|it| it.membership.format());
        let needed = stored.format().max(joined.unwrap_or_default());
        version.running = version.installed.max(needed);
        let is_first =
            version.highest < ClusterFormat::MIN && version.running >= ClusterFormat::MIN;
        self.has_rolled_back |= (ClusterFormat::MIN..version.highest).contains(&version.running);
        version.highest = version.highest.max(version.running);
        let mut options = ClusterOptions::new(ClusterSecret([recovered.seed.to_le_bytes()[0]; 32]));
        options.format_max = version.running;
        options.ticket = ticket;
        let is_command = |payload: &Payload| matches!(payload, Payload::Command(_));
        let has_data = recovered.entries.iter().any(|it| is_command(&it.payload));
        let mark = match stored.format() {
            ClusterFormat::V1 => Some(Mark::UpgradedFormat1),
            ClusterFormat::V2 => Some(Mark::UpgradedFormat2),
            ClusterFormat::V3 => Some(Mark::UpgradedFormat3),
            ClusterFormat::V4 => Some(Mark::UpgradedFormat4),
            _ => None,
        };
        (options, mark.filter(|_| is_first && has_data))
    }

    /// Whether the software at `to` understands a message. If not, that violates P9, unless `to` is
    /// removed or was rolled back while the format was being activated.
    pub(in crate::world) fn understands(
        &self,
        roster: &Roster,
        (from, to): (usize, usize),
        body: &MessageBody,
    ) -> Result<bool, Violation> {
        let needed = format_of(body);
        let is_allowed = self[to].highest >= needed || roster.is_removed(to);
        ensure(is_allowed, "P9", &[from, to], || {
            format!("n{to} does not support format {needed}, but n{from} sends it {body:?}")
        })?;
        Ok(self[to].running >= needed)
    }
}

impl ops::Index<usize> for Versions {
    type Output = Version;

    fn index(&self, node_index: usize) -> &Version {
        &self.nodes[node_index]
    }
}

fn last_format(options: &Options) -> ClusterFormat {
    let mut draw = Seed::new(options.run.seed).draw(Purpose::Options, u64::MAX, 3);
    if options.enables(Fault::UPGRADE) && options.run.has_v3 && draw.one_in(3) {
        ClusterFormat::MIN
    } else {
        ClusterFormat::MAX
    }
}

/// The versions at the start and at the end of the rolling upgrade with which a run begins.
fn initial_formats(options: &Options, last: ClusterFormat) -> (ClusterFormat, ClusterFormat) {
    if !options.enables(Fault::UPGRADE) {
        return (ClusterFormat::MAX, ClusterFormat::MAX);
    }
    let mut draw = Seed::new(options.run.seed).draw(Purpose::Options, u64::MAX, 0);
    if draw.one_in(3) {
        return (ClusterFormat::MIN, last);
    }
    // There is none from format 1, because a real member of that format decodes no membership
    // message, and the replica sends those to any peer.
    let (previous, next) = *draw.pick(&[(1, 1), (1, 1), (2, 2), (3, 3), (4, 4), (2, 3), (2, 4)]);
    (ClusterFormat(previous), ClusterFormat(next))
}

fn format_of(body: &MessageBody) -> ClusterFormat {
    if let MessageBody::Append { entries, .. } = body {
        let formats = entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some(membership.format()),
            Payload::Command(it) if matches!(it.operation, Operation::Capacity(_)) => {
                Some(ClusterFormat::V6)
            }
            Payload::Command(command) => call_in(command).map(|_| ClusterFormat::V3),
            Payload::Empty
            | Payload::Expire { .. }
            | Payload::Configuration(_)
            | Payload::Renew { .. } => None,
        });
        return formats.max().unwrap_or(ClusterFormat::V1);
    }
    if let MessageBody::Membership(MembershipMessage::NeedsSnapshot { .. }) = body {
        return ClusterFormat::V6;
    }
    if let MessageBody::Membership(MembershipMessage::Synced { .. }) = body {
        return ClusterFormat::V5;
    }
    if let MessageBody::Heartbeat { .. } | MessageBody::HeartbeatReply { .. } = body {
        return ClusterFormat::V2;
    }
    ClusterFormat::V1
}
