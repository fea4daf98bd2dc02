//! Starts three members, and measures elections, memory, CPU time and the latency of a well-behaved
//! client while one case runs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, fs, io, thread};

use futures_util::future::try_join_all;
use quorate::client::GrpcClient;
use quorate::proto as pb;
use quorate_benches::cluster::{Cluster, Site};
use quorate_benches::server::{free_address, memory};
use tempfile::TempDir;
use tokio::time::sleep;
use tonic::Status;

use crate::Result;
use crate::certificates::Certificates;
use crate::clients::{add_role, put};
use crate::port::Port;

const PASSWORD: &str = "secret";
const PUT_INTERVAL: Duration = Duration::from_millis(10);

/// How long the well-behaved client continues after a case, to see its aftermath.
const AFTERMATH: Duration = Duration::from_secs(2);

/// The users besides root, and the first letters of the keys that they may use.
const USERS: [(&str, &[u8]); 2] = [("greedy", b"ac"), ("polite", b"p")];

/// The members' settings for one case.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) budget_mib: u64,
    pub(crate) has_mutual_tls: bool,
    pub(crate) has_audit_log: bool,
    pub(crate) flags: &'static [&'static str],
}

impl Setup {
    pub(crate) const DEFAULT: Self = Self {
        budget_mib: 256,
        has_mutual_tls: false,
        has_audit_log: false,
        flags: &[],
    };
}

pub(crate) struct Rig {
    cluster: Cluster,
    leader: usize,
    /// The client port of each member.
    pub(crate) ports: Vec<Port>,
    /// The leader's metrics port.
    pub(crate) metrics_port: Port,
    pub(crate) certificates: Option<Certificates>,
    budget_mib: u64,
    has_auth: bool,
    /// Holds the certificates and the audit logs.
    files: TempDir,
}

pub(crate) struct Measured {
    pub(crate) elections: f64,
    pub(crate) slowest_put: Duration,
    /// The largest growth of a member's resident memory.
    pub(crate) added_mib: u64,
    budget_mib: u64,
    /// The CPU time of all members together.
    pub(crate) cpu: Duration,
    pub(crate) outcome: String,
}

/// Stops the well-behaved client when it is dropped, also if the case fails.
struct Running(Arc<AtomicBool>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

impl Rig {
    pub(crate) fn start(program: &Path, setup: Setup) -> Result<Self> {
        let files = tempfile::tempdir()?;
        let certificates = setup
            .has_mutual_tls
            .then(|| Certificates::new(files.path()));
        let certificates = certificates.transpose()?;
        let (mut flags, mut tls_addresses, mut metrics_ports) = (vec![], vec![], vec![]);
        for member in 0..3 {
            let (tls, metrics) = (free_address()?, free_address()?);
            let mut own = vec![
                format!("--client-memory-bytes={}MiB", setup.budget_mib),
                format!("--listen-metrics-urls=http://{metrics}"),
            ];
            own.extend(setup.flags.iter().map(|&flag| flag.to_owned()));
            if let Some(certificates) = &certificates {
                own.push(format!("--listen-client-urls=https://{tls}"));
                own.extend(certificates.server_flags());
            }
            if setup.has_audit_log {
                let file = audit_log(files.path(), member);
                own.push(format!("--audit-log-file={}", file.display()));
            }
            flags.push(own);
            tls_addresses.push(tls);
            metrics_ports.push(Port::plain(metrics));
        }
        let cluster = Cluster::with_member_flags(&Site::LOOPBACK, program, "greedy", flags)?;
        let ports = match &certificates {
            Some(certificates) => {
                let port = |address| Port::tls(address, certificates.client());
                tls_addresses.into_iter().map(port).collect::<Result<_>>()?
            }
            None => cluster.addresses().into_iter().map(Port::plain).collect(),
        };
        let address = cluster.leader()?.address;
        let leader = cluster.members.iter().position(|it| it.address == address);
        let leader = leader.ok_or("no leader")?;
        Ok(Self {
            cluster,
            leader,
            ports,
            metrics_port: metrics_ports.swap_remove(leader),
            certificates,
            budget_mib: setup.budget_mib,
            has_auth: false,
            files,
        })
    }

    /// The leader's client port.
    pub(crate) fn port(&self) -> &Port {
        &self.ports[self.leader]
    }

    /// A new connection to the leader, without a login.
    pub(crate) fn connect(&self) -> GrpcClient {
        self.port().grpc()
    }

    pub(crate) fn leader_metric(&self, name: &str) -> io::Result<f64> {
        self.cluster.members[self.leader].metric(name)
    }

    /// The size of the leader's audit log.
    pub(crate) fn audit_log_bytes(&self) -> io::Result<u64> {
        Ok(fs::metadata(audit_log(self.files.path(), self.leader))?.len())
    }

    /// A new connection to the follower that [`Rig::restart_follower`] restarts.
    pub(crate) async fn login_at_follower(&self, user: &str) -> Result<GrpcClient> {
        let mut client = self.ports[(self.leader + 1) % 3].grpc();
        client.authenticate(user, PASSWORD).await?;
        Ok(client)
    }

    /// A new connection to the leader.
    pub(crate) async fn login(&self, user: &str) -> Result<GrpcClient> {
        let mut client = self.connect();
        client.authenticate(user, PASSWORD).await?;
        Ok(client)
    }

    /// Creates root and [`USERS`], and turns authentication on.
    pub(crate) async fn enable_auth(&mut self) -> Result<()> {
        let client = self.connect();
        for (name, letters) in USERS.into_iter().chain([("root", &[][..])]) {
            add_role(&client, name).await?;
            for &letter in letters {
                let perm = Some(pb::Permission {
                    perm_type: pb::permission::Type::Readwrite.into(),
                    key: vec![letter].into(),
                    range_end: vec![letter + 1].into(),
                });
                let name = name.to_owned();
                let grant = pb::AuthRoleGrantPermissionRequest { name, perm };
                let () = client
                    .unary("/etcdserverpb.Auth/RoleGrantPermission", grant)
                    .await?;
            }
            let user = pb::AuthUserAddRequest {
                name: name.to_owned(),
                password: PASSWORD.to_owned(),
                ..Default::default()
            };
            let () = client.unary("/etcdserverpb.Auth/UserAdd", user).await?;
            let (user, role) = (name.to_owned(), name.to_owned());
            let grant = pb::AuthUserGrantRoleRequest { user, role };
            let () = client
                .unary("/etcdserverpb.Auth/UserGrantRole", grant)
                .await?;
        }
        let () = client.unary("/etcdserverpb.Auth/AuthEnable", ()).await?;
        self.has_auth = true;
        Ok(())
    }

    /// The last log entry that the leader has applied.
    pub(crate) async fn applied(&self) -> Result<u64> {
        let client = self.connect();
        let status = client.unary("/etcdserverpb.Maintenance/Status", ());
        let status: pb::StatusResponse = status.await?;
        Ok(status.raft_applied_index)
    }

    /// Kills and restarts a follower, and returns the time until it is healthy.
    pub(crate) fn restart_follower(&mut self) -> Result<Duration> {
        Ok(self.cluster.members[(self.leader + 1) % 3].restart()?)
    }

    /// Runs `case` beside the well-behaved client. The case returns a description of its outcome,
    /// and the streams that must stay open during the aftermath.
    pub(crate) async fn measure<T>(
        &self,
        case: impl Future<Output = Result<(String, T)>>,
    ) -> Result<Measured> {
        let (ports, has_auth) = (self.ports.clone(), self.has_auth);
        let processes: Vec<_> = self.cluster.members.iter().map(|it| it.process()).collect();
        let running = Running(Arc::new(AtomicBool::new(true)));
        let is_running = Arc::clone(&running.0);
        // On its own thread, so that the greedy client's work does not count as its latency.
        let polite = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let puts = ports
                .iter()
                .map(|it| put_regularly(it, has_auth, &is_running));
            runtime
                .block_on(try_join_all(puts))
                .map_err(io::Error::other)
        });
        // Lets the logins and the checkpoints of the setup finish.
        sleep(AFTERMATH).await;
        let (is_running, sampled) = (Arc::clone(&running.0), processes.clone());
        let sampler = thread::spawn(move || sample_memory(&sampled, &is_running));
        let (term, cpu_before) = (self.term()?, thread_times(&processes)?);

        let (outcome, _streams) = case.await?;
        let spent = |(thread, nanos): (String, u64)| {
            Duration::from_nanos(nanos.saturating_sub(*cpu_before.get(&thread).unwrap_or(&0)))
        };
        let cpu = thread_times(&processes)?.into_iter().map(spent).sum();
        if has_auth {
            let root = self.login("root").await;
            let root = root.map_err(|error| format!("root cannot log in: {error}"))?;
            root.put(put("r", 1)).await?;
        }
        sleep(AFTERMATH).await;
        drop(running);
        let slowest = polite
            .join()
            .map_err(|_| "the well-behaved client panicked")??;
        Ok(Measured {
            elections: self.term()? - term,
            slowest_put: slowest.into_iter().max().unwrap_or_default(),
            added_mib: sampler.join().map_err(|_| "the sampler panicked")?? >> 20,
            budget_mib: self.budget_mib,
            cpu,
            outcome,
        })
    }

    fn term(&self) -> io::Result<f64> {
        let mut terms = self
            .cluster
            .members
            .iter()
            .map(|it| it.metric("quorate_term"));
        terms.try_fold(0.0, |highest, term| Ok(term?.max(highest)))
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            elections,
            slowest_put,
            added_mib,
            budget_mib,
            cpu,
            outcome,
        } = self;
        write!(f, "{elections} | {slowest_put:.0?} | ")?;
        write!(f, "{added_mib} of {budget_mib} MiB | {cpu:.1?} | {outcome}")
    }
}

fn audit_log(directory: &Path, member: usize) -> PathBuf {
    directory.join(format!("audit-{member}.log"))
}

/// Returns the duration of the slowest put.
async fn put_regularly(
    port: &Port,
    has_auth: bool,
    is_running: &AtomicBool,
) -> Result<Duration, Status> {
    let (mut client, mut slowest) = (port.grpc(), Duration::ZERO);
    if has_auth {
        client.authenticate("polite", PASSWORD).await?;
    }
    while is_running.load(Ordering::Relaxed) {
        let start = Instant::now();
        client.put(put("polite", 1)).await?;
        slowest = slowest.max(start.elapsed());
        sleep(PUT_INTERVAL).await;
    }
    Ok(slowest)
}

/// Returns the largest growth of one process, in bytes.
fn sample_memory(processes: &[u32], is_running: &AtomicBool) -> io::Result<u64> {
    let sample = || processes.iter().map(|&process| memory(process, "VmRSS:"));
    let (before, mut growth) = (sample().collect::<io::Result<Vec<_>>>()?, 0);
    while is_running.load(Ordering::Relaxed) {
        for (now, before) in sample().zip(&before) {
            growth = now?.saturating_sub(*before).max(growth);
        }
        thread::sleep(PUT_INTERVAL);
    }
    Ok(growth)
}

/// The nanoseconds that each thread has run. A process's own counters have steps of 10 ms.
fn thread_times(processes: &[u32]) -> io::Result<BTreeMap<String, u64>> {
    let mut times = BTreeMap::new();
    for process in processes {
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let path = thread?.path();
            // The thread may just have ended.
            let text = fs::read_to_string(path.join("schedstat")).unwrap_or_default();
            let nanos = text.split(' ').next().and_then(|it| it.parse().ok());
            times.extend(nanos.map(|nanos| (path.display().to_string(), nanos)));
        }
    }
    if times.is_empty() {
        return Err(io::Error::other("the kernel has no /proc/PID/schedstat"));
    }
    Ok(times)
}
