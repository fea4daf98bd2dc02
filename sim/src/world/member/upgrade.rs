//! Software versions and rolling upgrades (P9). An old version is the current replica, limited to
//! cluster format 1, 2 or 4.

use std::ops;

use quorate_core::RecoveredState;
use quorate_core::membership::{
    ClusterFormat, ClusterOptions, ClusterSecret, Membership, MembershipMessage,
};
use quorate_core::raft::{MessageBody, Payload};

use crate::check::v3::request::call_in;
use crate::check::{Verdict, Violation, ensure};
use crate::faults::kind::Fault;
use crate::options::Options;
use crate::rng::{Draw, Purpose, Seed};
use crate::world::cluster::roster::Roster;

#[derive(Debug)]
pub(in crate::world) struct Versions(Vec<Version>);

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

impl Version {
    fn initial(options: &Options, node_index: usize) -> Self {
        let format = if options.enables(Fault::UPGRADE) && node_index < options.members {
            old_format(options)
        } else {
            ClusterFormat::LATEST
        };
        Self {
            running: format,
            installed: format,
            highest: format,
        }
    }

    /// Whether it predates membership changes, policies and message lanes.
    pub(in crate::world) fn is_old(self) -> bool {
        self.running == ClusterFormat::V1
    }
}

impl Versions {
    pub(in crate::world) fn new(options: &Options, node_count: usize) -> Self {
        Self(
            (0..node_count)
                .map(|it| Version::initial(options, it))
                .collect(),
        )
    }

    /// Usually upgrades the next old node. Otherwise rolls `node_index` back, if no newer format is
    /// active yet. Returns the node to restart.
    pub(in crate::world) fn change(
        &mut self,
        options: &Options,
        roster: &Roster,
        in_service: &[usize],
        node_index: usize,
        draw: &mut Draw,
    ) -> Option<usize> {
        let is_old = |&&it: &&usize| self[it].installed < ClusterFormat::LATEST;
        let previous = old_format(options);
        let (node_index, format) = match in_service.iter().find(is_old) {
            Some(&old) if draw.percent(85) => (old, ClusterFormat::LATEST),
            _ if roster.committed.format() <= previous => (node_index, previous),
            _ => return None,
        };
        self.0[node_index].installed = format;
        Some(node_index)
    }

    pub(in crate::world) fn has_upgrade_begun(&self) -> bool {
        self.0
            .iter()
            .any(|it| it.installed.max(it.highest) == ClusterFormat::LATEST)
    }

    /// Installs the new version, and returns whether the node's latest process is older.
    pub(in crate::world) fn install_latest(&mut self, node_index: usize) -> bool {
        self.0[node_index].installed = ClusterFormat::LATEST;
        self[node_index].running < ClusterFormat::LATEST
    }

    /// A healthy cluster must use the highest automatic format that all its voters support.
    pub(in crate::world) fn check_format(&self, roster: &Roster) -> Verdict {
        let voters = roster.voters();
        let supported = voters
            .iter()
            .map(|&node_index| self[node_index].running.automatic())
            .min();
        let active = roster.committed.format().automatic();
        ensure(Some(active) == supported, "P9", &voters, || {
            format!("the cluster uses format {active}, but its members support {supported:?}")
        })
    }

    pub(in crate::world) fn select(
        &mut self,
        roster: &Roster,
        node_index: usize,
        recovered: &RecoveredState,
    ) -> ClusterOptions {
        let stored = Membership::recovered(&recovered.birth, &recovered.store, &recovered.entries);
        let version = &mut self.0[node_index];
        // The old version cannot open a directory in a newer format.
        version.running = version.installed.max(stored.format());
        version.highest = version.highest.max(version.running);
        let mut options = ClusterOptions::new(ClusterSecret([recovered.seed.to_le_bytes()[0]; 32]));
        options.format_max = version.running;
        options.ticket = roster.machines[node_index].ticket.clone();
        options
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
        &self.0[node_index]
    }
}

fn old_format(options: &Options) -> ClusterFormat {
    let mut draw = Seed::new(options.run.seed).draw(Purpose::Options, u64::MAX, 0);
    *draw.pick(&[ClusterFormat::V1, ClusterFormat::V2, ClusterFormat::V4])
}

fn format_of(body: &MessageBody) -> ClusterFormat {
    if let MessageBody::Append { entries, .. } = body {
        let formats = entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some(membership.format()),
            Payload::Command(command) => call_in(command).map(|_| ClusterFormat::V3),
            Payload::Empty
            | Payload::Expire { .. }
            | Payload::Configuration(_)
            | Payload::Renew { .. } => None,
        });
        return formats.max().unwrap_or(ClusterFormat::V1);
    }
    if let MessageBody::Membership(MembershipMessage::Synced { .. }) = body {
        return ClusterFormat::V5;
    }
    let is_new = matches!(
        body,
        MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::Membership(_)
    );
    if is_new {
        ClusterFormat::V2
    } else {
        ClusterFormat::V1
    }
}
