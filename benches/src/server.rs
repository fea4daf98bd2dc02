//! Server processes for load tests, stopped on drop.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use quorate_harness::http::Response;
use quorate_harness::{Member, Wait, blocking};
pub use quorate_harness::{free_address, memory};
use tempfile::TempDir;

pub(crate) const ETCD_FLAGS: [&str; 2] = ["--enable-v2=true", "--log-level=error"];
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A server process with its own data directory, which is removed on drop.
#[derive(Debug)]
pub struct Server {
    pub(crate) member: Member,
    _directory: TempDir,
    /// The client address.
    pub address: SocketAddr,
}

impl Server {
    /// Starts this project's server, built in release mode.
    ///
    /// # Errors
    /// If the server cannot be built, or does not respond within 30 seconds.
    pub fn quorate(name: &str, flags: &[&str]) -> io::Result<Self> {
        Self::start(&quorate_binary()?, name, flags)
    }

    /// Starts another build of this project's server.
    ///
    /// # Errors
    /// If the server does not respond within 30 seconds.
    pub fn build(program: &Path, name: &str) -> io::Result<Self> {
        Self::start(program, name, &[])
    }

    /// Starts the `etcd` on `PATH`, if there is one.
    ///
    /// # Errors
    /// If etcd is installed but does not respond within 30 seconds.
    pub fn etcd(name: &str) -> io::Result<Option<Self>> {
        let server = etcd_binary().map(|program| Self::start(&program, name, &ETCD_FLAGS));
        server.transpose()
    }

    fn start(program: &Path, name: &str, flags: &[&str]) -> io::Result<Self> {
        let flags = flags.iter().map(|&flag| flag.to_owned()).collect();
        let mut server = Self::prepare(program, name, "bench", flags)?;
        let cluster = Member::initial_cluster([&server.member]);
        server.member.flags.insert(0, cluster);
        server.revive()?;
        server.wait_until_healthy()?;
        Ok(server)
    }

    /// Reserves a directory, whose name contains `label`, and ports. Client URLs in `flags` are
    /// added to the server's own.
    pub(crate) fn prepare(
        program: &Path,
        label: &str,
        name: &str,
        mut flags: Vec<String>,
    ) -> io::Result<Self> {
        let directory = TempDir::with_prefix(format!("quorate-bench-{label}-"))?;
        let mut member = Member::new(program, name, directory.path())?;
        let address = member.clients;
        if let Some(urls) = (flags.iter_mut()).find(|it| it.starts_with("--listen-client-urls=")) {
            *urls += &format!(",http://{address}");
        }
        member.flags = flags;
        member.variables = std::env::vars_os().collect();
        Ok(Self {
            member,
            _directory: directory,
            address,
        })
    }

    /// Kills the server with SIGKILL, restarts it on the same data, and returns the time until it
    /// is healthy.
    ///
    /// # Errors
    /// If the server does not come up again.
    pub fn restart(&mut self) -> io::Result<Duration> {
        self.kill()?;
        let began = Instant::now();
        self.revive()?;
        self.wait_until_healthy()?;
        Ok(began.elapsed())
    }

    /// Starts another program on the data of a killed server, with one more flag, and returns the
    /// time until it is healthy.
    ///
    /// # Errors
    /// If it is not healthy within five minutes.
    pub fn replace(&mut self, program: &Path, flag: &str) -> io::Result<Duration> {
        self.member.program = program.to_owned();
        self.member.flags.push(flag.to_owned());
        let began = Instant::now();
        self.revive()?;
        self.wait_for_health(10 * START_TIMEOUT)?;
        Ok(began.elapsed())
    }

    /// Kills the server with SIGKILL.
    ///
    /// # Errors
    /// Fails if the process cannot be killed.
    pub fn kill(&mut self) -> io::Result<()> {
        let process = self.member.process.take();
        process.map_or(Ok(()), |mut process| process.kill())
    }

    /// Restarts the server after [`Server::kill`], without waiting until it is healthy.
    ///
    /// # Errors
    /// If the server cannot be started.
    pub fn revive(&mut self) -> io::Result<()> {
        self.member.start(&[])
    }

    /// Resident memory, in bytes.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn resident(&self) -> io::Result<u64> {
        memory(self.process(), "VmRSS:")
    }

    /// Peak resident memory since the start, in bytes.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn peak(&self) -> io::Result<u64> {
        memory(self.process(), "VmHWM:")
    }

    /// The bytes that the process has written to files.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn written(&self) -> io::Result<u64> {
        let counters = fs::read_to_string(format!("/proc/{}/io", self.process()))?;
        let mut lines = counters.lines();
        let bytes = lines.find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
        bytes.ok_or_else(|| io::Error::other("the kernel does not count written bytes"))
    }

    /// The process ID, or 0 after [`Server::kill`].
    #[must_use]
    pub fn process(&self) -> u32 {
        self.member.process.as_ref().map_or(0, |it| it.id())
    }

    /// Whether this member is the leader.
    ///
    /// # Errors
    /// If the server does not respond.
    pub fn leads(&self) -> io::Result<bool> {
        Ok(self.get("/v2/stats/self")?.body.contains("StateLeader"))
    }

    /// The last entry it has applied.
    ///
    /// # Errors
    /// If the server does not respond.
    pub fn applied(&self) -> io::Result<u64> {
        let text = self.get("/debug/vars")?.body;
        let after = text.split("\"applied\":").nth(1).unwrap_or_default();
        let digits = after.split(',').next().unwrap_or_default().trim();
        digits.parse().map_err(io::Error::other)
    }

    /// Processor time used so far, user and system.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn processor_time(&self) -> io::Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.process()))?;
        let after = stat.rsplit(')').next().unwrap_or_default();
        let fields: Vec<u64> = after
            .split_whitespace()
            .map(|field| field.parse().unwrap_or(0))
            .collect();
        // Fields 14 and 15 of proc(5), in clock ticks of 10 ms; two fields precede the `)`.
        Ok(Duration::from_millis(10 * (fields[11] + fields[12])))
    }

    /// The metric of this name.
    ///
    /// # Errors
    /// Fails if the server does not respond or lacks the metric, which must not be taken for zero.
    pub fn metric(&self, name: &str) -> io::Result<f64> {
        metric(self.address, name)
    }

    pub(crate) fn wait_until_healthy(&self) -> io::Result<()> {
        self.wait_for_health(START_TIMEOUT)
    }

    fn wait_for_health(&self, timeout: Duration) -> io::Result<()> {
        let description = format!("{} is healthy", self.member.program.display());
        let is_healthy = || Some(self.get("/health").ok()?).filter(|it| it.body.contains("true"));
        // Restarts are timed with this.
        let wait = Wait::up_to(timeout).every(Duration::from_millis(2));
        Ok(wait.blocking(&description, is_healthy).map(drop)?)
    }

    fn get(&self, path: &str) -> io::Result<Response> {
        Ok(blocking::ask(self.address, "GET", path, "")?)
    }
}

/// The metric of this name, from `/metrics` at `address`.
///
/// # Errors
/// If there is no response, or no such metric.
pub fn metric(address: SocketAddr, name: &str) -> io::Result<f64> {
    let metrics = blocking::ask(address, "GET", "/metrics", "")?;
    let value = metrics.metric(name).and_then(|value| value.parse().ok());
    value.ok_or_else(|| io::Error::other(format!("there is no metric {name}")))
}

/// The `etcd` on `PATH`, if any.
pub(crate) fn etcd_binary() -> Option<PathBuf> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths)
        .map(|dir| dir.join("etcd"))
        .find(|p| p.exists())
}

/// The server named by `BENCH_QUORATE`, or else a release build, which this function runs.
///
/// # Errors
/// If the build fails.
pub fn quorate_binary() -> io::Result<PathBuf> {
    if let Some(prebuilt) = std::env::var_os("BENCH_QUORATE") {
        return Ok(prebuilt.into());
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = Command::new(cargo)
        .args(["build", "--release", "--quiet", "-p", "quorate", "--bins"])
        .status()?;
    if !built.success() {
        return Err(io::Error::other("the server does not build"));
    }
    // A bench runs from target/release/deps.
    let me = std::env::current_exe()?;
    let target = me.ancestors().find(|dir| dir.ends_with("release"));
    let target = target.ok_or_else(|| io::Error::other("use --release, or set BENCH_QUORATE"))?;
    Ok(target.join("quorate"))
}
