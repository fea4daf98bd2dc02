//! Refuses misspelled and ambiguous environment variables, which would otherwise be ignored. The
//! messages never quote a value, which may be a password.

use std::env;

use quorate_config::ambiguous::closest;
use quorate_util::values;

use crate::error::{Error, Result};
use crate::options::{VARIABLES, variable};
use crate::output::{printable, warn_escaped};

/// The variables of `backup run`, which exist only after `QUORATECTL_`.
const BACKUP_VARIABLES: &str = "BACKUP_TO BACKUP_RECIPIENT BACKUP_INTERVAL BACKUP_FULL_INTERVAL \
                                BACKUP_RETENTION BACKUP_LISTEN_METRICS";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// `backup run` or `backup full`.
    WriteArchive,
    Other,
}

/// Checks the environment of a command that does not write a continuous backup.
pub(crate) fn check() -> Result<()> {
    refuse_all(&problems(Purpose::Other))
}

/// Fails with one line for each problem, if there is any.
pub(crate) fn refuse_all(problems: &[String]) -> Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    let lines = Vec::from_iter(problems.iter().map(|it| printable(it)));
    Err(Error::new(lines.join("\n")))
}

/// The reasons to refuse the environment. Like etcdctl, it only warns of an unknown `ETCDCTL_*`.
pub(crate) fn problems(purpose: Purpose) -> Vec<String> {
    let set = env::vars_os().filter(|(_, value)| !value.is_empty());
    let mut names = Vec::from_iter(set.filter_map(|(name, _)| name.into_string().ok()));
    names.sort();
    let mut problems = Vec::new();
    for name in names {
        let Some(fix) = correction(&name) else {
            continue;
        };
        if is_refused(&name, purpose) {
            problems.push(format!("unknown variable {name}: {fix}"));
        } else if name.starts_with("ETCDCTL_") {
            warn_escaped([format!("ignoring the unknown variable {name}: {fix}")]);
        }
    }
    if variable("INSECURE_DISCOVERY").is_some_and(|it| values::boolean(&it).is_err()) {
        problems.push(
            "QUORATECTL_INSECURE_DISCOVERY or ETCDCTL_INSECURE_DISCOVERY is not a boolean; set it \
             to true or false"
                .to_owned(),
        );
    }
    problems
}

/// Other programs own the prefixes `ETCDCTL_` and `QUORATE_` too. Such a variable is refused only
/// where ignoring it could leave backups unencrypted, or delete them early.
fn is_refused(variable: &str, purpose: Purpose) -> bool {
    let variable = variable.to_ascii_uppercase();
    variable.starts_with("QUORATECTL_")
        || purpose == Purpose::WriteArchive
            && (variable.starts_with("QUORATE_") || variable.starts_with("ETCDCTL_BACKUP_"))
}

/// The fix for a variable that seems meant for quoratectl, but that it does not read.
fn correction(variable: &str) -> Option<String> {
    let uppercase = variable.to_ascii_uppercase();
    let (prefix, name) = uppercase.split_once('_')?;
    // Kubernetes sets these for a Service with a name such as `quorate-backup`.
    let is_service = name.split('_').any(|it| matches!(it, "SERVICE" | "PORT"));
    if is_service {
        return None;
    }
    let (shared, mut own) = (VARIABLES.split(' '), BACKUP_VARIABLES.split(' '));
    let is_read = match prefix {
        "QUORATECTL" => shared.clone().chain(own.clone()).any(|it| it == name),
        "ETCDCTL" => shared.clone().any(|it| it == name),
        "QUORATE" if name.starts_with("BACKUP_") && name != "BACKUP_LOG_BYTES" => false,
        "QUORATE" if name == "ENDPOINTS" => false,
        _ => return None,
    };
    if is_read && variable == uppercase {
        return None;
    }
    // Also suggest a name that has gained or lost `BACKUP_`, or gained a word at its end.
    let words = format!("{}_", name.trim_start_matches("BACKUP_"));
    let is_within =
        |known: &&str| words.starts_with(&format!("{}_", known.trim_start_matches("BACKUP_")));
    let known = shared.chain(own.clone());
    let meant = closest(name, known.clone())
        .or_else(|| known.filter(is_within).max_by_key(|it| it.len()))
        .or_else(|| own.find(|it| closest(name, it.strip_prefix("BACKUP_").into_iter()).is_some()))
        .or((name.starts_with("BACKUP_") && name.contains("KEEP")).then_some("BACKUP_RETENTION"));
    Some(match meant {
        // Scripts have variables of their own, such as `ETCDCTL_BIN`.
        None if !name.starts_with("BACKUP_") => return None,
        None if name.contains("S3_") => "use AWS_ENDPOINT_URL or SSL_CERT_FILE instead".to_owned(),
        None => "quoratectl has no such setting; unset it".to_owned(),
        Some(meant) if prefix == "ETCDCTL" && !meant.starts_with("BACKUP_") => {
            format!("did you mean ETCDCTL_{meant}?")
        }
        Some(meant) => format!("did you mean QUORATECTL_{meant}?"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_that_is_not_read_gets_a_suggestion() {
        for (variable, expected) in [
            ("QUORATECTL_BACKUP_RECIPIENTS", "CTL_BACKUP_RECIPIENT?"),
            ("QUORATECTL_RECIPIENT", "CTL_BACKUP_RECIPIENT?"),
            ("QUORATE_BACKUP_RECIPIENT", "CTL_BACKUP_RECIPIENT?"),
            ("ETCDCTL_BACKUP_RECIPIENT", "QUORATECTL_BACKUP_RECIPIENT?"),
            ("QUORATECTL_BACKUP_RETENTION_IN_DAYS", "_RETENTION?"),
            ("QUORATECTL_BACKUP_ENDPOINTS", "QUORATECTL_ENDPOINTS?"),
            ("QUORATECTL_BACKUP_S3_ENDPOINT", "AWS_ENDPOINT_URL"),
            ("QUORATECTL_BACKUP_ENCRYPT", "no such setting"),
            ("QUORATECTL_BACKUP_KEEP", "_RETENTION?"),
            ("QUORATE_ENDPOINTS", "QUORATECTL_ENDPOINTS?"),
            ("ETCDCTL_CA_CERT", "ETCDCTL_CACERT?"),
            ("etcdctl_endpoints", "ETCDCTL_ENDPOINTS?"),
        ] {
            let fix = correction(variable).expect(variable);
            assert!(fix.contains(expected), "{fix}");
        }
        for variable in [
            "QUORATECTL_BACKUP_TO",
            "ETCDCTL_KEY",
            "QUORATECTL_BIN",
            "ETCDCTL_CA",
            "QUORATE_NAME",
            "QUORATECTL_STRICT_OUTPUT",
            "QUORATECTL_BACKUP_SERVICE_PORT",
            "QUORATE_BACKUP_SERVICE_HOST",
            "QUORATE_BACKUP_PORT_2381_TCP",
        ] {
            assert_eq!(correction(variable), None);
        }
    }
}
