//! Validates the flags of v3 discovery.

use std::time::Duration;

use quorate_client::Trust;
use quorate_client::v3::Login;
use quorate_util::endpoint::Endpoint;

use super::UsageError;
use super::flags::Flags;
use super::urls::member_urls;
use super::v3::interval;
use super::warnings::Warnings;

pub(super) const METHOD_FLAGS: [&str; 4] = [
    "initial-cluster",
    "discovery",
    "discovery-endpoints",
    "discovery-srv",
];

/// The key prefix below which etcd's members look for their token.
const REGISTRY: &str = "/_etcd/registry";

/// The settings of a v3 discovery service, from the flags `--discovery-*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryOptions {
    /// Names the cluster at the service.
    pub token: String,
    /// `http` or `https` URLs. There is at least one.
    pub endpoints: Vec<String>,
    /// The limit for opening a connection.
    pub dial_timeout: Duration,
    /// The limit for a call.
    pub request_timeout: Duration,
    /// The silence after which the client sends a ping.
    pub keepalive_time: Duration,
    /// The limit for the response to that ping.
    pub keepalive_timeout: Duration,
    /// The client's certificate and trusted CAs.
    pub trust: Trust,
    /// Whether to accept any server certificate.
    pub skips_verification: bool,
    /// The user and password, if the service needs them.
    pub login: Option<Login>,
}

impl DiscoveryOptions {
    pub(super) fn check(
        flags: &Flags,
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, UsageError> {
        if !flags.is_given("discovery-endpoints") {
            return check_unused_token(flags, warnings).map(|()| None);
        }
        // etcd cleans the token as a path, and its members must find the same keys.
        let mut segments = Vec::new();
        for segment in flags.text("discovery-token").split('/') {
            match segment {
                "" | "." => {}
                ".." => return Err(UsageError::new("--discovery-token must not contain \"..\"")),
                _ => segments.push(segment),
            }
        }
        if segments.is_empty() {
            return Err(UsageError::new(
                "--discovery-endpoints needs --discovery-token",
            ));
        }
        let pair = match (flags.path("discovery-cert"), flags.path("discovery-key")) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err(UsageError::new(
                    "--discovery-cert and --discovery-key must be set together",
                ));
            }
        };
        let trusted_ca = flags.path("discovery-cacert");
        let trust = Trust { pair, trusted_ca };
        let skips_verification = flags.is_on("discovery-insecure-skip-tls-verify");
        let wants_tls = trust != Trust::default()
            || skips_verification
            || !flags.is_on("discovery-insecure-transport");
        Ok(Some(Self {
            token: segments.join("/"),
            endpoints: endpoints(flags, wants_tls, warnings)?,
            dial_timeout: flags.read_nonzero("discovery-dial-timeout", interval)?,
            request_timeout: flags.read_nonzero("discovery-request-timeout", interval)?,
            keepalive_time: flags.read_nonzero("discovery-keepalive-time", interval)?,
            keepalive_timeout: flags.read_nonzero("discovery-keepalive-timeout", interval)?,
            trust,
            skips_verification,
            login: login(flags, warnings),
        }))
    }

    /// The prefix of the token's keys, without a trailing slash.
    pub fn prefix(&self) -> String {
        format!("{REGISTRY}/{}", self.token)
    }
}

/// Refuses a token without endpoints, because each member would start a cluster of its own. It only
/// warns if another bootstrap method is set, or if the token is in a variable: that may belong to a
/// script, and earlier releases ignored it.
fn check_unused_token(flags: &Flags, warnings: &mut Warnings) -> Result<(), UsageError> {
    if !flags.is_given("discovery-token") {
        return Ok(());
    }
    let has_method =
        flags.is_on("statefulset") || METHOD_FLAGS.iter().any(|flag| flags.is_given(flag));
    if !has_method && flags.set_by_variable("discovery-token").is_none() {
        return Err(UsageError::new(
            "--discovery-token needs --discovery-endpoints",
        ));
    }
    warnings.push("ignoring --discovery-token because --discovery-endpoints is not set".to_owned());
    Ok(())
}

/// The endpoints as URLs. As in etcd, a scheme takes precedence over the TLS flags.
fn endpoints(
    flags: &Flags,
    wants_tls: bool,
    warnings: &mut Warnings,
) -> Result<Vec<String>, UsageError> {
    let scheme = if wants_tls { "https" } else { "http" };
    let mut urls = Vec::new();
    for endpoint in flags.text("discovery-endpoints").split(',').map(str::trim) {
        if endpoint.is_empty() {
            return Err(UsageError::new(
                "--discovery-endpoints has an empty entry; remove the extra comma",
            ));
        }
        let url = Endpoint::split(endpoint).to_url(scheme);
        urls.extend(member_urls("discovery-endpoints", &url)?);
    }
    if wants_tls && let Some(url) = urls.iter().find(|url| url.starts_with("http:")) {
        warnings.push(format!(
            "the TLS flags for discovery do not apply to {url}; use https in --discovery-endpoints"
        ));
    }
    Ok(urls)
}

/// Like etcd, logs in only with both a name and a password.
fn login(flags: &Flags, warnings: &mut Warnings) -> Option<Login> {
    let (user, password) = match (
        flags.text("discovery-user"),
        flags.text("discovery-password"),
    ) {
        (user, "") => user.split_once(':').unwrap_or((user, "")),
        both => both,
    };
    if user.is_empty() != password.is_empty() {
        let text = "not logging in for discovery: set both --discovery-user and \
                    --discovery-password";
        warnings.push(text.to_owned());
    }
    (!user.is_empty() && !password.is_empty()).then(|| Login {
        user: user.to_owned(),
        password: password.to_owned(),
    })
}
