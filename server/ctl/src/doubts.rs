//! Warns of quoratectl's [doubtful settings](quorate_config::doubts).

use std::env;

use quorate_client::parse_bool;
use quorate_config::doubts::{closest, pattern};

use crate::options::{VARIABLES, variable};
use crate::output::{printable, warn_all};

/// The variables of `backup run`, which exist only after `QUORATECTL_`.
const BACKUP_VARIABLES: &str = "BACKUP_TO BACKUP_RECIPIENT BACKUP_INTERVAL BACKUP_FULL_INTERVAL \
                                BACKUP_RETENTION BACKUP_LISTEN_METRICS";

#[derive(Default)]
pub(crate) struct Doubts {
    pub(crate) warnings: Vec<String>,
    pub(crate) misspells_retention: bool,
    pub(crate) misspells_recipient: bool,
}

#[derive(Debug, PartialEq)]
struct UnknownVariable {
    warning: String,
    meant: Option<&'static str>,
}

pub(crate) fn warn(doubts: impl IntoIterator<Item = String>) {
    warn_all(doubts.into_iter().map(|doubt| printable(&doubt)));
}

pub(crate) fn warn_of_pattern(key: &[u8]) {
    warn(pattern(&String::from_utf8_lossy(key)));
}

/// The doubts about the environment. They never quote a value, which may be a password.
pub(crate) fn variables() -> Doubts {
    let set = env::vars_os().filter(|(_, value)| !value.is_empty());
    let unknown = Vec::from_iter(set.filter_map(|(name, _)| unknown_variable(name.to_str()?)));
    let mut warnings = Vec::from_iter(unknown.iter().map(|it| it.warning.clone()));
    warnings.sort();
    if variable("API").is_some_and(|it| !matches!(&*it, "2" | "v2" | "3" | "v3")) {
        warnings.push("ignoring ETCDCTL_API, which is neither 2 nor 3".to_owned());
    }
    if variable("INSECURE_DISCOVERY").is_some_and(|it| parse_bool(&it).is_err()) {
        let doubt = "ETCDCTL_INSECURE_DISCOVERY counts as on unless it is false or 0";
        warnings.push(doubt.to_owned());
    }
    let misspells = |name| unknown.iter().any(|it| it.meant == Some(name));
    Doubts {
        warnings,
        misspells_retention: misspells("BACKUP_RETENTION"),
        misspells_recipient: misspells("BACKUP_RECIPIENT"),
    }
}

/// The doubt about a variable that seems meant for quoratectl, but that it does not read.
fn unknown_variable(variable: &str) -> Option<UnknownVariable> {
    let uppercase = variable.to_ascii_uppercase();
    let (prefix, name) = uppercase.split_once('_')?;
    let (shared, mut own) = (VARIABLES.split(' '), BACKUP_VARIABLES.split(' '));
    let is_read = match prefix {
        "QUORATECTL" => shared.clone().chain(own.clone()).any(|it| it == name),
        "ETCDCTL" => shared.clone().any(|it| it == name),
        // Kubernetes sets these for a Service named `quorate-backup`.
        "QUORATE" if name.contains("_SERVICE_") || name.contains("_PORT") => return None,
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
    let fix = match meant {
        // Scripts have variables of their own, such as `ETCDCTL_BIN`.
        None if !name.starts_with("BACKUP_") => return None,
        None if name.contains("S3_") => "use AWS_ENDPOINT_URL or SSL_CERT_FILE".to_owned(),
        None => "quoratectl has no such setting".to_owned(),
        Some(meant) if prefix == "ETCDCTL" && !meant.starts_with("BACKUP_") => {
            format!("did you mean ETCDCTL_{meant}?")
        }
        Some(meant) => format!("did you mean QUORATECTL_{meant}?"),
    };
    let warning = format!("ignoring the unknown variable {variable}: {fix}");
    Some(UnknownVariable { warning, meant })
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
            let doubt = unknown_variable(variable).expect(variable).warning;
            assert!(doubt.contains(expected), "{doubt}");
        }
        for variable in [
            "QUORATECTL_BACKUP_TO",
            "ETCDCTL_KEY",
            "QUORATECTL_BIN",
            "ETCDCTL_CA",
            "QUORATE_NAME",
            "QUORATE_BACKUP_SERVICE_HOST",
            "QUORATE_BACKUP_PORT_2381_TCP",
        ] {
            assert_eq!(unknown_variable(variable), None);
        }
    }
}
