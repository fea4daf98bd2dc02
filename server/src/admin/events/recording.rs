//! Adds elections, changes of the membership, switches of a move, and findings to the event log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::NodeId;
use quorate_core::store::v3::MoveRole;
use quorate_health::findings::{Finding, Severity};
use quorate_runtime::{Node, View};
use tokio::time::sleep;

use crate::sync::stopping;
use crate::telemetry::event_log::{EventLog, Kind};

const CATCH_UP_POLL: Duration = Duration::from_millis(500);

/// Runs until the member stops.
pub(crate) async fn record_cluster(node: Node, log: Arc<EventLog>) {
    let (mut leader, mut members) = (node.leader_changes(), node.member_changes());
    // The role in a move is kept with the users.
    let (mut auth, mut has_caught_up) = (node.auth_changes(), false);
    loop {
        let is_complete = node
            .view()
            .await
            .is_ok_and(|view| record_view(&node, &view, &log));
        has_caught_up |= is_complete;
        if has_caught_up {
            record_move(&node, &log);
        }
        tokio::select! {
            () = stopping(&node) => return,
            Ok(()) = leader.changed() => {}
            Ok(()) = members.changed() => {}
            Ok(()) = auth.changed() => {}
            () = sleep(CATCH_UP_POLL), if !is_complete => {}
        }
    }
}

/// Returns `false` if it must be called again, because the member has not caught up.
fn record_view(node: &Node, view: &View, log: &EventLog) -> bool {
    let (membership, status) = (node.membership(), &view.status);
    let name = |id: NodeId| {
        let identity = membership
            .members()
            .get(&id)
            .and_then(|it| it.identity.as_ref());
        let published = view.members.get(&id).map(|it| &it.name);
        published
            .or(identity.map(|it| &it.name))
            .map_or(id.to_string(), String::clone)
    };
    // While a restarted member applies its log again, it passes through old memberships.
    let is_current = status.applied.term == status.term && status.applied.index >= status.committed;
    let Some(leader) = status.leader.filter(|_| is_current) else {
        return false;
    };
    log.record_state(
        Kind::Election,
        &format!("{} leads term {}", name(leader), status.term.0),
    );
    let mut members = Vec::from_iter(membership.members().keys().map(|&id| {
        name(id)
            + if membership.is_learner(id) {
                " (learner)"
            } else {
                ""
            }
    }));
    members.sort();
    log.record_state(
        Kind::Members,
        &format!("the members are {}", members.join(", ")),
    );
    let format = membership.format().0;
    log.record_state(Kind::Format, &format!("cluster format {format} is active"));
    true
}

fn record_move(node: &Node, log: &EventLog) {
    let text = match node.auth().move_state().map(|it| it.role) {
        Some(MoveRole::Copy) => "etcd is the primary, and this cluster is its copy",
        Some(MoveRole::Primary) => "this cluster is the primary, and etcd is its copy",
        None if log.last_of(&[Kind::Move]).is_some() => "the move from etcd has finished",
        // A switch in progress may still be undone.
        Some(MoveRole::Handover) | None => return,
    };
    log.record_state(Kind::Move, text);
}

/// Records the warnings and failures that appear or clear.
pub(in crate::admin) struct FindingRecorder {
    log: Arc<EventLog>,
    /// The texts of the findings that have not cleared, by subject.
    open: BTreeMap<String, String>,
}

impl FindingRecorder {
    pub(in crate::admin) fn new(log: Arc<EventLog>) -> Self {
        let mut open = BTreeMap::new();
        for event in log.events() {
            if event.kind == Kind::Finding {
                open.insert(event.subject, event.text);
            } else if event.kind == Kind::Cleared {
                open.remove(&event.subject);
            }
        }
        Self { log, open }
    }

    pub(in crate::admin) fn update(&mut self, findings: &[Finding]) {
        let mut current = BTreeMap::new();
        for finding in findings
            .iter()
            .filter(|it| it.severity >= Severity::Warning)
        {
            let Finding {
                check,
                severity,
                message,
                ..
            } = finding;
            // Alone, a member cannot tell an outage from being cut off.
            let message = match *check {
                "leader" => "this member has no leader",
                _ => message,
            };
            // The message is no part of the subject, because its figures keep changing.
            let member = finding.member.as_deref().unwrap_or_default();
            let subject = format!("{check} {severity:?} {member}");
            current
                .entry(subject)
                .or_insert_with(|| format!("{check}: {message}"));
        }
        for (subject, text) in self
            .open
            .iter()
            .filter(|(it, _)| !current.contains_key(*it))
        {
            self.log.record(Kind::Cleared, subject, text);
        }
        for (subject, text) in current
            .iter()
            .filter(|(it, _)| !self.open.contains_key(*it))
        {
            self.log.record(Kind::Finding, subject, text);
        }
        self.open = current;
    }
}
