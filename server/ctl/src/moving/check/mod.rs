//! `move check`: lists what would keep an etcd cluster from moving. It only reads etcd.

mod data;
mod settings;
mod usage;

use std::path::PathBuf;

use clap::Args;
use quorate_proto as pb;
use quorate_util::text::counted;

use super::findings::Findings;
use super::stores::{advise, alarms};
use crate::error::Result;
use crate::follower::activity::Activity;
use crate::follower::cluster::Cluster;
use crate::follower::credentials::SourceCredentials;
use crate::options::Options;
use crate::output::errln;

#[derive(Args)]
pub(crate) struct Check {
    /// Client URLs of etcd. Other members are found at the URLs that they advertise
    #[arg(long, value_name = "URLS")]
    from: String,
    /// etcd's configuration file, if it has one
    #[arg(long, value_name = "FILE")]
    config_file: Option<PathBuf>,
    #[command(flatten)]
    credentials: SourceCredentials,
}

impl Check {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let etcd = self.credentials.or_global(&self.from, options);
        let etcd = Cluster::new("etcd", &etcd, advise).await?;
        errln!("Reading etcd's settings, metrics and a snapshot. This changes nothing in etcd");
        let (activity, mut found) = (Activity::new(&etcd).await?, Findings::default());
        let urls = match check_members(&etcd, &mut found).await {
            Ok(urls) => urls,
            Err(error) => {
                found.unknown("members", error, "correct --from or the credentials");
                etcd.client.urls().to_vec()
            }
        };
        let file = self.config_file.as_deref();
        let limits = settings::check(&activity, &urls, file, &mut found).await;
        usage::check(&activity, &urls, &mut found).await;
        if let Err(error) = data::check(&etcd, limits, &mut found).await {
            let fix = "pass root's credentials, and make room for a snapshot in TMPDIR";
            found.unknown("data", error, fix);
        }
        found.conclude(options)
    }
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
    for alarm in alarms(etcd).await? {
        let message = format!("etcd has the alarm {}", alarm.alarm().as_str_name());
        found.fail(
            "alarms",
            message,
            "remove its cause, and run `etcdctl alarm disarm`",
        );
    }
    Ok(urls)
}
