//! Global flags and environment variables, and the endpoints and credentials they select.

use std::env;
use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, ValueEnum};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Uri};
use quorate_client::headers::CLUSTER_ID;
use quorate_client::v3::{self, Login};
use quorate_client::{ClusterPin, Failover, GrpcSettings, Outgoing, Trust};
use quorate_config::dns::Dns;
use quorate_util::endpoint::{Endpoint, has_scheme, uses_tls};
use quorate_util::values;
use serde::Serialize;

use crate::error::{Error, Result, exit};
use crate::input;
use crate::output::{self, errln, outln};

const DEFAULT_ENDPOINTS: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";

/// The variables that are read, without their prefix. `STRICT_OUTPUT` has no effect, but is in the
/// `env` files that `init` wrote up to 0.6.0.
pub(crate) const VARIABLES: &str = "API AUTH_JWT_TOKEN CACERT CA_FILE CERT CERT_FILE \
    COMMAND_TIMEOUT DEBUG DIAL_TIMEOUT DISCOVERY_SRV DISCOVERY_SRV_NAME ENDPOINT ENDPOINTS HEX \
    HTTP3 INSECURE_DISCOVERY INSECURE_SKIP_TLS_VERIFY INSECURE_TRANSPORT KEEPALIVE_TIME \
    KEEPALIVE_TIMEOUT KEY KEY_FILE OUTPUT_VERSION PASSWORD PEERS SNAPSHOT_FORMAT STRICT_OUTPUT \
    USER USERNAME WATCH_KEY WATCH_RANGE_END WRITE_OUT";

/// Stands in for "no timeout", and keeps deadline arithmetic from overflowing.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    #[default]
    #[value(alias = "table")]
    Simple,
    Extended,
    Json,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Api {
    #[value(alias = "2")]
    V2,
    #[default]
    #[value(alias = "3")]
    V3,
}

#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Options {
    /// The API for commands that both have [default: ETCDCTL_API, or else v3]
    #[arg(id = "api", long = "api", global = true, value_name = "API")]
    pub(crate) api_flag: Option<Api>,
    /// Comma-separated client URLs [default: http://127.0.0.1:2379,http://127.0.0.1:4001]
    #[allow(rustdoc::bare_urls, reason = "this is help text")]
    #[arg(long, global = true, value_name = "URLS")]
    pub(crate) endpoints: Option<String>,
    #[arg(long, hide = true)]
    pub(crate) endpoint: Option<String>,
    #[arg(long, short = 'C', hide = true)]
    pub(crate) peers: Option<String>,
    /// Find the endpoints in the SRV records of this domain
    #[arg(long, short = 'D', global = true, value_name = "DOMAIN")]
    pub(crate) discovery_srv: Option<String>,
    /// Suffix of the SRV service name
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) discovery_srv_name: Option<String>,
    /// Accept SRV records without TLS, or with hosts outside the domain
    #[arg(long, global = true)]
    pub(crate) insecure_discovery: bool,
    /// Use only the given endpoints, not the client URLs that members advertise
    #[arg(long, global = true)]
    pub(crate) no_sync: bool,
    /// Use HTTP/3 (QUIC); needs https endpoints of servers started with --http3
    #[arg(long, global = true)]
    pub(crate) http3: bool,
    /// Output format; v3 commands have fields, table and protobuf instead of extended
    #[arg(id = "write_out", long = "write-out", short = 'w', global = true)]
    #[arg(visible_alias = "output", visible_short_alias = 'o')]
    #[arg(value_name = "FORMAT", default_value = "simple")]
    pub(crate) output: Format,
    /// Print JSON, like `-w json`
    // Once the options are complete, this tells whether to print it even where etcdctl does not.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// CA bundle for verifying servers [default: the system's]
    #[arg(long, global = true, value_name = "FILE", value_parser = path_or_empty())]
    #[arg(visible_alias = "cacert")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Client certificate
    #[arg(long, global = true, value_name = "FILE", value_parser = path_or_empty())]
    #[arg(visible_alias = "cert")]
    pub(crate) cert_file: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, global = true, value_name = "FILE", value_parser = path_or_empty())]
    #[arg(visible_alias = "key")]
    pub(crate) key_file: Option<PathBuf>,
    /// Credentials; prompts for the password if it is left out
    #[arg(long, short, global = true, value_name = "USER[:PASSWORD]")]
    #[arg(visible_alias = "user")]
    pub(crate) username: Option<String>,
    #[arg(long, global = true, hide = true)]
    pub(crate) password: Option<String>,
    /// Time to wait for one member before trying the next [default: 2s]
    #[arg(id = "timeout", long = "timeout", global = true, value_parser = parse_timeout)]
    #[arg(visible_alias = "dial-timeout", value_name = "TIMEOUT")]
    pub(crate) timeout_flag: Option<Duration>,
    /// Time limit for a request, including its retries [default: 5s]
    #[arg(id = "total_timeout", long = "total-timeout", global = true)]
    #[arg(value_parser = parse_timeout)]
    #[arg(visible_alias = "command-timeout", value_name = "TIMEOUT")]
    pub(crate) total_timeout_flag: Option<Duration>,
    /// Print requests as curl commands on stderr
    #[arg(long, global = true)]
    pub(crate) debug: bool,
    /// The two timeouts in effect.
    #[arg(skip)]
    pub(crate) timeout: Duration,
    #[arg(skip)]
    pub(crate) total_timeout: Duration,
    /// Whether a flag other than a TLS file makes `HOST:PORT` mean https.
    #[arg(skip)]
    pub(crate) prefers_tls: bool,
    /// Whether to print the prompt for a piped password on stdout, as etcdctl's commands do.
    #[arg(skip)]
    pub(crate) echoes_prompts: bool,
    /// Whether `password` makes all of `username` the name, as in etcdctl v3.
    #[arg(skip)]
    pub(crate) allows_colon_in_user: bool,
    /// The password typed for `username`, so that a second connection does not prompt again.
    #[arg(skip)]
    pub(crate) prompted: Arc<OnceLock<String>>,
    /// A v3 token that replaces the login.
    #[arg(skip)]
    pub(crate) token: Option<String>,
    /// The selected API: `--api`, else `ETCDCTL_API`, else v3.
    #[arg(skip)]
    pub(crate) api: Api,
    #[arg(skip)]
    pub(crate) grpc: GrpcSettings,
    /// Keeps the requests of all clients that are made from these options on one cluster.
    #[arg(skip)]
    pub(crate) pin: Option<ClusterPin>,
}

impl Options {
    pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
    pub(crate) const TOTAL_TIMEOUT: Duration = Duration::from_secs(5);

    /// Fills unset flags from the environment, in etcdctl's order of precedence. With `reads_v3`,
    /// the variables of etcdctl v3 count as a last resort.
    pub(crate) fn with_environment(self, reads_v3: bool) -> Self {
        let v3_text = |name| variable(name).filter(|_| reads_v3);
        let v3_path = |name| v3_text(name).map(PathBuf::from);
        let text = |flag: Option<String>, name| {
            flag.filter(|value| !value.is_empty())
                .or_else(|| variable(name))
        };
        let path = |flag: Option<PathBuf>, name| {
            flag.filter(|path| !path.as_os_str().is_empty())
                .or_else(|| variable(name).map(PathBuf::from))
        };
        let insecure = variable("INSECURE_DISCOVERY");
        Self {
            endpoints: text(self.endpoints, "ENDPOINTS")
                .or(text(self.endpoint.clone(), "ENDPOINT"))
                .or(text(self.peers.clone(), "PEERS")),
            discovery_srv: text(self.discovery_srv, "DISCOVERY_SRV"),
            discovery_srv_name: text(self.discovery_srv_name, "DISCOVERY_SRV_NAME"),
            insecure_discovery: self.insecure_discovery
                || insecure.is_some_and(|value| values::boolean(&value) != Ok(false)),
            http3: self.http3
                || variable("HTTP3").is_some_and(|on| values::boolean(&on) != Ok(false)),
            ca_file: path(self.ca_file, "CA_FILE").or_else(|| v3_path("CACERT")),
            cert_file: path(self.cert_file, "CERT_FILE").or_else(|| v3_path("CERT")),
            key_file: path(self.key_file, "KEY_FILE").or_else(|| v3_path("KEY")),
            username: text(self.username, "USERNAME").or_else(|| v3_text("USER")),
            password: self.password.or_else(|| v3_text("PASSWORD")),
            output: if self.json { Format::Json } else { self.output },
            ..self
        }
    }

    /// Options for a different cluster, which must not receive this one's credentials.
    pub(crate) fn for_cluster(&self, urls: &str) -> Self {
        Self {
            endpoints: Some(urls.to_owned()),
            no_sync: true,
            timeout: self.timeout,
            total_timeout: self.total_timeout,
            debug: self.debug,
            ..Self::default()
        }
    }

    pub(crate) fn anonymous(&self) -> Self {
        Self {
            username: None,
            token: None,
            ..self.clone()
        }
    }

    /// The endpoints as v3 commands read them, if that differs: TLS flags make `HOST:PORT` https.
    pub(crate) fn implied_https(&self) -> Option<String> {
        let has_tls = self.ca_file.is_some() || self.cert_file.is_some() || self.prefers_tls;
        let default = self.uses_default_endpoints().then_some("127.0.0.1:2379");
        let list = self.endpoints.as_deref().or(default);
        let list = list.filter(|it| has_tls && !has_scheme(it) && socket_endpoint(it).is_none())?;
        let hosts = list.trim_matches(',').split(',');
        let urls: Vec<_> = hosts.map(|it| format!("https://{}", it.trim())).collect();
        Some(urls.join(","))
    }

    pub(crate) fn has_tls_endpoint(&self) -> bool {
        let mut urls = self.endpoints.iter().flat_map(|list| list.split(','));
        urls.any(|url| uses_tls(url.trim()))
    }

    pub(crate) fn is_json(&self) -> bool {
        self.output == Format::Json
    }

    pub(crate) fn print(&self, text: &str, json: &impl Serialize) {
        if self.json {
            output::json(json);
        } else if !text.is_empty() {
            outln!("{text}");
        }
    }

    pub(crate) fn trust(&self) -> Result<Trust> {
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err(Error::plain(
                "--cert-file and --key-file must be given together",
            ));
        }
        Ok(Trust {
            pair: self.cert_file.clone().zip(self.key_file.clone()),
            trusted_ca: self.ca_file.clone(),
        })
    }

    pub(crate) const fn uses_default_endpoints(&self) -> bool {
        self.endpoints.is_none() && self.discovery_srv.is_none()
    }

    pub(crate) async fn endpoint_urls(&self) -> Result<Vec<String>> {
        if let Some(domain) = &self.discovery_srv {
            return self.discover(domain).await;
        }
        let list = self.endpoints.as_deref().unwrap_or(DEFAULT_ENDPOINTS);
        list.trim_matches(',')
            .split(',')
            .map(endpoint_url)
            .collect()
    }

    async fn discover(&self, domain: &str) -> Result<Vec<String>> {
        let dns = Dns::of_system().map_err(Error::plain)?;
        let suffix = self.discovery_srv_name.as_ref();
        let suffix = suffix.map(|name| format!("-{name}")).unwrap_or_default();
        let mut urls = Vec::new();
        let mut problems = vec![format!("no usable SRV records in {domain}")];
        for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
            let targets = match dns.targets(&format!("{service}{suffix}"), domain).await {
                Ok(targets) => targets.all,
                Err(error) => {
                    problems.push(error.to_string());
                    continue;
                }
            };
            for target in targets {
                let url = format!("{scheme}://{}", target.place());
                // DNS is not authenticated: only a certificate ties the host to the domain.
                let is_verifiable = scheme == "https" && is_in_domain(&target.host, domain);
                if is_verifiable || self.insecure_discovery {
                    urls.push(url);
                } else {
                    errln!("ignoring discovered endpoint {url}; --insecure-discovery accepts it");
                }
            }
        }
        if urls.is_empty() {
            return Err(Error::plain(problems.join("; ")));
        }
        Ok(urls)
    }

    pub(crate) fn credentials(&self) -> Result<Option<(String, String)>> {
        let Some(given) = &self.username else {
            return Ok(None);
        };
        let password = self.password.as_ref().filter(|it| !it.is_empty());
        if let Some((user, inline)) = given.split_once(':')
            && !(self.allows_colon_in_user && password.is_some())
        {
            return Ok(Some((user.to_owned(), inline.to_owned())));
        }
        let password = match password.or(self.prompted.get()) {
            Some(password) => password,
            None => {
                let typed = self.read_password("Password: ")?;
                self.prompted.get_or_init(|| typed)
            }
        };
        Ok(Some((given.clone(), password.clone())))
    }

    /// Fails if the command is pinned, and the seeds serve two clusters. Only the first call asks.
    pub(crate) async fn check_endpoints(&self, seeds: &[String]) -> Result<()> {
        // A pipe can be read only once, and the command needs it.
        let files = [&self.ca_file, &self.cert_file, &self.key_file];
        let has_pipe = files.into_iter().flatten().any(|path| !path.is_file());
        // The default's second port is only a fallback, where an old etcd may still be running.
        let is_needed = seeds.len() > 1 && !self.uses_default_endpoints() && !has_pipe;
        let Some(pin) = self.pin.as_ref().filter(|it| is_needed && it.claim_check()) else {
            return Ok(());
        };
        // The command itself reports invalid TLS files.
        let (http, v3) = (self.failover().ok(), self.v3_client_at(seeds.to_vec())?);
        // This needs no login, so it also identifies a cluster that has other users.
        let members = Outgoing::get(PathAndQuery::from_static("/v2/members"), HeaderMap::new());
        let (http, v3, members) = (&http, &v3, &members);
        let probes = seeds.iter().map(|url| async move {
            if let Some(http) = http
                && let response = http.send_to(&url.as_str().into(), members).await
                && (pin.conflict().is_some()
                    || response.is_ok_and(|it| it.headers().contains_key(CLUSTER_ID)))
            {
                return true;
            }
            let checked = v3.check_endpoint(url).await;
            !checked.is_err_and(|error| error.kind.is_outage())
        });
        pin.check_all(probes.collect()).await.map_err(Error::new)
    }

    pub(crate) fn failover(&self) -> Result<Failover> {
        let mut failover = Failover::new(self.trust()?, self.timeout).map_err(Error::plain)?;
        if self.grpc.skips_verification {
            failover.skip_verification().map_err(Error::plain)?;
        }
        if self.http3 {
            failover.use_http3().map_err(Error::plain)?;
        }
        failover.pin.clone_from(&self.pin);
        Ok(failover)
    }

    pub(crate) async fn v3_client(&self) -> Result<v3::Client> {
        let client = self.v3_client_at(self.endpoint_urls().await?)?;
        self.check_endpoints(client.urls()).await?;
        Ok(client)
    }

    /// A client for etcdctl's v3 commands, with their exit code for invalid settings.
    pub(crate) async fn v3_checked(&self) -> Result<v3::Client> {
        for path in [&self.ca_file, &self.cert_file, &self.key_file] {
            // Report an unreadable file early. Skip pipes, because opening one would consume it.
            if let Some(path) = path
                .as_ref()
                .filter(|path| path.is_file() || !path.exists())
                && let Err(error) = File::open(path)
            {
                return Err(Error::bad_arguments(format!("{}: {error}", path.display())));
            }
        }
        let client = self.v3_client().await;
        client.map_err(|error| error.with_exit(exit::v3::BAD_ARGUMENTS))
    }

    pub(crate) async fn v3_logged_in(&self) -> Result<v3::Client> {
        let client = self.v3_checked().await?;
        let login = client.log_in().await;
        login.map_err(|error| Error::from(error).with_exit(exit::NO_CONNECTION))?;
        Ok(client)
    }

    fn v3_client_at(&self, urls: Vec<String>) -> Result<v3::Client> {
        let mut grpc = self.grpc;
        grpc.connect_timeout = self.timeout;
        let mut settings = v3::Settings::new(self.trust()?, grpc, self.total_timeout);
        if let Some((user, password)) = self.credentials()? {
            settings.logins.push(Login { user, password });
        }
        settings.token.clone_from(&self.token);
        settings.pin.clone_from(&self.pin);
        if self.debug {
            settings.debug = output::stderr_line;
        }
        settings.on_watch_outage = |cause| {
            errln!(
                "Warning: waiting for the cluster: {}",
                output::printable(cause)
            );
        };
        Ok(v3::Client::new(urls, settings))
    }

    pub(crate) fn authorization(&self) -> Result<Option<HeaderValue>> {
        let text = match (self.credentials()?, &self.token) {
            (Some((user, password)), _) => {
                format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
            }
            (None, Some(token)) => token.clone(),
            (None, None) => return Ok(None),
        };
        let mut header = HeaderValue::try_from(text)
            .map_err(|_| Error::new("--auth-jwt-token has a character that no token has"))?;
        header.set_sensitive(true);
        Ok(Some(header))
    }

    pub(crate) fn user_and_password(&self, given: &str, prompt: &str) -> Result<(String, String)> {
        Ok(match given.split_once(':') {
            Some((user, password)) => (user.to_owned(), password.to_owned()),
            None => (given.to_owned(), self.read_password(prompt)?),
        })
    }

    pub(crate) fn read_password(&self, prompt: &str) -> Result<String> {
        if io::stdin().is_terminal() {
            return Ok(rpassword::prompt_password(prompt)?);
        }
        if self.echoes_prompts && !self.json {
            outln!("{prompt}");
        }
        Ok(input::short_line()?.unwrap_or_default())
    }
}

/// Scripts pass `--ca-file "$CA"` with an empty variable to mean no file.
pub(crate) fn path_or_empty() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// Fails unless the user agrees. `done` completes "nothing was".
pub(crate) fn confirm(question: &str, done: &str) -> Result<()> {
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let response = input::short_line()?;
    match response.map(|it| it.trim().to_ascii_lowercase()).as_deref() {
        Some("y" | "yes") => Ok(()),
        Some(_) => Err(Error::new(format!("canceled; nothing was {done}"))),
        None => Err(Error::new(format!(
            "no response on standard input, so nothing was {done}; --yes skips the question"
        ))),
    }
}

pub(crate) fn variable(name: &str) -> Option<String> {
    debug_assert!(VARIABLES.split(' ').any(|it| it == name), "{name}");
    let values = ["QUORATECTL", "ETCDCTL"].map(|prefix| env::var(format!("{prefix}_{name}")));
    values.into_iter().flatten().find(|value| !value.is_empty())
}

pub(crate) fn parse_timeout(text: &str) -> std::result::Result<Duration, String> {
    let duration = values::duration(text)?;
    Ok(if duration.is_zero() {
        TIMEOUT_MAX
    } else {
        duration.min(TIMEOUT_MAX)
    })
}

fn endpoint_url(text: &str) -> Result<String> {
    let text = text.trim().trim_end_matches('/');
    if let Some((scheme, path)) = socket_endpoint(text) {
        return Ok(format!("{scheme}://{path}"));
    }
    let Endpoint { scheme, rest } = Endpoint::split(text);
    let scheme = scheme.unwrap_or("http");
    // A port alone means this machine. A certificate is checked for `localhost`, as Go's gRPC does.
    let default_host = match scheme {
        _ if !rest.starts_with(':') => "",
        "https" => "localhost",
        _ => "127.0.0.1",
    };
    let url = format!("{scheme}://{default_host}{rest}");
    let is_valid = url.parse::<Uri>().is_ok_and(|uri| {
        matches!(uri.scheme_str(), Some("http" | "https")) && !url.contains(['?', '#', '@'])
    });
    // `Uri` takes a malformed port for none, so the request would go to port 80 or 443.
    let (_, port) = Endpoint::split(&url).host_and_port();
    if !is_valid || port.is_some_and(|it| it.parse::<u16>().is_err()) {
        return Err(Error::plain(format!(
            "invalid endpoint {text:?}: expected a URL such as http://127.0.0.1:2379"
        )));
    }
    Ok(url)
}

pub(crate) fn socket_endpoint(text: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = text.split_once(':')?;
    // `unix:2379` is a host and a port.
    let is_socket = matches!(scheme, "unix" | "unixs") && rest.parse::<u16>().is_err();
    let path = rest.strip_prefix("//").unwrap_or(rest);
    (is_socket && !path.is_empty()).then_some((scheme, path))
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    let dotted = |name: &str| format!(".{}", name.trim_matches('.').to_ascii_lowercase());
    dotted(host).ends_with(&dotted(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_become_urls() {
        for (given, url) in [
            ("a:1", "http://a:1"),
            (" https://[::1]:1/", "https://[::1]:1"),
            ("unix:kv.sock", "unix://kv.sock"),
            ("unixs:///run/kv.sock", "unixs:///run/kv.sock"),
            ("unix:1", "http://unix:1"),
            (":1", "http://127.0.0.1:1"),
            ("http://:1", "http://127.0.0.1:1"),
            ("https://:1", "https://localhost:1"),
        ] {
            assert_eq!(endpoint_url(given).expect("valid"), url);
        }
        for invalid in [
            "",
            "ftp://a",
            "http://a b",
            "http://user:password@a",
            "a:2379x",
            "a:67915",
            "a:",
        ] {
            assert!(endpoint_url(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn domains_match_on_label_boundaries() {
        assert!(is_in_domain("a.Example.com", "example.com."));
        assert!(!is_in_domain("badexample.com", "example.com"));
    }
}
