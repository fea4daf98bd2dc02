//! Parses the command line of `quorate gateway`, a superset of `etcd gateway start`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Parser};
use quorate_util::endpoint::Endpoint;

use super::values::{boolean, duration};
use super::{Invocation, LogFormat, UsageError};
use crate::dns::Target;

const DEFAULT_CLIENT_PORT: u16 = 2379;

/// A TCP proxy that gives clients one stable address for a cluster.
#[derive(Debug, Parser)]
#[command(
    name = "quorate gateway",
    bin_name = "quorate gateway",
    args_override_self = true
)]
struct Flags {
    /// Optional subcommand, accepted for compatibility with etcd.
    #[arg(value_parser = ["start"], hide_possible_values = true)]
    start: Option<String>,

    /// Comma-separated client addresses of the members.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379",
        value_name = "HOST:PORT"
    )]
    endpoints: Vec<String>,

    /// Address to listen on for clients.
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "HOST:PORT")]
    listen_addr: String,

    /// Domain whose DNS SRV records list the endpoints; replaces --endpoints.
    #[arg(long, value_name = "DOMAIN")]
    discovery_srv: Option<String>,

    /// Suffix of the SRV service name, for domains with several clusters.
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "NAME"
    )]
    discovery_srv_name: String,

    /// Do not verify the certificates of endpoints found in etcd-client-ssl records.
    #[arg(
        long, action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "false", default_missing_value = "true", value_name = "BOOL"
    )]
    #[arg(value_parser = boolean)]
    insecure_discovery: bool,

    /// How long to avoid an endpoint after it fails, such as 1m or 30s.
    #[arg(long, default_value = "1m", value_parser = duration, value_name = "TIME")]
    retry_delay: Duration,

    /// CA certificates for verifying etcd-client-ssl endpoints (PEM) [the system's CAs].
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,

    /// Keep the endpoints in sync with the client URLs in the cluster's member list.
    #[arg(
        long, action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "false", default_missing_value = "true", value_name = "BOOL"
    )]
    #[arg(value_parser = boolean)]
    follow_members: bool,

    /// Log level.
    #[arg(long, default_value = "info", value_parser = ["debug", "info", "warn", "error"])]
    #[arg(ignore_case = true)]
    log_level: String,

    /// Log format; auto is human on a terminal and json otherwise.
    #[arg(long, default_value = "auto", value_parser = ["auto", "human", "json"])]
    log_format: String,
}

/// The validated configuration of a gateway.
#[derive(Clone, Debug)]
pub struct Options {
    /// The address to listen on.
    pub listen: String,
    /// Where the endpoints come from.
    pub source: Source,
    /// The interval between reconnection attempts to a failed endpoint.
    pub retry_delay: Duration,
    /// The CA file for verifying endpoints that must present a certificate.
    pub trusted_ca: Option<PathBuf>,
    /// Whether to refresh the endpoints from the cluster's member list.
    pub follow_members: bool,
    /// The log level.
    pub log_level: String,
    /// The log format.
    pub log_format: LogFormat,
}

/// Where endpoints come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// `--endpoints`.
    Listed(Vec<Target>),
    /// `--discovery-srv`.
    Dns {
        /// The domain to query.
        domain: String,
        /// `--discovery-srv-name`, which distinguishes clusters in one domain. May be empty.
        name: String,
        /// `--insecure-discovery`.
        insecure: bool,
    },
}

/// Parses the arguments after `gateway`. Fails for an unknown flag or an invalid value.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Invocation, UsageError> {
    let name = OsString::from("quorate gateway");
    let flags = match Flags::try_parse_from(std::iter::once(name).chain(args)) {
        Ok(flags) => flags,
        Err(help) if !help.use_stderr() => return Ok(Invocation::Print(help.to_string())),
        Err(error) => {
            let text = error.to_string();
            let text = text.trim_start_matches("error: ");
            let message_lines = text
                .lines()
                .map(str::trim)
                .take_while(|line| !line.starts_with("Usage"));
            let message_lines: Vec<_> = message_lines.filter(|line| !line.is_empty()).collect();
            return Err(UsageError::new(format!(
                "gateway: {}; see quorate gateway --help",
                message_lines.join("; ")
            )));
        }
    };
    let domain = flags
        .discovery_srv
        .as_deref()
        .map(|domain| domain.trim_start_matches('.'));
    let source = match domain.filter(|domain| !domain.is_empty()) {
        Some(domain) => Source::Dns {
            domain: domain.to_owned(),
            name: flags.discovery_srv_name,
            insecure: flags.insecure_discovery,
        },
        None => {
            let given = flags
                .endpoints
                .iter()
                .map(|one| one.trim())
                .filter(|one| !one.is_empty());
            let targets: Vec<_> = given.map(target).collect::<Result<_, _>>()?;
            if targets.is_empty() {
                return Err(UsageError::new("gateway: --endpoints lists no endpoint"));
            }
            Source::Listed(targets)
        }
    };
    Ok(Invocation::Gateway(Box::new(Options {
        listen: flags.listen_addr,
        source,
        retry_delay: flags.retry_delay,
        trusted_ca: flags.trusted_ca_file,
        follow_members: flags.follow_members,
        log_level: flags.log_level,
        log_format: match &*flags.log_format {
            "human" => LogFormat::Human,
            "json" => LogFormat::Json,
            _ => LogFormat::Auto,
        },
    })))
}

/// Parses one of the gateway's `--endpoints`.
pub fn target(text: &str) -> Result<Target, UsageError> {
    let invalid = |why: &str| UsageError::new(format!("gateway: --endpoints: {text}: {why}"));
    let endpoint = Endpoint::split(text);
    let is_address = match endpoint.scheme {
        Some("http" | "https") => endpoint.path().trim_end_matches('/').is_empty(),
        Some(_) => false,
        None => endpoint.path().is_empty(),
    };
    let (host, port) = match endpoint.host_and_port() {
        // A bare IPv6 address has colons but no port.
        (host, _) if host.contains(':') && !host.ends_with(']') => (endpoint.authority(), None),
        parts => parts,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if !is_address || host.is_empty() || host.contains([' ', '=']) {
        return Err(invalid("expected HOST:PORT"));
    }
    let port = match port.map(str::parse) {
        None => DEFAULT_CLIENT_PORT,
        Some(Ok(port @ 1..)) => port,
        Some(_) => return Err(invalid("invalid port")),
    };
    Ok(Target {
        priority: 0,
        weight: 1,
        host: host.to_owned(),
        port,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invoke(line: &str) -> Result<Invocation, UsageError> {
        parse(line.split_whitespace().map(OsString::from))
    }

    fn options(line: &str) -> Options {
        match invoke(line) {
            Ok(Invocation::Gateway(options)) => *options,
            other => panic!("{line}: {other:?}"),
        }
    }

    fn host_ports(line: &str) -> Vec<String> {
        match options(line).source {
            Source::Listed(targets) => targets.iter().map(Target::place).collect(),
            other @ Source::Dns { .. } => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn documented_command_lines_are_accepted() {
        let three = "infra0.example.com,infra1.example.com,infra2.example.com";
        let expected = [0, 1, 2].map(|n| format!("infra{n}.example.com:2379"));
        assert_eq!(host_ports(&format!("start --endpoints={three}")), expected);
        assert_eq!(host_ports(&format!("--endpoints {three} start")), expected);
        let found = options("--discovery-srv=a --discovery-srv=example.com --insecure-discovery=F");
        let expected = Source::Dns {
            domain: "example.com".to_owned(),
            name: String::new(),
            insecure: false,
        };
        assert_eq!(found.source, expected);
        assert_eq!(found.listen, "127.0.0.1:23790");
        assert_eq!(found.retry_delay, Duration::from_secs(60));
    }

    #[test]
    fn endpoints_may_be_hosts_addresses_or_urls() {
        let line = "--endpoints=a,http://b:1,https://c:2/,::1,[::1]:3,10.0.0.1:4";
        let expected = [
            "a:2379",
            "b:1",
            "c:2",
            "[::1]:2379",
            "[::1]:3",
            "10.0.0.1:4",
        ];
        assert_eq!(host_ports(line), expected);
        assert_eq!(host_ports("start"), ["127.0.0.1:2379"]);
    }

    #[test]
    fn unsupported_settings_are_refused_in_one_line() {
        for (line, expected_text) in [
            ("stop", "'stop'"),
            ("start --endpoint=a", "'--endpoints'"),
            ("start --endpoints=a:b", "a:b: invalid port"),
            ("start --endpoints=,", "no endpoint"),
            ("start --endpoints=m0=http://a:1", "HOST:PORT"),
            ("start --retry-delay=soon", "retry-delay"),
        ] {
            let error = invoke(line).expect_err(line).to_string();
            assert!(
                error.contains(expected_text) && !error.contains('\n'),
                "{line}: {error}"
            );
        }
        assert!(
            matches!(invoke("--help"), Ok(Invocation::Print(help)) if help.contains("--endpoints"))
        );
    }
}
