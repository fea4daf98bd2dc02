//! `move check`: lists what would keep an etcd cluster from moving. It only reads etcd.

mod data;
pub(super) mod probes;
mod settings;
mod usage;

use std::path::PathBuf;

use clap::Args;
use futures_util::future::join_all;
use quorate_client::v3::ErrorKind;
use quorate_proto as pb;
use quorate_util::text::counted;

use super::findings::Findings;
use super::stores::{advise, alarms};
use crate::error::Result;
use crate::follower::cluster::Cluster;
use crate::follower::credentials::{SourceCredentials, with_endpoints};
use crate::moving::activity::Activity;
use crate::options::Options;
use crate::output::errln;

#[derive(Args)]
pub(crate) struct Check {
    /// Client URLs of etcd, and any --listen-client-http-urls. Other members are found at the URLs
    /// that they advertise
    #[arg(long, value_name = "URLS")]
    from: String,
    /// etcd's configuration file, or its file of ETCD_* variables
    #[arg(long, value_name = "FILE")]
    config_file: Option<PathBuf>,
    #[command(flatten)]
    credentials: SourceCredentials,
}

/// The URLs of the members. The lists differ if etcd has `--listen-client-http-urls`.
struct Ports {
    grpc: Vec<String>,
    http: Vec<String>,
}

impl Check {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let etcd = self.credentials.or_global(&self.from, options);
        let etcd = Cluster::new("etcd", &etcd, advise).await?;
        errln!("Reading etcd's settings, metrics and a snapshot. This changes nothing in etcd");
        let (activity, mut found) = (Activity::new(&etcd.options).await?, Findings::default());
        let (http_only, given) = split_urls(&etcd, &activity).await;
        if given.is_empty() {
            let fix = "pass etcd's --listen-client-urls too";
            found.unknown("members", "the URLs of --from serve only HTTP", fix);
            return found.conclude(options);
        }
        let etcd = with_endpoints(&etcd.options, &given.join(","));
        let etcd = Cluster::new("etcd", &etcd, advise).await?;
        let grpc = match check_members(&etcd, &mut found).await {
            Ok(urls) => urls,
            Err(error) => {
                found.unknown("members", error, "correct --from or the credentials");
                return found.conclude(options);
            }
        };
        let ports = check_ports(&activity, grpc, http_only, &mut found).await;
        if !ports.http.is_empty() {
            let http = Activity::new(&with_endpoints(&etcd.options, &ports.http.join(","))).await?;
            usage::check(&http, &ports.http, &mut found).await;
        }
        // The probes come after the samples, where they would look like calls of clients.
        let file = self.config_file.as_deref();
        let limits = settings::check(&etcd.client, &activity, &ports, file, &mut found).await;
        if let Err(error) = data::check(&etcd, limits, &mut found).await {
            let fix = "pass root's credentials, and make room for a snapshot in TMPDIR";
            found.unknown("data", error, fix);
        }
        found.conclude(options)
    }
}

/// Returns the URLs of `--from` that serve only HTTP, and the others.
async fn split_urls(etcd: &Cluster, http: &Activity) -> (Vec<String>, Vec<String>) {
    let classify = async |url: &String| {
        let member = etcd
            .client
            .at(url)
            .with_total_timeout(etcd.options.total_timeout);
        let status = member.call(pb::StatusRequest {}).await;
        // A login takes a leader, and may time out without one.
        let is_of_login = |kind: ErrorKind| kind.is_denial() || kind == ErrorKind::TimedOut;
        status.is_err_and(|it| !is_of_login(it.kind)) && serves_http(http, url).await
    };
    let urls = etcd.client.urls();
    let mut are_http_only = join_all(urls.iter().map(classify)).await.into_iter();
    (urls.iter().cloned()).partition(|_| are_http_only.next() == Some(true))
}

async fn serves_http(http: &Activity, url: &str) -> bool {
    let version = http.get(url, "/version").await;
    version.is_ok_and(|it| it.status.is_success())
}

async fn check_ports(
    activity: &Activity,
    grpc: Vec<String>,
    mut http: Vec<String>,
    found: &mut Findings,
) -> Ports {
    let mut is_split = false;
    for url in &grpc {
        match serves_http(activity, url).await {
            true => http.push(url.clone()),
            false => is_split = true,
        }
    }
    if http.len() < grpc.len() {
        let message = "etcd serves its flags and metrics on other ports than gRPC";
        let fix = "add the --listen-client-http-urls of each member to --from";
        found.unknown("ports", message, fix);
    } else if is_split {
        let fix = "give `move run --from` only the gRPC URLs. For relays, drop that flag when etcd \
                   moves to its private port, and let the relay listen on both old ports";
        found.warn("ports", "etcd has --listen-client-http-urls", fix);
    }
    Ports { grpc, http }
}

/// Returns a URL for each member.
async fn check_members(etcd: &Cluster, found: &mut Findings) -> Result<Vec<String>> {
    let mut missing = etcd.call(pb::MemberListRequest::default()).await?.members;
    missing.retain(|member| !member.name.is_empty());
    let advertised = missing.iter().flat_map(|it| it.client_ur_ls.clone());
    // Credentials that were meant for TLS must not travel without it.
    let advertised =
        advertised.filter(|it| it.starts_with("https") || !etcd.options.has_tls_endpoint());
    let candidates = Vec::from_iter(etcd.client.urls().iter().cloned().chain(advertised));
    let (mut urls, mut versions) = (Vec::new(), Vec::new());
    for url in candidates {
        let client = etcd
            .client
            .at(&url)
            .with_total_timeout(etcd.options.total_timeout);
        if !missing.is_empty()
            && let Ok(status) = client.call(pb::StatusRequest {}).await
            && let id = status.header.unwrap_or_default().member_id
            && let Some(position) = missing.iter().position(|it| it.id == id)
        {
            missing.remove(position);
            urls.push(url);
            versions.push(status.version);
        }
    }
    for member in missing {
        let fix = "start it, add its URL to --from, or pass root's credentials";
        found.unknown(
            "members",
            format!("cannot read the status of {}", member.name),
            fix,
        );
    }
    versions.sort();
    versions.dedup();
    let message = format!(
        "{} of etcd {}",
        counted(urls.len(), "member"),
        versions.join(", ")
    );
    let is_old = |it: &String| {
        ["3.0.", "3.1.", "3.2.", "3.3."]
            .iter()
            .any(|old| it.starts_with(old))
    };
    match versions.iter().any(is_old) {
        true => found.fail("members", message, "upgrade etcd to 3.4 or later"),
        false if urls.is_empty() => {}
        false => found.ok("members", message),
    }
    check_alarms(etcd, found).await?;
    Ok(urls)
}

pub(super) async fn check_alarms(etcd: &Cluster, found: &mut Findings) -> Result<()> {
    for alarm in alarms(etcd).await? {
        let message = format!("etcd has the alarm {}", alarm.alarm().as_str_name());
        let fix = "remove its cause, and run `etcdctl alarm disarm`";
        found.fail("alarms", message, fix);
    }
    Ok(())
}
