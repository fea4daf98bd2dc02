//! Server processes for load tests, stopped on drop.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A server process with its own data directory, which is removed on drop.
#[derive(Debug)]
pub struct Server {
    child: Child,
    directory: PathBuf,
    program: PathBuf,
    arguments: Vec<String>,
    /// The client address.
    pub address: SocketAddr,
}

impl Server {
    /// Starts this project's server, built in release mode.
    ///
    /// # Errors
    /// If the server cannot be built, or does not respond within 30 seconds.
    pub fn quorate(name: &str, flags: &[&str]) -> io::Result<Self> {
        let mut arguments = vec!["--name".to_owned(), "bench".to_owned()];
        arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        Self::start(quorate_binary()?, name, arguments)
    }

    /// Starts another build of this project's server.
    ///
    /// # Errors
    /// If the server does not respond within 30 seconds.
    pub fn build(program: &Path, name: &str) -> io::Result<Self> {
        let arguments = vec!["--name=bench".to_owned()];
        Self::start(program.to_owned(), name, arguments)
    }

    /// Starts the `etcd` on `PATH`, if there is one.
    ///
    /// # Errors
    /// If etcd is installed but does not respond within 30 seconds.
    pub fn etcd(name: &str) -> io::Result<Option<Self>> {
        let Some(program) = etcd_binary() else {
            return Ok(None);
        };
        let peer = format!("http://{}", free_address()?);
        let arguments = [
            "--enable-v2=true",
            "--name=bench",
            &format!("--listen-peer-urls={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
            &format!("--initial-cluster=bench={peer}"),
            "--log-level=error",
        ];
        Self::start(program, name, arguments.map(str::to_owned).to_vec()).map(Some)
    }

    fn start(program: PathBuf, name: &str, arguments: Vec<String>) -> io::Result<Self> {
        let server = Self::begin(program, name, arguments)?;
        server.wait_until_healthy()?;
        Ok(server)
    }

    /// Starts a server without waiting for it to become healthy.
    pub(crate) fn begin(
        program: PathBuf,
        name: &str,
        mut arguments: Vec<String>,
    ) -> io::Result<Self> {
        let address = free_address()?;
        let directory =
            std::env::temp_dir().join(format!("quorate-bench-{}-{name}", std::process::id()));
        fs::create_dir_all(&directory)?;
        arguments.push(format!("--data-dir={}", directory.join("data").display()));
        let (flag, url) = ("--listen-client-urls=", format!("http://{address}"));
        match arguments.iter_mut().find(|it| it.starts_with(flag)) {
            Some(urls) => *urls += &format!(",{url}"),
            None => arguments.push(format!("{flag}{url}")),
        }
        arguments.push(format!("--advertise-client-urls=http://{address}"));
        let child = spawn(&program, &arguments, &directory)?;
        Ok(Self {
            child,
            directory,
            program,
            arguments,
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
        self.program = program.to_owned();
        self.arguments.push(flag.to_owned());
        let began = Instant::now();
        self.revive()?;
        (1..10).fold(self.wait_until_healthy(), |last, _| {
            last.or_else(|_| self.wait_until_healthy())
        })?;
        Ok(began.elapsed())
    }

    /// Kills the server with SIGKILL.
    ///
    /// # Errors
    /// Fails if the process cannot be killed.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Restarts the server after [`Server::kill`], without waiting until it is healthy.
    ///
    /// # Errors
    /// If the server cannot be started.
    pub fn revive(&mut self) -> io::Result<()> {
        self.child = spawn(&self.program, &self.arguments, &self.directory)?;
        Ok(())
    }

    /// Resident memory, in bytes.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn resident(&self) -> io::Result<u64> {
        memory(self.child.id(), "VmRSS:")
    }

    /// Peak resident memory since the start, in bytes.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn peak(&self) -> io::Result<u64> {
        memory(self.child.id(), "VmHWM:")
    }

    /// The bytes that the process has written to files.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn written(&self) -> io::Result<u64> {
        let counters = fs::read_to_string(format!("/proc/{}/io", self.child.id()))?;
        let mut lines = counters.lines();
        let bytes = lines.find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
        bytes.ok_or_else(|| io::Error::other("the kernel does not count written bytes"))
    }

    /// The process ID.
    #[must_use]
    pub fn process(&self) -> u32 {
        self.child.id()
    }

    /// Whether this member is the leader.
    ///
    /// # Errors
    /// If the server does not respond.
    pub fn leads(&self) -> io::Result<bool> {
        Ok(self.get("/v2/stats/self")?.contains("StateLeader"))
    }

    /// The last entry it has applied.
    ///
    /// # Errors
    /// If the server does not respond.
    pub fn applied(&self) -> io::Result<u64> {
        let text = self.get("/debug/vars")?;
        let after = text.split("\"applied\":").nth(1).unwrap_or_default();
        let digits = after.split(',').next().unwrap_or_default().trim();
        digits.parse().map_err(io::Error::other)
    }

    /// Processor time used so far, user and system.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn processor_time(&self) -> io::Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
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
        let text = self.get("/metrics")?;
        let found = text.lines().find_map(|line| {
            let (metric, value) = line.split_once(' ')?;
            (metric == name).then(|| value.parse().ok())?
        });
        found.ok_or_else(|| io::Error::other(format!("there is no metric {name}")))
    }

    pub(crate) fn wait_until_healthy(&self) -> io::Result<()> {
        let end = Instant::now() + Duration::from_secs(30);
        while !self
            .get("/health")
            .is_ok_and(|answer| answer.contains("true"))
        {
            if Instant::now() > end {
                return Err(io::Error::other(format!(
                    "{} is not up",
                    self.program.display()
                )));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn get(&self, path: &str) -> io::Result<String> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n"
        )?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// The memory field `name` of a process's status in `/proc`, in bytes.
///
/// # Errors
/// If the process is gone.
pub fn memory(process: u32, name: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kib.ok_or_else(|| io::Error::other(format!("no {name}")))? * 1024)
}

fn spawn(program: &Path, arguments: &[String], directory: &Path) -> io::Result<Child> {
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(directory.join("log"))?;
    Command::new(program)
        .args(arguments)
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
}

/// The `etcd` on `PATH`, if any.
pub(crate) fn etcd_binary() -> Option<PathBuf> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths)
        .map(|dir| dir.join("etcd"))
        .find(|p| p.exists())
}

/// A loopback address that is free for TCP and UDP. Ports are used in turn and lie below the
/// ephemeral range, so that neither another member nor a client takes one before its server starts.
///
/// # Errors
/// If all ports are taken.
pub fn free_address() -> io::Result<SocketAddr> {
    const PORTS: u32 = 16_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let found = (0..PORTS).find_map(|_| {
        let offset = std::process::id() % PORTS * 100 + NEXT.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(PORTS + offset % PORTS).ok()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        (TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()).then_some(address)
    });
    found.ok_or_else(|| io::Error::other("no free port on loopback"))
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
