//! Validates the `--proxy*` flags.

use std::path::PathBuf;
use std::time::Duration;

use super::UsageError;
use super::flags::Flags;
use super::tls::pair;
use super::values;

/// Shorter ones would only keep members busy.
const REFRESH_MIN: Duration = Duration::from_millis(100);

/// How a proxy works. A member that comes too late to its cluster becomes one, too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyOptions {
    /// Whether this process is one from the start.
    pub is_wanted: bool,
    /// Whether it passes on nothing but reads.
    pub is_read_only: bool,
    /// Whether flags name the members to ask first, and not only by default.
    pub names_members: bool,
    /// Between two looks at who the members are.
    pub refresh_interval: Duration,
    /// How long a member that failed is left alone.
    pub failure_wait: Duration,
    /// Until a connection with a member stands.
    pub dial_timeout: Option<Duration>,
    /// Until a member has taken what was sent.
    pub write_timeout: Option<Duration>,
    /// How long a member may be silent in the middle of an answer.
    pub read_timeout: Option<Duration>,
    /// Towards the client URLs of members.
    pub for_clients: Trust,
    /// Towards their peer URLs.
    pub for_peers: Trust,
}

/// Who is believed to be a member, and what it is shown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// A certificate and its key, in PEM.
    pub pair: Option<(PathBuf, PathBuf)>,
    /// Who may sign the certificates of members, in PEM; without it, whom this system trusts.
    pub trusted_ca: Option<PathBuf>,
}

impl ProxyOptions {
    pub(super) fn check(flags: &Flags, warnings: &mut Vec<String>) -> Result<Self, UsageError> {
        let refresh_interval = flags.read("proxy-refresh-interval", values::millis)?;
        if refresh_interval < REFRESH_MIN {
            warnings.push(format!(
                "--proxy-refresh-interval is too short; using {REFRESH_MIN:?}"
            ));
        }
        let timeout = |flag| {
            let timeout = flags.read(flag, values::millis)?;
            Ok::<_, UsageError>(Some(timeout).filter(|timeout| !timeout.is_zero()))
        };
        let for_peers = trust(flags, "peer-")?;
        let for_clients = trust(flags, "")?;
        let is_same = for_clients == Trust::default();
        Ok(Self {
            is_wanted: is_wanted(flags),
            is_read_only: flags.text("proxy") == "readonly",
            names_members: flags.is_given("initial-cluster"),
            refresh_interval: refresh_interval.max(REFRESH_MIN),
            failure_wait: flags.read("proxy-failure-wait", values::millis)?,
            dial_timeout: timeout("proxy-dial-timeout")?,
            write_timeout: timeout("proxy-write-timeout")?,
            read_timeout: timeout("proxy-read-timeout")?,
            // As in etcd: whose flags for clients say nothing goes by those for peers.
            for_clients: if is_same {
                for_peers.clone()
            } else {
                for_clients
            },
            for_peers,
        })
    }
}

/// Whether a proxy is asked for.
pub(super) fn is_wanted(flags: &Flags) -> bool {
    flags.text("proxy") != "off"
}

fn trust(flags: &Flags, whose: &str) -> Result<Trust, UsageError> {
    let file = |which: &str| flags.path(&format!("{whose}{which}"));
    Ok(Trust {
        pair: pair(flags, &format!("{whose}client-"))?.or(pair(flags, whose)?),
        trusted_ca: file("trusted-ca-file").or_else(|| file("ca-file")),
    })
}
