//! `limit`: sets, lists and removes the quotas and rates of prefixes and users.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{ArgGroup, Args, Subcommand};
use futures_util::future::join_all;
use http::{Method, StatusCode};
use quorate_config::ambiguous::pattern;
use quorate_health::usage::RuleUse;
use quorate_util::text::byte_size;
use serde::{Deserialize, Serialize};
use serde_json::{Map, json};

use crate::client::{Client, Request, Response};
use crate::error::Result;
use crate::options::Options;
use crate::output::{self, errln, outln, printable};

const ROUTE: &str = "/admin/limits";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create or change a rule. Limits that are not named stay, and `none` lifts one
    Set(Set),
    /// Show the rules and their use
    List,
    /// Remove a rule
    Remove(Subject),
}

#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Subject {
    /// The rule is for the keys that start with this
    prefix: Option<OsString>,
    /// The rule is for this user or certificate name
    #[arg(long, value_name = "NAME")]
    for_user: Option<String>,
}

#[derive(Args)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
pub(crate) struct Set {
    #[command(flatten)]
    subject: Subject,
    /// The quota for the size of the prefix, such as 512MiB
    #[arg(long, value_name = "SIZE", group = "limits", value_parser = parse_size)]
    bytes: Option<Amount>,
    /// The quota for the number of its keys
    #[arg(long, value_name = "N", group = "limits", value_parser = parse_count)]
    keys: Option<Amount>,
    /// The rate of calls, at each member
    #[arg(long, value_name = "N", group = "limits", value_parser = parse_count)]
    calls_per_second: Option<Amount>,
    /// The rate of request and response bytes, at each member
    #[arg(long, value_name = "SIZE", group = "limits", value_parser = parse_size)]
    bytes_per_second: Option<Amount>,
}

/// `None` is unlimited.
#[derive(Clone, Copy)]
struct Amount(Option<u64>);

#[derive(Deserialize, Serialize)]
struct Rules {
    limits: Vec<RuleUse>,
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        // Nothing else would show that the rule limits no key.
        if let Self::Set(set) = &self
            && let Some(prefix) = &set.subject.prefix
            && let Some(mistake) = pattern(&prefix.to_string_lossy())
        {
            output::warn_escaped([mistake]);
        }
        let client = Client::connect(options).await?;
        let rules = match &self {
            Self::Set(set) => parse(&client.send(set.request()).await?)?,
            Self::List => list(&client).await?,
            Self::Remove(subject) => parse(&client.send(subject.request(Method::DELETE)).await?)?,
        };
        if options.is_json() {
            output::json(&rules);
        } else if matches!(self, Self::Remove(_)) {
            outln!("Removed the rule.");
        } else if rules.limits.is_empty() {
            outln!("No rules.");
        } else {
            print(&rules.limits);
        }
        Ok(())
    }
}

impl Subject {
    fn request(&self, method: Method) -> Request {
        match &self.prefix {
            Some(prefix) => prefix_request(method, prefix.as_bytes()),
            None => user_request(method, self.for_user.as_deref().unwrap_or_default()),
        }
    }
}

pub(crate) fn prefix_request(method: Method, prefix: &[u8]) -> Request {
    Request::new(method, ROUTE).query("prefix", STANDARD.encode(prefix))
}

pub(crate) fn user_request(method: Method, name: &str) -> Request {
    Request::new(method, ROUTE).query("user", name)
}

impl Set {
    fn request(&self) -> Request {
        let fields = [
            ("bytes", self.bytes),
            ("keys", self.keys),
            ("callsPerSecond", self.calls_per_second),
            ("bytesPerSecond", self.bytes_per_second),
        ];
        let field = |(name, amount): (&str, Option<Amount>)| Some((name.into(), json!(amount?.0)));
        let fields: Map<_, _> = fields.into_iter().filter_map(field).collect();
        self.subject.request(Method::PUT).json(&fields.into())
    }
}

/// A 404 with a JSON body is a missing rule; any other means that the server lacks the route.
fn parse(response: &Response) -> Result<Rules> {
    if response.status == StatusCode::NOT_FOUND && response.body.starts_with(b"{") {
        return Err(response.error());
    }
    response.admin_json()
}

/// The rules, with their use at any one member.
pub(crate) async fn read(client: &Client) -> Result<Vec<RuleUse>> {
    Ok(parse(&client.send(Request::get(ROUTE)).await?)?.limits)
}

/// Lists the rules with their use summed over all members, because each member counts only its own
/// clients. Warns of a member that does not list them, since it may not enforce them either.
async fn list(client: &Client) -> Result<Rules> {
    let limits = read(client).await?;
    let mut rules = Rules { limits };
    let members = client.members().await?;
    if members.len() == 1 {
        return Ok(rules);
    }
    let responses = members
        .iter()
        .map(|member| async { parse(&client.send_to_member(member, Request::get(ROUTE)).await?) });
    let mut merged = Vec::new();
    for (member, response) in members.iter().zip(join_all(responses).await) {
        match response {
            Ok(own) => merge(&mut merged, own.limits),
            Err(error) => {
                let warning = format!(
                    "{} is not counted, and may enforce no rule: {error}",
                    member.label()
                );
                errln!("Warning: {}", printable(&warning));
            }
        }
    }
    if !merged.is_empty() {
        rules.limits = merged;
    }
    Ok(rules)
}

pub(crate) fn merge(all: &mut Vec<RuleUse>, own: Vec<RuleUse>) {
    for rule in own {
        match all.iter_mut().find(|it| it.name() == rule.name()) {
            Some(same) => same.merge(&rule),
            None => all.push(rule),
        }
    }
}

/// Prints each limit as `USE / LIMIT`, and leaves out the columns that no rule has.
pub(crate) fn print(rules: &[RuleUse]) {
    type Column = (&'static str, fn(&RuleUse) -> Option<String>);
    fn or_unknown(used: Option<String>) -> String {
        used.unwrap_or_else(|| "?".to_owned())
    }
    let columns: [Column; 8] = [
        ("ID", |it| Some(it.id.to_string())),
        ("SIZE", |it| {
            let used = or_unknown(it.used_bytes.map(byte_size));
            Some(format!("{used} / {}", byte_size(it.bytes?)))
        }),
        ("KEYS", |it| {
            let used = or_unknown(it.used_keys.map(|keys| keys.to_string()));
            Some(format!("{used} / {}", it.keys?))
        }),
        ("CALLS/S", |it| {
            let limit = it.calls_per_second?;
            Some(format!("{:.0} / {limit}", it.used_calls_per_second))
        }),
        ("BYTES/S", |it| {
            #[expect(clippy::cast_possible_truncation, reason = "whole bytes are enough")]
            let used = byte_size(it.used_bytes_per_second as u64);
            Some(format!("{used} / {}", byte_size(it.bytes_per_second?)))
        }),
        ("WAITING", |it| {
            (it.waiting > 0).then(|| it.waiting.to_string())
        }),
        ("REFUSED", |it| {
            (it.refused > 0).then(|| it.refused.to_string())
        }),
        ("RULE", |it| Some(it.name())),
    ];
    let is_used = |(_, cell): &&Column| rules.iter().any(|rule| cell(rule).is_some());
    let columns = Vec::from_iter(columns.iter().filter(is_used));
    let cells = |rule: &RuleUse| {
        let cells = columns.iter().map(|(_, cell)| cell(rule));
        cells.map(|it| it.unwrap_or_else(|| "-".into())).collect()
    };
    let headings = Vec::from_iter(columns.iter().map(|column| column.0));
    output::table(&headings, &Vec::from_iter(rules.iter().map(cells)));
}

fn parse_size(text: &str) -> std::result::Result<Amount, String> {
    let size = (text != "none").then(|| quorate_util::values::bytes(text));
    size.transpose().map(Amount)
}

fn parse_count(text: &str) -> std::result::Result<Amount, &'static str> {
    let count = (text != "none").then(|| text.parse()).transpose();
    count
        .map(Amount)
        .or(Err("expected a whole number, or none"))
}
