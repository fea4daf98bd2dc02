//! Reports the clients that keep failing in the same way, or whose certificates will be refused.
//! Such a client often keeps running, and tells no one.

use std::collections::BTreeMap;

use super::finding::{Advice, Finding, Note, TLS_RUNBOOK};
use super::survey::{Member, Survey};
use super::text::time_left;
use super::trust::CHANGE_RUNBOOK;
use crate::status::{Cause, ClientCertificate, MemberStatus, StuckClient};

pub(super) fn check(survey: &Survey) -> impl Iterator<Item = Finding> {
    let stuck = stuck(survey).filter_map(|(member, cause, message)| {
        let fix = match cause {
            Cause::Watch => {
                let fix = "restart the client, so that it lists the keys again, and keep more \
                           history for it";
                Advice::RelieveLimit
                    .with(fix)
                    .see("docs/troubleshooting.md#stuck-clients")
            }
            Cause::Certificate => Advice::ReplaceCertificate.with("give that client a new one"),
            Cause::Untrusted | Cause::Denied | Cause::Revoked => return None,
        };
        Some(Finding::warning("clients", message, fix).about(member))
    });
    let locked_out = survey.running().flat_map(|(member, status)| {
        let all = status.certificates_to_renew.iter();
        let dropped = all.filter(move |it| is_ca_dropped(status, it));
        dropped.map(move |it| dropped_ca(member, it))
    });
    stuck.chain(locked_out)
}

/// Anyone can provoke these refusals, and the operator may intend them, so they are no warnings.
pub(super) fn notes(survey: &Survey) -> impl Iterator<Item = Note> {
    let refused = stuck(survey).filter_map(|(_, cause, message)| {
        matches!(cause, Cause::Untrusted | Cause::Denied | Cause::Revoked).then_some(message)
    });
    // The member's clock decides when a certificate expires.
    let due = BTreeMap::from_iter(survey.running().flat_map(|(_, status)| {
        let now = status.clock_seconds.unwrap_or(survey.now);
        let all = status.certificates_to_renew.iter();
        let trusted = all.filter(move |it| !is_ca_dropped(status, it));
        trusted.map(move |it| (it, now))
    }));
    let due = due
        .into_iter()
        .map(|(certificate, now)| renewal(certificate, now));
    refused.chain(due).map(|it| Note::new("clients", it))
}

fn is_ca_dropped(status: &MemberStatus, certificate: &ClientCertificate) -> bool {
    let trust = status.trust.as_ref().and_then(|it| it.client.as_ref());
    trust.is_some_and(|it| it.has_dropped(&certificate.issuer))
}

/// Dropping a CA closes no connection, so the client works until its next reconnect.
fn dropped_ca(member: &Member, certificate: &ClientCertificate) -> Finding {
    let ClientCertificate { name, issuer, .. } = certificate;
    let cause = format!(
        "the client {name:?} is connected to {} with a certificate from the dropped CA \
         {issuer:?}, so it cannot connect again",
        member.label()
    );
    let fix = Advice::ReplaceCertificate.with("copy the current files to it, and restart it");
    Finding::warning("clients", cause, fix.see(CHANGE_RUNBOOK)).about(member)
}

fn renewal(certificate: &ClientCertificate, now: u64) -> String {
    let ClientCertificate {
        validity,
        name,
        issuer,
    } = certificate;
    let problem = match validity.expiry.checked_sub(now) {
        None => "has expired, so its next connection will fail".to_owned(),
        Some(_) if !validity.ends_soon(now) => {
            format!("is from the old CA {issuer:?}. See {CHANGE_RUNBOOK}")
        }
        Some(left) => format!("expires in {}; renew it", time_left(left)),
    };
    format!("the client {name:?} has connected with a certificate that {problem}")
}

fn stuck(survey: &Survey) -> impl Iterator<Item = (&Member, Cause, String)> {
    survey.running().flat_map(|(member, status)| {
        let all = status.stuck_clients.iter().chain(&status.denied_clients);
        all.map(move |it| (member, it.cause, describe(member.label(), it)))
    })
}

fn describe(name: &str, stuck: &StuckClient) -> String {
    let StuckClient { client, detail, .. } = stuck;
    match stuck.cause {
        Cause::Watch => {
            format!("{client} keeps asking {name} to watch history that is gone: {detail}")
        }
        Cause::Untrusted => format!(
            "{name} keeps refusing the certificate of {client}: {detail}. See {TLS_RUNBOOK}"
        ),
        Cause::Denied => format!(
            "{name} keeps denying calls of {client}: {detail}; `quoratectl top --by request` \
             names them. See docs/troubleshooting.md#permission-denied"
        ),
        Cause::Certificate | Cause::Revoked => {
            format!("{name} keeps refusing the certificate of {client}: {detail}")
        }
    }
}
