//! Starts a cluster, and measures elections, memory, CPU time and the latency of a *bystander*, a
//! well-behaved client, while one case runs.

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use quorate_benches::cluster::{Cluster, Site};
use quorate_benches::load::{self, Load};
use quorate_benches::server::Server;
use quorate_client::GrpcClient;
use quorate_harness::{Wait, free_address, memory};
use quorate_load::{Api, Plan, Report, Target};
use quorate_proto as pb;
use tempfile::TempDir;
use tokio::time::sleep;

use super::certificates::Certificates;
use super::clients::{add_role, put};
use super::port::Port;
use super::syncs::Syncs;
use super::{Arguments, Result};

const PASSWORD: &str = "secret";
const APPLIED: &str = "etcd_server_proposals_applied_total";
const PUTS_PER_SECOND: f64 = 100.0;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The time for the logins and the checkpoints of a case's preparation to finish.
const SETTLING: Duration = Duration::from_secs(2);

/// The users besides root, and the first letters of the keys that they may use.
const USERS: [(&str, &[u8]); 2] = [("greedy", b"ac"), ("polite", b"p")];

/// The members' settings and the targets for one case.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) members: usize,
    /// The members' `--client-memory-bytes`, and also the most that their memory may grow. With
    /// `None`, the flag keeps its default and growth is not checked.
    pub(crate) budget_mib: Option<u64>,
    /// The memory that the machine seems to have, in a mount namespace. Needs `unshare`.
    pub(crate) memory_mib: Option<u64>,
    pub(crate) has_mutual_tls: bool,
    pub(crate) has_audit_log: bool,
    pub(crate) flags: &'static [&'static str],
    /// A put has *stalled* if it takes this much longer than the slowest WAL sync.
    pub(crate) put_latency_max: Duration,
    /// How long the bystander continues after a case, to see late effects such as an election.
    pub(crate) aftermath: Duration,
    pub(crate) timeout: Duration,
}

impl Setup {
    pub(crate) const DEFAULT: Self = Self {
        members: 3,
        budget_mib: Some(256),
        memory_mib: None,
        has_mutual_tls: false,
        has_audit_log: false,
        flags: &[],
        put_latency_max: Duration::from_millis(250),
        aftermath: Duration::from_secs(2),
        timeout: Duration::from_secs(600),
    };
}

/// The cluster of one case, with the means to connect to it and to measure it.
pub(crate) struct Rig {
    pub(crate) arguments: Arguments,
    pub(crate) cluster: Cluster,
    /// The index of the member that was the leader at the start.
    leader: usize,
    /// The client port of each member.
    pub(crate) ports: Vec<Port>,
    /// The leader's metrics port.
    pub(crate) metrics_port: Port,
    pub(crate) certificates: Option<Certificates>,
    /// The targets that the case has missed so far.
    pub(crate) misses: Vec<String>,
    /// The case's name and size, which start each of its lines in the printed table.
    label: String,
    setup: Setup,
    has_auth: bool,
    /// Holds the certificates and the audit logs.
    files: TempDir,
}

/// The result of one measurement, which is one line of the printed table.
pub(crate) struct Measured {
    elections: f64,
    /// The bystander's puts.
    pub(crate) puts: Report,
    /// The slowest WAL sync of any member while the bystander ran, rounded up.
    slowest_sync: Duration,
    /// The largest growth of a member's resident memory.
    pub(crate) added_mib: u64,
    /// The CPU time of all members together.
    pub(crate) cpu: Duration,
    /// The case's own description of what happened.
    pub(crate) outcome: String,
}

impl Rig {
    pub(crate) fn start(
        program: &Path,
        arguments: &Arguments,
        setup: Setup,
        label: String,
    ) -> Result<Self> {
        let files = tempfile::tempdir()?;
        let certificates = setup
            .has_mutual_tls
            .then(|| Certificates::new(files.path()));
        let certificates = certificates.transpose()?;
        let (mut flags, mut tls_addresses, mut metrics_ports) = (vec![], vec![], vec![]);
        for member in 0..setup.members {
            let (tls, metrics) = (free_address()?, free_address()?);
            let mut own = vec![format!("--listen-metrics-urls=http://{metrics}")];
            own.extend(
                setup
                    .budget_mib
                    .map(|it| format!("--client-memory-bytes={it}MiB")),
            );
            own.extend(setup.flags.iter().map(|&flag| flag.to_owned()));
            if let Some(certificates) = &certificates {
                own.push(format!("--listen-client-urls=https://{tls}"));
                own.extend(certificates.server_flags());
            }
            if setup.has_audit_log {
                let file = audit_log(files.path(), member);
                own.push(format!("--audit-log-file={}", file.display()));
            }
            own.extend(arguments.member_flag.iter().cloned());
            flags.push(own);
            tls_addresses.push(tls);
            metrics_ports.push(Port::plain(metrics));
        }
        let flags = Vec::from_iter(flags.iter().map(Vec::as_slice));
        let mut program = program.to_owned();
        if let Some(mib) = setup.memory_mib {
            write_meminfo(files.path(), mib)?;
            program = with_meminfo(files.path(), &program)?;
        }
        let cluster = Cluster::at_site(&Site::LOOPBACK, &program, &flags)?;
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
            arguments: arguments.clone(),
            cluster,
            leader,
            ports,
            metrics_port: metrics_ports.swap_remove(leader),
            certificates,
            misses: Vec::new(),
            label,
            setup,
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

    pub(crate) fn leader(&self) -> &Server {
        &self.cluster.members[self.leader]
    }

    /// Always the same follower, or the only member.
    pub(crate) fn follower(&mut self) -> &mut Server {
        let follower = self.follower_index();
        &mut self.cluster.members[follower]
    }

    const fn follower_index(&self) -> usize {
        (self.leader + 1) % self.setup.members
    }

    /// Changes [`Setup::memory_mib`] while the members run.
    pub(crate) fn set_memory(&self, mib: u64) -> io::Result<()> {
        write_meminfo(self.files.path(), mib)
    }

    /// The size of the leader's audit log.
    pub(crate) fn audit_log_bytes(&self) -> io::Result<u64> {
        Ok(fs::metadata(audit_log(self.files.path(), self.leader))?.len())
    }

    /// A new connection to [`Rig::follower`].
    pub(crate) async fn login_at_follower(&self, user: &str) -> Result<GrpcClient> {
        let mut client = self.ports[self.follower_index()].grpc();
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
    pub(crate) fn applied(&self) -> io::Result<f64> {
        self.leader().metric(APPLIED)
    }

    pub(crate) fn syncs(&self) -> Syncs {
        Syncs::count(self.running())
    }

    /// Waits until [`Rig::follower`] lacks at most `entries` of the leader's log.
    pub(crate) fn await_catch_up(&self, entries: f64, timeout: Duration) -> io::Result<()> {
        let follower = &self.cluster.members[self.follower_index()];
        let wait = Wait::up_to(timeout).every(Duration::from_millis(100));
        follower.until(wait, "the follower catches up", || {
            // The follower does not respond while it starts.
            let reached = follower.metric(APPLIED);
            let applied = self.applied()?;
            Ok(reached.is_ok_and(|reached| applied - reached <= entries))
        })
    }

    /// Starts a bystander that puts the key `/bystander/0` (v2) or `polite/0` (v3), with one client
    /// for each member. The clients share a rate of 100 puts a second for each member.
    pub(crate) fn light_bystander(&self, api: Api) -> Load {
        let urls = self.ports.iter().map(|port| port.url("")).collect();
        let prefix = if api == Api::V2 {
            "/bystander"
        } else {
            "polite"
        };
        let target = Target {
            trust: self.port().trust.clone(),
            credentials: self.has_auth.then(|| ("polite".into(), PASSWORD.into())),
            ..Target::new(urls, api, prefix)
        };
        let mut plan = load::puts(self.ports.len(), 1, 1);
        plan.connections = 1;
        plan.rate = Some(PUTS_PER_SECOND * self.ports.len() as f64);
        Load::start(target, plan)
    }

    /// Starts a bystander that sends `plan` to the leader.
    pub(crate) fn heavy_bystander(&self, api: Api, plan: Plan) -> Load {
        Load::start(load::target(&[self.leader().address], api), plan)
    }

    /// Runs `case` beside the light v3 bystander, once the members have settled.
    pub(crate) async fn measure<T>(
        &self,
        case: impl Future<Output = Result<(String, T)>>,
    ) -> Result<Measured> {
        let syncs_before = self.syncs();
        let bystander = self.light_bystander(Api::V3);
        sleep(SETTLING).await;
        self.measure_since(&syncs_before, bystander, case).await
    }

    /// Measures a heavy bystander alone, until its plan ends.
    pub(crate) async fn measure_load(&self, phase: &str, api: Api, plan: Plan) -> Result<Measured> {
        let bystander = self.heavy_bystander(api, plan);
        let has_ended = bystander.stop_flag();
        let case = async {
            while !has_ended.load(Ordering::Relaxed) {
                sleep(SAMPLE_INTERVAL).await;
            }
            Ok((phase.to_owned(), ()))
        };
        self.measure_beside(bystander, case).await
    }

    /// Runs `case`, and then stops `bystander`. The case returns a description of its outcome, and
    /// the streams that must stay open during the aftermath.
    pub(crate) async fn measure_beside<T>(
        &self,
        bystander: Load,
        case: impl Future<Output = Result<(String, T)>>,
    ) -> Result<Measured> {
        self.measure_since(&self.syncs(), bystander, case).await
    }

    /// `syncs_before` is from the start of `bystander`, because all of its puts are checked.
    async fn measure_since<T>(
        &self,
        syncs_before: &Syncs,
        bystander: Load,
        case: impl Future<Output = Result<(String, T)>>,
    ) -> Result<Measured> {
        let processes: Vec<_> = self.running().map(Server::process).collect();
        let (is_stopped, sampled) = (bystander.stop_flag(), processes.clone());
        let sampler = thread::spawn(move || sample_memory(&sampled, &is_stopped));
        // The term is the leader's, because a follower that has just started may not respond yet.
        let (term_before, cpu_before) = (term(self.leader())?, thread_times(&processes)?);

        let (outcome, _streams) = case.await?;
        let spent = |(thread, nanos): (String, u64)| {
            Duration::from_nanos(nanos.saturating_sub(*cpu_before.get(&thread).unwrap_or(&0)))
        };
        let cpu = thread_times(&processes)?.into_iter().map(spent).sum();
        // Whatever the case still holds open, root must be able to log in and write.
        if self.has_auth {
            let root = self.login("root").await;
            let root = root.map_err(|error| format!("root cannot log in: {error}"))?;
            root.put(put("r", 1)).await?;
        }
        sleep(self.setup.aftermath).await;
        let puts = bystander.stop()?;
        let terms = self.running().map(term).collect::<Result<Vec<_>>>()?;
        Ok(Measured {
            elections: terms.into_iter().fold(0.0, f64::max) - term_before,
            puts,
            slowest_sync: self.syncs().slowest_since(syncs_before),
            added_mib: sampler.join().map_err(|_| "the sampler panicked")?? >> 20,
            cpu,
            outcome,
        })
    }

    /// Prints a line of the table, and checks it against the targets of the [`Setup`].
    pub(crate) fn record(&mut self, measured: &Measured) {
        let Measured {
            elections,
            puts,
            slowest_sync,
            added_mib,
            cpu,
            outcome,
        } = measured;
        let slowest = Duration::from_nanos(puts.service_time.max());
        let (label, budget) = (&self.label, self.setup.budget_mib);
        let limit = budget.map(|it| format!(" of {it}")).unwrap_or_default();
        let memory = format!("{added_mib}{limit} MiB");
        let times = format!("{slowest:.0?} | {slowest_sync:.0?}");
        println!("| {label} | {elections} | {times} | {memory} | {cpu:.1?} | {outcome} |");
        self.require(*elections == 0.0, "there was an election");
        let delay = slowest.saturating_sub(*slowest_sync);
        self.require(delay < self.setup.put_latency_max, "a put stalled");
        self.require(
            budget.is_none_or(|it| *added_mib <= it),
            "memory exceeded the budget",
        );
        if let Some(mib) = self.arguments.memory_mib {
            let fits = |member: &Server| member.peak().is_ok_and(|peak| peak <= mib << 20);
            let all_fit = self.running().all(fits);
            self.require(all_fit, "a member exceeded its memory");
        }
        self.misses
            .extend(puts.check().err().map(|it| it.to_string()));
    }

    /// Counts `miss` as a missed target unless `is_met`. The case continues.
    pub(crate) fn require(&mut self, is_met: bool, miss: &str) {
        if !is_met {
            self.misses.push(miss.to_owned());
        }
    }

    fn running(&self) -> impl Iterator<Item = &Server> {
        let members = self.cluster.members.iter();
        members.filter(|it| it.member.process.is_some())
    }
}

fn term(member: &Server) -> Result<f64> {
    member.metric("quorate_term").or_else(|_| {
        // etcd has no such metric.
        let status = member.call("maintenance/status", "{}")?.document();
        Ok(status["raftTerm"].as_str().ok_or("no term")?.parse()?)
    })
}

fn write_meminfo(directory: &Path, mib: u64) -> io::Result<()> {
    fs::write(
        directory.join("meminfo"),
        format!("MemTotal: {} kB\n", mib << 10),
    )
}

/// A script that runs `program` with the file `meminfo` of `directory` in place of the kernel's.
fn with_meminfo(directory: &Path, program: &Path) -> io::Result<PathBuf> {
    symlink(program.canonicalize()?, directory.join("quorate"))?;
    let inner = r#"mount --bind "$0/meminfo" /proc/meminfo && exec "$0/quorate" "$@""#;
    let script = directory.join("run");
    fs::write(
        &script,
        format!("#!/bin/sh\nexec unshare -rm sh -c '{inner}' \"${{0%/*}}\" \"$@\"\n"),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(script)
}

fn audit_log(directory: &Path, member: usize) -> PathBuf {
    directory.join(format!("audit-{member}.log"))
}

/// Samples resident memory until `is_stopped`. Returns the largest growth of one process, in bytes.
fn sample_memory(processes: &[u32], is_stopped: &AtomicBool) -> io::Result<u64> {
    let sample = || processes.iter().map(|&process| memory(process, "VmRSS:"));
    let (before, mut growth) = (sample().collect::<io::Result<Vec<_>>>()?, 0);
    while !is_stopped.load(Ordering::Relaxed) {
        for (now, before) in sample().zip(&before) {
            growth = now?.saturating_sub(*before).max(growth);
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
    Ok(growth)
}

/// The nanoseconds that each thread has run. A process's own counters count in units of 10 ms.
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
