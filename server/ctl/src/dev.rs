//! `dev`: runs a cluster of `quorate` processes on loopback.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io};

use clap::{Args, value_parser};
use rustix::process::Signal;
use serde::Serialize;
use serde_json::json;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::client::{Client, Request, Response};
use crate::error::{Error, Result};
use crate::job::Job;
use crate::options::Options;
use crate::output::{self, errln, outln};
use crate::signals::Signals;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub(crate) struct Dev {
    /// Number of members
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=9))]
    members: u16,
    /// First port; each member takes two, for clients and peers. 0 picks free ports
    #[arg(long, default_value_t = 2379, value_parser = value_parser!(u16).range(..=65_500))]
    port: u16,
    /// Keep data and logs here [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Further flags for every member
    #[arg(last = true)]
    server_flags: Vec<OsString>,
}

#[derive(Clone, Serialize)]
struct LocalMember {
    name: String,
    #[serde(rename = "clientURL")]
    client_url: String,
    #[serde(rename = "peerURL")]
    peer_url: String,
    log: String,
    pid: u32,
}

impl Dev {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        if self.port == 0 && self.data_dir.is_some() {
            return Err(Error::new(
                "--data-dir needs a fixed --port, because members store their peer URLs",
            ));
        }
        let mut signals = Signals::new()?;
        let temporary;
        let directory = if let Some(directory) = &self.data_dir {
            fs::create_dir_all(directory).map_err(|error| {
                Error::new(format!("cannot create {}: {error}", directory.display()))
            })?;
            directory
        } else {
            temporary = tempfile::TempDir::with_prefix("quorate-dev-")?;
            temporary.path()
        };
        let mut members = self.plan(directory)?;
        let (stop, stopped) = watch::channel(());
        let mut exits = self.start(&mut members, directory, &stopped)?;
        let result = tokio::select! {
            result = supervise(&members, &mut exits, options) => result,
            _ = signals.recv() => Ok(()),
        };
        drop(stop);
        // Dropping the tasks kills any member that is still running.
        let _ = timeout(STOP_TIMEOUT, exits.join_all()).await;
        result
    }

    fn plan(&self, directory: &Path) -> Result<Vec<LocalMember>> {
        let mut reserved = Vec::new();
        let mut url = |offset: u16| {
            let wanted = if self.port == 0 {
                0
            } else {
                self.port + offset
            };
            let url = TcpListener::bind((Ipv4Addr::LOCALHOST, wanted)).and_then(|tcp| {
                let address = tcp.local_addr()?;
                reserved.push((tcp, UdpSocket::bind(address)?));
                Ok(format!("http://{address}"))
            });
            url.map_err(|error| {
                Error::new(format!(
                    "cannot use port {wanted}: {error}; choose another --port"
                ))
            })
        };
        let member = |number: u16| {
            let name = format!("dev{}", number + 1);
            Ok(LocalMember {
                client_url: url(2 * number)?,
                peer_url: url(2 * number + 1)?,
                log: format!("{}/{name}.log", directory.display()),
                pid: 0,
                name,
            })
        };
        (0..self.members).map(member).collect()
    }

    fn start(
        &self,
        members: &mut [LocalMember],
        directory: &Path,
        stopped: &watch::Receiver<()>,
    ) -> Result<JoinSet<String>> {
        let sibling = env::current_exe()?.with_file_name("quorate");
        let program = if sibling.exists() {
            sibling
        } else {
            "quorate".into()
        };
        let peers = members
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url));
        let initial_cluster = peers.collect::<Vec<_>>().join(",");
        let mut exits = JoinSet::new();
        for member in members {
            let log = File::options()
                .create(true)
                .append(true)
                .open(&member.log)?;
            let mut command = Command::new(&program);
            command
                // ETCD_* and QUORATE_* variables are meant for some other server.
                .env_clear()
                .envs(env::var_os("PATH").map(|path| ("PATH", path)))
                .args(["--name", &member.name])
                .args(["--listen-client-urls", &member.client_url])
                .args(["--advertise-client-urls", &member.client_url])
                .args(["--listen-peer-urls", &member.peer_url])
                .args(["--initial-advertise-peer-urls", &member.peer_url])
                .args(["--initial-cluster", &initial_cluster])
                .arg("--data-dir")
                .arg(directory.join(&member.name))
                .args(&self.server_flags)
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log);
            let mut job = Job::spawn(&mut command, false)?;
            member.pid = job.child.id().unwrap_or_default();
            let (member, mut stopped) = (member.clone(), stopped.clone());
            exits.spawn(async move {
                tokio::select! {
                    _ = job.child.wait() => {}
                    _ = stopped.changed() => job.signal(Signal::TERM),
                }
                describe_exit(&member, job.child.wait().await)
            });
        }
        Ok(exits)
    }
}

fn describe_exit(member: &LocalMember, status: io::Result<ExitStatus>) -> String {
    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
    let log = fs::read_to_string(&member.log).unwrap_or_default();
    let last_line = log.lines().next_back().unwrap_or_default();
    format!(
        "{} exited ({status}); its log ends with: {last_line}",
        member.name
    )
}

async fn supervise(
    members: &[LocalMember],
    exits: &mut JoinSet<String>,
    options: &Options,
) -> Result<()> {
    let urls: Vec<_> = members.iter().map(|member| &*member.client_url).collect();
    let endpoints = urls.join(",");
    let client = Client::new(&options.for_cluster(&endpoints)).await?;
    tokio::select! {
        Some(Ok(exit)) = exits.join_next() => return Err(Error::new(exit)),
        healthy = timeout(START_TIMEOUT, wait_until_healthy(&client)) => healthy.map_err(|_| {
            Error::new("the cluster did not become healthy; use --data-dir to keep its logs")
        })?,
    }
    if options.is_json() {
        output::json(&json!({ "endpoints": endpoints, "members": members }));
    } else {
        let rows = members.iter().cloned();
        let rows = rows.map(|member| {
            vec![
                member.name,
                member.pid.to_string(),
                member.client_url,
                member.log,
            ]
        });
        output::table(
            &["NAME", "PID", "CLIENT URL", "LOG"],
            &rows.collect::<Vec<_>>(),
        );
        outln!("\nThe cluster is ready; Ctrl-C stops it. In another shell:");
        // Scripts take the endpoints from the last line.
        outln!("export ETCDCTL_ENDPOINTS={endpoints}");
    }
    while let Some(Ok(exit)) = exits.join_next().await {
        errln!("{exit}");
    }
    Err(Error::new("all members have exited"))
}

async fn wait_until_healthy(client: &Client) {
    let progress = output::count_progress("starting members", Some(client.seeds().len() as u64));
    for url in client.seeds() {
        let probe = || client.send_to(url, Request::health());
        while probe().await.and_then(Response::success).is_err() {
            sleep(POLL_INTERVAL).await;
        }
        progress.inc(1);
    }
}
