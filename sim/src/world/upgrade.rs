//! Software versions and rolling upgrades (P9).
//!
//! The *cluster format* is the version of the replicated data and protocol. The leader *activates*
//! a higher one once all members support it. The old software version is simulated by the current
//! replica, limited to format 1, 2 or 4.

use std::time::Duration;

use quorate_core::RecoveredState;
use quorate_core::membership::{
    ClusterFormat, ClusterOptions, ClusterSecret, Membership, MembershipMessage,
};
use quorate_core::raft::{MessageBody, Payload};
use quorate_core::replica::Input;

use super::Simulation;
use super::connections::Trigger;
use crate::check::v3::request::call_in;
use crate::check::{Verdict, Violation, ensure};
use crate::faults::kind::Fault;
use crate::options::Options;
use crate::rng::{Draw, Purpose, Seed};

/// The highest cluster format that a node's software supports.
#[derive(Clone, Copy, Debug)]
pub(super) struct Version {
    /// In the current or latest process.
    pub(super) running: ClusterFormat,
    /// From the next start on.
    installed: ClusterFormat,
    /// In any process so far.
    highest: ClusterFormat,
}

impl Version {
    pub(super) fn initial(options: &Options, node_index: usize) -> Self {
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
    pub(super) fn is_old(self) -> bool {
        self.running == ClusterFormat::V1
    }
}

impl Simulation {
    /// P9: upgrades the next old node or, now and then, rolls `node_index` back.
    pub(super) fn change_version(&mut self, node_index: usize, draw: &mut Draw) -> Verdict {
        let old = self
            .nodes
            .in_service()
            .into_iter()
            .find(|&it| self.versions[it].installed < ClusterFormat::LATEST);
        let previous = old_format(&self.options);
        let (node_index, format) = match old {
            Some(old) if draw.percent(85) => (old, ClusterFormat::LATEST),
            _ if self.roster.committed.format() <= previous => (node_index, previous),
            _ => return Ok(()),
        };
        self.versions[node_index].installed = format;
        self.shut_down(node_index)
    }

    /// Completes an upgrade that has begun, when the fault phase ends.
    pub(super) fn finish_upgrade(&mut self) {
        let has_begun = |it: &Version| it.installed.max(it.highest) == ClusterFormat::LATEST;
        if self.versions.iter().any(has_begun) {
            (0..self.nodes.len()).for_each(|node_index| self.force_upgrade(node_index));
        }
    }

    fn force_upgrade(&mut self, node_index: usize) {
        self.versions[node_index].installed = ClusterFormat::LATEST;
        if self.versions[node_index].running < ClusterFormat::LATEST
            && self.nodes[node_index].process().is_some()
        {
            self.crash(node_index, Some(Duration::from_millis(1)));
        }
    }

    /// P9: a healthy cluster uses the highest format that all its members support.
    pub(super) fn check_format(&self) -> Verdict {
        let voters = self.roster.voters();
        let supported = voters
            .iter()
            .map(|&node_index| self.versions[node_index].running.automatic())
            .min();
        let active = self.roster.committed.format().automatic();
        ensure(Some(active) == supported, "P9", &voters, || {
            format!("the cluster uses format {active}, but its members support {supported:?}")
        })
    }

    /// Selects the version and options of a starting process.
    pub(super) fn select_version(
        &mut self,
        node_index: usize,
        recovered: &RecoveredState,
    ) -> ClusterOptions {
        let stored = Membership::recovered(&recovered.birth, &recovered.store, &recovered.entries);
        let version = &mut self.versions[node_index];
        // The old version cannot open a directory in the new format.
        version.running = version.installed.max(stored.format());
        version.highest = version.highest.max(version.running);
        let mut options = ClusterOptions::new(ClusterSecret([recovered.seed.to_le_bytes()[0]; 32]));
        options.format_max = version.running;
        options.ticket = self.roster.machines[node_index].ticket.clone();
        options
    }

    /// Whether the transport at `to` passes a message on to the replica.
    pub(super) fn admits(
        &mut self,
        from: usize,
        to: usize,
        body: &MessageBody,
    ) -> Result<bool, Violation> {
        if !self.handshake(from, to, Trigger::Message)? {
            return Ok(false);
        }
        let needed = format_of(body);
        if self.versions[to].running < needed {
            // A rollback can race with activation. That member must then be upgraded again.
            let was_upgraded = self.versions[to].highest >= needed;
            ensure(
                was_upgraded || self.roster.is_removed(to),
                "P9",
                &[from, to],
                || format!("n{to} does not support format {needed}, but n{from} sends it {body:?}"),
            )?;
            self.force_upgrade(to);
            return Ok(false);
        }
        let is_notice = matches!(body, MessageBody::Membership(MembershipMessage::Removed));
        Ok(!(is_notice && self.ignores_removal(to)))
    }

    /// A leader may activate a format on any input. This gives it an empty one, so that the
    /// checkers do not attribute the new entry to the input that follows.
    pub(super) fn allow_activation(&mut self, node_index: usize) {
        let local = self.nodes[node_index].clock.read(self.now);
        if let Some(process) = self.nodes[node_index].process_mut()
            && process.replica.required_format() < self.versions[node_index].running.automatic()
        {
            process.replica.handle_input(local, Input::Deadline);
        }
    }
}

/// The format from which a run upgrades.
fn old_format(options: &Options) -> ClusterFormat {
    let mut draw = Seed::new(options.run.number()).draw(Purpose::Options, u64::MAX, 0);
    *draw.pick(&[ClusterFormat::V1, ClusterFormat::V2, ClusterFormat::V4])
}

/// The lowest format whose software understands `body`.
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
