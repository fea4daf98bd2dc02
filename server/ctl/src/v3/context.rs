//! etcdctl v3's global flags and variables, and the client and printer that they describe.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_client::v3::{Client, Rpc};
use quorate_util::endpoint::Endpoint;
use quorate_util::values;
use serde::Serialize;

use super::print::{Format, Printer};
use crate::error::{Error, Result};
use crate::input::REQUEST_BYTES_MAX;
use crate::options::{self, Api, Options, parse_timeout, path_or_empty, socket_endpoint, variable};
use crate::output::{self, outln};
use crate::program::{OutputVersion, program_name};
use crate::v3_flags::PING_INTERVAL_MIN;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Global options")]
pub(super) struct Globals {
    /// The API for commands that both have [default: ETCDCTL_API, or else v3]
    #[arg(id = "api", long = "api", global = true, value_name = "API")]
    _api: Option<Api>,
    /// Comma-separated client URLs or HOST:PORT [default: 127.0.0.1:2379]
    #[arg(long, global = true, value_name = "URLS")]
    pub(super) endpoints: Vec<String>,
    /// Find the endpoints in the SRV records of this domain
    #[arg(long, short, short_alias = 'D', global = true, value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// Suffix of the SRV service name
    #[arg(long, global = true, value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// Accept SRV records without TLS, or with hosts outside the domain [default: true]
    #[arg(long, global = true, value_name = "BOOL", value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_discovery: Option<bool>,
    /// Output format of v3 commands: simple, json, fields, table or protobuf
    #[arg(long, short, global = true, value_name = "FORMAT")]
    #[arg(alias = "output", short_alias = 'o')]
    pub(super) write_out: Option<String>,
    #[arg(long, global = true, hide = true)]
    pub(super) json: bool,
    /// Print v3 keys and values in hexadecimal
    #[arg(long, global = true)]
    hex: bool,
    /// CA bundle for verifying servers [default: the system's]
    #[arg(long = "cacert", alias = "ca-file", global = true, value_name = "FILE")]
    #[arg(value_parser = path_or_empty())]
    pub(super) ca_file: Option<PathBuf>,
    /// Client certificate
    #[arg(long = "cert", alias = "cert-file", global = true, value_name = "FILE")]
    #[arg(value_parser = path_or_empty())]
    pub(super) cert_file: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long = "key", alias = "key-file", global = true, value_name = "FILE")]
    #[arg(value_parser = path_or_empty())]
    pub(super) key_file: Option<PathBuf>,
    /// Reach HOST:PORT without TLS in v3, unless a TLS flag is given [default: true]
    #[arg(long, global = true, value_name = "BOOL", value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) insecure_transport: Option<bool>,
    /// Accept any server certificate in v3; only for tests
    #[arg(long, global = true)]
    insecure_skip_tls_verify: bool,
    /// Credentials; prompts for the password if it is left out
    #[arg(long = "user", short = 'u', alias = "username", global = true)]
    #[arg(value_name = "USER[:PASSWORD]")]
    pub(super) username: Option<String>,
    /// The password of --user
    #[arg(long, global = true)]
    pub(super) password: Option<String>,
    /// A token to use in v3 instead of --user
    #[arg(long, global = true, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    // Scripts raise these limits of etcdctl. Here the first only lets more input be read.
    #[arg(
        id = "max_request",
        long = "max-request-bytes",
        global = true,
        hide = true
    )]
    max_request: Option<u64>,
    #[arg(id = "max_recv", long = "max-recv-bytes", global = true, hide = true)]
    _max_recv: Option<u64>,
    /// Time to wait for a connection to one member [default: 2s]
    #[arg(long = "dial-timeout", alias = "timeout", global = true, value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// Time limit for a request, including its retries [default: 5s]
    #[arg(long = "command-timeout", alias = "total-timeout", global = true)]
    #[arg(value_name = "TIMEOUT", value_parser = parse_timeout)]
    total_timeout: Option<Duration>,
    /// Silence after which a v3 connection is checked with a ping; at least 10s
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_timeout)]
    keepalive_time: Option<Duration>,
    /// Time to wait for the response to that ping [default: 6s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_timeout)]
    keepalive_timeout: Option<Duration>,
    // v3 commands use only the given endpoints anyway.
    #[arg(id = "no_sync", long = "no-sync", global = true, hide = true)]
    _no_sync: bool,
    /// Print calls and failed attempts on stderr
    #[arg(long, global = true)]
    debug: bool,
}

pub(super) struct Context {
    pub(super) options: Options,
    pub(super) printer: Printer,
    /// The endpoints as the user wrote them. Empty with DNS discovery.
    pub(super) names: Vec<String>,
    /// The largest value to read from standard input.
    pub(super) request_bytes_max: u64,
}

impl Globals {
    pub(super) fn with_environment(self) -> Result<Self> {
        let switch = |flag: bool, name| -> Result<bool> {
            Ok(flag || parsed(None, name, values::boolean)? == Some(true))
        };
        let text = |flag: Option<String>, names: &[&str]| {
            let flag = flag.filter(|value| !value.is_empty());
            flag.or_else(|| names.iter().find_map(|name| variable(name)))
        };
        let path = |flag: Option<PathBuf>, names| {
            let flag = flag.filter(|path| !path.as_os_str().is_empty());
            flag.or_else(|| text(None, names).map(PathBuf::from))
        };
        let endpoints = Some(self.endpoints.join(","));
        Ok(Self {
            endpoints: Vec::from_iter(text(endpoints, &["ENDPOINTS", "ENDPOINT", "PEERS"])),
            discovery_srv: text(self.discovery_srv, &["DISCOVERY_SRV"]),
            discovery_srv_name: text(self.discovery_srv_name, &["DISCOVERY_SRV_NAME"]),
            insecure_discovery: parsed(
                self.insecure_discovery,
                "INSECURE_DISCOVERY",
                values::boolean,
            )?,
            write_out: text(self.write_out, &["WRITE_OUT"]),
            hex: switch(self.hex, "HEX")?,
            ca_file: path(self.ca_file, &["CACERT", "CA_FILE"]),
            cert_file: path(self.cert_file, &["CERT", "CERT_FILE"]),
            key_file: path(self.key_file, &["KEY", "KEY_FILE"]),
            insecure_transport: parsed(
                self.insecure_transport,
                "INSECURE_TRANSPORT",
                values::boolean,
            )?,
            insecure_skip_tls_verify: switch(
                self.insecure_skip_tls_verify,
                "INSECURE_SKIP_TLS_VERIFY",
            )?,
            username: text(self.username, &["USER", "USERNAME"]),
            password: text(self.password, &["PASSWORD"]),
            auth_jwt_token: text(self.auth_jwt_token, &["AUTH_JWT_TOKEN"]),
            timeout: parsed(self.timeout, "DIAL_TIMEOUT", parse_timeout)?,
            total_timeout: parsed(self.total_timeout, "COMMAND_TIMEOUT", parse_timeout)?,
            keepalive_time: parsed(self.keepalive_time, "KEEPALIVE_TIME", parse_timeout)?,
            keepalive_timeout: parsed(self.keepalive_timeout, "KEEPALIVE_TIMEOUT", parse_timeout)?,
            debug: switch(self.debug, "DEBUG")?,
            ..self
        })
    }

    pub(super) fn into_context(self) -> Result<Context> {
        if self.auth_jwt_token.is_some() && self.username.is_some() {
            return Err(Error::bad_arguments(
                "--auth-jwt-token and --user cannot be set at the same time, choose one",
            ));
        }
        let list = self
            .endpoints
            .first()
            .map_or(DEFAULT_ENDPOINT, |it| it.as_str());
        let names = list.split(',').map(str::trim).filter(|it| !it.is_empty());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        let uses_tls = self.ca_file.is_some()
            || self.cert_file.is_some()
            || self.insecure_skip_tls_verify
            || self.insecure_transport == Some(false);
        let url = |name: &String| match socket_endpoint(name) {
            // As in etcdctl, TLS flags apply to `unix` too.
            Some((_, path)) if uses_tls => format!("unixs://{path}"),
            Some(_) => name.clone(),
            None => Endpoint::split(name).to_url(if uses_tls { "https" } else { "http" }),
        };
        let mut options = Options {
            endpoints: Some(names.iter().map(url).collect::<Vec<_>>().join(",")),
            discovery_srv: self.discovery_srv,
            discovery_srv_name: self.discovery_srv_name,
            insecure_discovery: self.insecure_discovery.unwrap_or(true),
            no_sync: true,
            ca_file: self.ca_file,
            cert_file: self.cert_file,
            key_file: self.key_file,
            username: self.username,
            password: self.password,
            token: self.auth_jwt_token,
            timeout: self.timeout.unwrap_or(Options::TIMEOUT),
            total_timeout: self.total_timeout.unwrap_or(Options::TOTAL_TIMEOUT),
            debug: self.debug,
            echoes_prompts: true,
            allows_colon_in_user: true,
            ..Options::default()
        };
        options.grpc.skips_verification = self.insecure_skip_tls_verify;
        options.grpc.ping_interval = self
            .keepalive_time
            .unwrap_or_default()
            .max(PING_INTERVAL_MIN);
        options.grpc.ping_timeout = self.keepalive_timeout.unwrap_or(Duration::from_secs(6));
        if options.discovery_srv.is_some() {
            names.clear();
        }
        let format = match self.json {
            true => Format::Json,
            false => Format::parse(self.write_out.as_deref().unwrap_or("simple"))?,
        };
        // Under its name, etcdctl's flag prints what etcdctl does, which for some commands is text.
        if self.json || format == Format::Json && program_name() == "quoratectl" {
            (options.output, options.json) = (options::Format::Json, true);
        }
        let printer = Printer {
            format,
            is_only_json: options.json,
            hex: self.hex,
            version: OutputVersion::current()?,
        };
        Ok(Context {
            options,
            printer,
            names,
            request_bytes_max: self.max_request.unwrap_or(0).max(REQUEST_BYTES_MAX),
        })
    }
}

fn parsed<T>(
    flag: Option<T>,
    name: &str,
    parse: fn(&str) -> std::result::Result<T, String>,
) -> Result<Option<T>> {
    match (flag, variable(name)) {
        (None, Some(text)) => parse(&text)
            .map(Some)
            .map_err(|error| Error::new(format!("invalid ETCDCTL_{name} {text:?}: {error}"))),
        (flag, _) => Ok(flag),
    }
}

impl Context {
    /// Prints a result for which etcdctl has only text.
    pub(super) fn report(&self, text: &str, json: &impl Serialize) {
        if self.options.is_json() {
            output::json(json);
        } else {
            outln!("{text}");
        }
    }

    pub(super) async fn client(&self) -> Result<Client> {
        self.options.v3_checked().await
    }

    pub(super) async fn connect(&self) -> Result<Client> {
        self.options.v3_logged_in().await
    }

    pub(super) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response> {
        Ok(self.connect().await?.call(request).await?)
    }
}
