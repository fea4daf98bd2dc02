//! Validates the `--proxy*` flags.

use std::time::Duration;

use quorate_client::Trust;

use super::UsageError;
use super::flags::Flags;
use super::tls::pair;
use super::values;
use super::warnings::Warnings;

/// Refreshing more often would only add load on the members.
const REFRESH_MIN: Duration = Duration::from_millis(100);

/// The proxy configuration. It also applies to a member that finds its discovery cluster full and
/// becomes a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyOptions {
    /// Whether `--proxy` makes this process a proxy from the start.
    pub is_wanted: bool,
    /// Whether the proxy forwards only reads.
    pub is_read_only: bool,
    /// Whether `--initial-cluster` explicitly lists the members to contact first.
    pub names_members: bool,
    /// The time between refreshes of the member list.
    pub refresh_interval: Duration,
    /// How long a failed member is avoided.
    pub failure_wait: Duration,
    /// The timeout for connecting to a member.
    pub dial_timeout: Option<Duration>,
    /// How long data sent to a member may stay unacknowledged.
    pub write_timeout: Option<Duration>,
    /// How long a member may stall in the middle of a response.
    pub read_timeout: Option<Duration>,
    /// TLS settings for the members' client URLs.
    pub for_clients: Trust,
    /// TLS settings for the members' peer URLs.
    pub for_peers: Trust,
}

impl ProxyOptions {
    pub(super) fn check(flags: &Flags, warnings: &mut Warnings) -> Result<Self, UsageError> {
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
        let has_no_client_tls = for_clients == Trust::default();
        Ok(Self {
            is_wanted: is_wanted(flags),
            is_read_only: flags.text("proxy") == "readonly",
            names_members: flags.is_given("initial-cluster"),
            refresh_interval: refresh_interval.max(REFRESH_MIN),
            failure_wait: flags.read("proxy-failure-wait", values::millis)?,
            dial_timeout: timeout("proxy-dial-timeout")?,
            write_timeout: timeout("proxy-write-timeout")?,
            read_timeout: timeout("proxy-read-timeout")?,
            // As in etcd, the peer TLS flags apply if no client TLS flag is set.
            for_clients: if has_no_client_tls {
                for_peers.clone()
            } else {
                for_clients
            },
            for_peers,
        })
    }
}

pub(super) fn is_wanted(flags: &Flags) -> bool {
    flags.text("proxy") != "off"
}

fn trust(flags: &Flags, prefix: &str) -> Result<Trust, UsageError> {
    let file = |which: &str| flags.path(&format!("{prefix}{which}"));
    Ok(Trust {
        pair: pair(flags, &format!("{prefix}client-"))?.or(pair(flags, prefix)?),
        trusted_ca: file("trusted-ca-file").or_else(|| file("ca-file")),
    })
}
