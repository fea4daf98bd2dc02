//! Checks who may read and write without credentials.

use quorate_util::text::{counted, shell_word};

use super::finding::{Advice, Finding};
use super::survey::Survey;
use crate::status::MemberStatus;

pub(super) fn check(survey: &Survey) -> Option<Finding> {
    // Report nothing without a leader: a restarted member may then still have the outdated users
    // and roles of its last checkpoint.
    survey.leader()?;
    // Guests can use any member that serves v2, so prefer the status of such a member, and among
    // those the most up-to-date one.
    let statuses = survey.running().map(|(_, status)| status);
    let status = statuses.max_by_key(|status| (!status.v2_disabled, status.applied))?;
    Some(if status.auth_enabled {
        guests(status)
    } else {
        certificates(survey)
    })
}

/// Checks a cluster with authentication off, where only client certificates keep others out. If
/// they are required everywhere, this does not advise enabling authentication, which would lock out
/// every client whose common name is not a user.
fn certificates(survey: &Survey) -> Finding {
    let mut running = survey.running();
    let open = running.find(|(_, status)| status.client_certificates_required != Some(true));
    if let Some((member, _)) = open {
        let cause = format!(
            "authentication is off, and {} has a client URL that needs no certificate: every \
             client that can connect may change keys and members",
            member.label()
        );
        let fix = "require client certificates on all client URLs. Or first give every client and \
                   the backup a user, and only then enable authentication, which refuses all \
                   other clients";
        return Finding::warning("access", cause, Advice::RestrictClients.with(fix));
    }
    Finding::ok(
        "access",
        "clients need a certificate, which gives them full access",
    )
}

fn guests(status: &MemberStatus) -> Finding {
    let (mut grants, mut commands) = (Vec::new(), Vec::new());
    for (access, paths) in [("read", &status.guest_read), ("write", &status.guest_write)] {
        for path in paths {
            grants.push(format!("{access} {path}"));
            commands.push(format!(
                "`quoratectl --api v2 role revoke guest --{access} --path {}`",
                shell_word(path)
            ));
        }
    }
    if status.guest_ranges > 0 {
        let ranges = counted(status.guest_ranges as u64, "v3 range");
        grants.push(format!("use {ranges}"));
        commands.push("`quoratectl --api v3 auth enable`".to_owned());
    }
    if grants.is_empty() {
        return Finding::ok("access", "authentication is on, and guests have no access");
    }
    let cause = format!(
        "guests without credentials may {}, including keys written through v3",
        grants.join(", ")
    );
    let fix = format!(
        "give every v2 client a user first, and then run {}",
        commands.join(" and ")
    );
    Finding::warning("access", cause, Advice::RevokeGuests.with(fix))
}
