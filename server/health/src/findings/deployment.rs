//! Notes on a deployment that works now, but would make a later failure worse, and on a move.

use quorate_core::store::v3::MoveRole;

use super::finding::{Advice, Finding, Note};
use super::survey::{Member, Survey};

pub(super) fn notes(survey: &Survey) -> Vec<Note> {
    let mut notes = Vec::from_iter(tmpfs(survey));
    notes.extend(short_history(survey));
    notes.extend(unfinished_move(survey));
    notes.extend(
        survey
            .reports
            .iter()
            .filter_map(|it| blocked_tcp(survey, &it.member)),
    );
    notes
}

fn tmpfs(survey: &Survey) -> Option<Note> {
    let volatile = survey.running().filter(|(_, status)| status.on_tmpfs);
    let names = Vec::from_iter(volatile.map(|(member, _)| member.label()));
    let message = format!(
        "the data or the log of {} is on tmpfs, so a reboot erases it; put --data-dir and \
         --wal-dir on a disk",
        names.join(", ")
    );
    (!names.is_empty()).then(|| Note::new("disk", message))
}

fn short_history(survey: &Survey) -> Option<Note> {
    let (seconds, limit) = survey.leader()?.status()?.short_history.as_ref()?;
    let message = format!(
        "history reaches back less than {seconds} s, so a watch that reconnects may have to start \
         over, and `undo` comes too late; changes were dropped by a purge or {limit}"
    );
    Some(Note::new("history", message))
}

/// A switch freezes the leases only for a moment, while the relays hold all connections.
pub(super) fn frozen_leases(survey: &Survey) -> Option<Finding> {
    let cause = "a move from etcd has frozen the leases, so a dead client keeps its locks";
    let fix = Advice::Wait.with(
        "wait for the switch, or start `quoratectl move run`. If etcd has stopped for good, run \
         `quoratectl move finish --to URLS --force`",
    );
    let is_frozen = move_role(survey)? == MoveRole::Handover;
    is_frozen.then(|| Finding::warning("move", cause, fix.see("docs/move.md#failures")))
}

fn move_role(survey: &Survey) -> Option<MoveRole> {
    let (_, newest) = survey.running().max_by_key(|(_, status)| status.applied)?;
    newest.move_role
}

fn unfinished_move(survey: &Survey) -> Option<Note> {
    let effect = match move_role(survey)? {
        MoveRole::Copy => "it is the copy, so it refuses clients' writes, and no lease expires",
        MoveRole::Handover => return None,
        MoveRole::Primary => "it refuses v2 writes, imports and purges",
    };
    let message =
        format!("this cluster is in a move from etcd: {effect}; see `quoratectl move status`");
    Some(Note::new("move", message))
}

fn blocked_tcp(survey: &Survey, target: &Member) -> Option<Note> {
    let mut links = survey.links_to(target);
    links.retain(|(_, link)| link.tcp_blocked);
    let sources = Vec::from_iter(links.iter().map(|(member, _)| member.label()));
    let message = format!(
        "{} cannot reach the peer port of {} over TCP, so its crash would be noticed only after \
         the election timeout; allow TCP there as well as UDP",
        sources.join(", "),
        target.label()
    );
    (!sources.is_empty()).then(|| Note::new("peers", message))
}
