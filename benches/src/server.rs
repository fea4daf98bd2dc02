//! Restarts and measures one member of a benchmark's cluster, and builds the server program.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use quorate_harness::http::Response;
use quorate_harness::{Member, Wait, blocking, memory};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A member of a [`Cluster`](crate::cluster::Cluster). Its process is killed on drop.
#[derive(Debug)]
pub struct Server {
    /// Its settings and its process.
    pub member: Member,
    /// The client address.
    pub address: SocketAddr,
}

impl Server {
    /// Waits until a started member is healthy. Its restarts get the flag `initial_cluster`.
    pub(crate) fn when_healthy(mut member: Member, initial_cluster: &str) -> io::Result<Self> {
        member.flags.insert(0, initial_cluster.to_owned());
        let address = member.clients;
        let server = Self { member, address };
        server.wait_until_healthy(START_TIMEOUT)?;
        Ok(server)
    }

    /// Kills the server with SIGKILL, restarts it on the same data, and returns the time until it
    /// is healthy.
    pub fn restart(&mut self) -> io::Result<Duration> {
        self.kill()?;
        let began = Instant::now();
        self.revive()?;
        self.wait_until_healthy(START_TIMEOUT)?;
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
        self.wait_until_healthy(10 * START_TIMEOUT)?;
        Ok(began.elapsed())
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) -> io::Result<()> {
        let process = self.member.process.take();
        process.map_or(Ok(()), |mut process| process.kill())
    }

    /// Restarts the server after [`Server::kill`], without waiting until it is healthy.
    pub fn revive(&mut self) -> io::Result<()> {
        self.member.start(&[])
    }

    /// Resident memory, in bytes.
    pub fn resident(&self) -> io::Result<u64> {
        memory(self.process(), "VmRSS:")
    }

    /// Peak resident memory since the start or [`Server::reset_peak`], in bytes.
    pub fn peak(&self) -> io::Result<u64> {
        memory(self.process(), "VmHWM:")
    }

    /// Lowers the peak to the current resident memory, and returns that.
    pub fn reset_peak(&self) -> io::Result<u64> {
        // proc(5): writing 5 resets the peak resident set size.
        fs::write(format!("/proc/{}/clear_refs", self.process()), "5")?;
        self.resident()
    }

    /// The bytes of page cache that the process has dirtied. For small synced writes, this can be
    /// several times what the device receives.
    pub fn written(&self) -> io::Result<u64> {
        io_counter(self.process(), "write_bytes: ")
    }

    /// The process ID, or 0 after [`Server::kill`].
    #[must_use]
    pub fn process(&self) -> u32 {
        self.member.process.as_ref().map_or(0, |it| it.id())
    }

    /// Processor time used so far, user and system.
    pub fn processor_time(&self) -> io::Result<Duration> {
        processor_time(self.process())
    }

    /// The metric of this name.
    ///
    /// # Errors
    /// Fails if the server does not respond or lacks the metric, which must not be taken for zero.
    pub fn metric(&self, name: &str) -> io::Result<f64> {
        metric(self.address, name)
    }

    /// Calls the v3 JSON gateway at `path`, such as `kv/range`.
    pub fn call(&self, path: &str, json: &str) -> io::Result<Response> {
        let response = blocking::ask(self.address, "POST", &format!("/v3/{path}"), json)?;
        if !response.is_done() {
            return Err(io::Error::other(format!("{path}: {}", response.body)));
        }
        Ok(response)
    }

    /// Repeats `probe` until it returns true.
    ///
    /// # Errors
    /// The probe fails, the process exits, or the time is up.
    pub fn until(
        &self,
        wait: Wait,
        description: &str,
        mut probe: impl FnMut() -> io::Result<bool>,
    ) -> io::Result<()> {
        wait.blocking(description, || {
            // A process that has exited has no memory.
            if self.resident().is_err() {
                let problem = format!("the member exited while waiting for: {description}");
                return Some(Err(io::Error::other(problem)));
            }
            probe().map(|is_done| is_done.then_some(())).transpose()
        })?
    }

    fn wait_until_healthy(&self, timeout: Duration) -> io::Result<()> {
        let description = format!("{} is healthy", self.member.program.display());
        // Polls often, because this wait ends the measurement of a restart.
        let wait = Wait::up_to(timeout).every(Duration::from_millis(2));
        self.until(wait, &description, || {
            let health = blocking::ask(self.address, "GET", "/health", "");
            Ok(health.is_ok_and(|it| it.body.contains("true")))
        })
    }
}

/// Processor time that a process has used so far, user and system.
pub fn processor_time(process: u32) -> io::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
    let after = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<u64> = after
        .split_whitespace()
        .map(|field| field.parse().unwrap_or(0))
        .collect();
    // Fields 14 and 15 of proc(5), in clock ticks of 10 ms; two fields precede the `)`.
    Ok(Duration::from_millis(10 * (fields[11] + fields[12])))
}

/// The counter `name` of a process's `io` file in `/proc`, such as `rchar: `.
pub fn io_counter(process: u32, name: &str) -> io::Result<u64> {
    let counters = fs::read_to_string(format!("/proc/{process}/io"))?;
    let mut lines = counters.lines();
    let count = lines.find_map(|line| line.strip_prefix(name)?.parse().ok());
    count.ok_or_else(|| io::Error::other(format!("the kernel does not count {name}")))
}

/// The metric of this name, from `/metrics` at `address`.
pub fn metric(address: SocketAddr, name: &str) -> io::Result<f64> {
    let metrics = blocking::ask(address, "GET", "/metrics", "")?;
    let value = metrics.metric(name).and_then(|value| value.parse().ok());
    value.ok_or_else(|| io::Error::other(format!("there is no metric {name}")))
}

/// The server named by `BENCH_QUORATE`, or else a release build, which this function runs.
pub fn quorate_binary() -> io::Result<PathBuf> {
    if let Some(prebuilt) = std::env::var_os("BENCH_QUORATE") {
        return Ok(prebuilt.into());
    }
    let built = quorate_harness::cargo()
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
