//! Checks that a change of CA or a revocation has reached every member, and the operator's own
//! client. An unfinished step of a change does no harm, until the next one locks someone out.

use std::path::Path;

use quorate_tls::PemFile;
use quorate_util::text::counted;

use super::finding::{Advice, Finding};
use super::settings::difference;
use super::survey::{Member, Survey};
use crate::status::{MemberStatus, Trust};

pub(super) const CHANGE_RUNBOOK: &str = "docs/security.md#change-the-cas";
const REVOCATION_RUNBOOK: &str = "docs/security.md#revocation-lists";

const COPY_TO_MEMBERS: &str = "copy the current files to every member before any further step. If \
                               they are there, the member's log says why it has not loaded them";
const COPY_TO_CLIENT: &str = "copy the current files to this client before any further step";

/// The TLS files for clients, or those for peers.
struct Side {
    name: &'static str,
    trust: fn(&MemberStatus) -> Option<&Trust>,
}

const CLIENT: Side = Side {
    name: "client",
    trust: |status| status.trust.as_ref()?.client.as_ref(),
};
const PEER: Side = Side {
    name: "peer",
    trust: |status| status.trust.as_ref()?.peer.as_ref(),
};

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = CLIENT.compare(survey);
    findings.extend(PEER.compare(survey));
    findings.extend(
        survey
            .running()
            .filter_map(|(member, status)| partial_copy(member, status)),
    );
    findings
}

/// Compares a client's `--cacert` and `--cert` with the members, to find files that have reached
/// none of them. Only CAs from `quoratectl init` count: in other setups, one CA may sign for the
/// members and another for the clients. Blocks to read the files.
#[must_use]
pub fn own_tls_files(survey: &Survey, bundle: &Path, cert: Option<&Path>) -> Option<Finding> {
    let chain = cert.and_then(|it| PemFile::read(it).ok()?.certificates().ok());
    let own = Trust::of(
        &PemFile::read(bundle).ok()?,
        None,
        chain.iter().flatten().next(),
    );
    survey.running().find_map(|(member, status)| {
        let (cause, fix) = mismatch(&own, member.label(), (CLIENT.trust)(status)?)?;
        Some(warning(cause, fix, CHANGE_RUNBOOK))
    })
}

impl Side {
    fn compare(&self, survey: &Survey) -> Vec<Finding> {
        let (side, mut findings) = (self.name, Vec::new());
        let mut compare = |subject, describe: fn(&Trust) -> Option<String>, runbook| {
            if let Some(values) = difference(survey, |status| describe((self.trust)(status)?)) {
                let cause =
                    format!("for {side} TLS, the members have different {subject}: {values}");
                findings.push(warning(cause, COPY_TO_MEMBERS, runbook));
            }
        };
        compare("CA bundles", |it| Some(bundle(it)), CHANGE_RUNBOOK);
        compare(
            "revocation lists",
            |it| Some(revocations(it)),
            REVOCATION_RUNBOOK,
        );
        compare("issuers", |it| it.issuer.clone(), CHANGE_RUNBOOK);
        let loaded = Vec::from_iter(survey.running().filter_map(|(_, it)| (self.trust)(it)));
        if let ([first, _, ..], []) = (&loaded[..], &findings[..]) {
            let (count, bundle, revoked) = (loaded.len(), bundle(first), revocations(first));
            let message = format!("for {side} TLS, {count} members have {bundle} and {revoked}");
            findings.push(Finding::ok("trust", message));
        }
        findings
    }
}

/// `quoratectl cert` changes the client CA and the peer CA together.
fn partial_copy(member: &Member, status: &MemberStatus) -> Option<Finding> {
    let step = |side: Side| {
        let trust = (side.trust)(status)?;
        Some((
            trust.generations.len(),
            trust.generations_after(trust.issuer.as_ref()?),
        ))
    };
    (step(CLIENT)? != step(PEER)?).then(|| {
        let name = member.label();
        let cause = format!(
            "the client and peer files of {name} are from different steps of a change of CA"
        );
        warning(cause, COPY_TO_MEMBERS, CHANGE_RUNBOOK).about(member)
    })
}

/// The cause and the fix, if this client and the member `name` are at different steps of a change.
fn mismatch(own: &Trust, name: &str, member: &Trust) -> Option<(String, &'static str)> {
    let (own_newest, newest) = (own.generations.last()?, member.generations.last()?);
    let oldest = member.generations.first()?;
    if own.generations_after(newest) > Some(0) {
        let cause = format!("--cacert has the new CA {own_newest:?}, which {name} does not trust");
        return Some((cause, COPY_TO_MEMBERS));
    }
    // Bundles without a generation in common are not steps of one change.
    if member.generations_after(own_newest)? > 0 {
        let cause = format!("--cacert lacks the new CA {newest:?}, which {name} trusts");
        return Some((cause, COPY_TO_CLIENT));
    }
    if !own.generations.contains(oldest) {
        let cause = format!("{name} still trusts the old CA {oldest:?}, which --cacert lacks");
        return Some((cause, COPY_TO_MEMBERS));
    }
    let (holder, fix) = match (
        own.issuer.as_ref()? == newest,
        member.issuer.as_ref()? == newest,
    ) {
        (true, false) => (name, COPY_TO_MEMBERS),
        (false, true) => ("this client", COPY_TO_CLIENT),
        (true, true) | (false, false) => return None,
    };
    Some((
        format!("the certificate of {holder} is not yet from the new CA {newest:?}"),
        fix,
    ))
}

fn bundle(trust: &Trust) -> String {
    format!(
        "{} ({})",
        counted(trust.ca_count as u64, "CA"),
        trust.ca_fingerprint
    )
}

fn revocations(trust: &Trust) -> String {
    match trust.revoked_count as u64 {
        0 => "no revocation".to_owned(),
        count => format!(
            "{} ({})",
            counted(count, "revocation"),
            trust.revoked_fingerprint
        ),
    }
}

fn warning(cause: String, fix: &str, runbook: &'static str) -> Finding {
    Finding::warning(
        "trust",
        cause,
        Advice::CorrectSettings.with(fix).see(runbook),
    )
}
