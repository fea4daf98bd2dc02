//! Reports the clients that keep failing in the same way. Such a client often keeps running, and
//! tells no one.

use super::finding::{Advice, Finding, Note, Remedy};
use super::survey::{Member, Survey};
use crate::telemetry::stuck_clients::{Cause, StuckClient};

pub(super) fn check(survey: &Survey) -> impl Iterator<Item = Finding> {
    stuck(survey).filter_map(|(member, cause, message)| {
        let fix = match cause {
            Cause::Watch => Remedy::RelieveLimit.with(
                "restart the client, so that it lists the keys again, and keep more history for it",
                "docs/quoratectl.md#stuck-clients",
            ),
            Cause::Certificate => Advice::ReplaceCertificate.with("give that client a new one"),
            Cause::Revoked => return None,
        };
        Some(Finding::warning("clients", message, fix).about(member))
    })
}

pub(super) fn notes(survey: &Survey) -> impl Iterator<Item = Note> {
    let revoked = stuck(survey).filter(|(_, cause, _)| *cause == Cause::Revoked);
    revoked.map(|(_, _, message)| Note::new("clients", message))
}

fn stuck(survey: &Survey) -> impl Iterator<Item = (&Member, Cause, String)> {
    survey.running().flat_map(|(member, status)| {
        let all = status.stuck_clients.iter();
        all.map(move |it| (member, it.cause, describe(member.label(), it)))
    })
}

fn describe(name: &str, stuck: &StuckClient) -> String {
    let StuckClient { client, detail, .. } = stuck;
    match stuck.cause {
        Cause::Watch => {
            format!("{client} keeps asking {name} to watch history that is gone: {detail}")
        }
        Cause::Certificate | Cause::Revoked => {
            format!("{name} keeps refusing the certificate of {client}: {detail}")
        }
    }
}
