//! Times the ways to migrate from etcd and back: `import --from-v3`, saving and converting a
//! snapshot, and starting quorate on etcd's data directory (the "swap").
//!
//! `cargo bench -p quorate-benches --bench migration [-- --mib N --value-bytes N]`, after
//! `cargo build --release -p quorate`.
//! `BENCH_QUORATE` names another server, with `quoratectl` beside it, and
//! `BENCH_ETCD` another etcd than the one on `PATH`, with `etcdctl` beside it. Exits non-zero if a
//! target is missed.
#![allow(clippy::print_stdout, reason = "a bench prints")]

use std::env;
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_benches::arguments::{is_bench, number};
use quorate_benches::cluster::Cluster;
use quorate_benches::server::quorate_binary;
use quorate_client::GrpcClient;
use quorate_client::Trust;
use quorate_harness::Wait;
use quorate_proto as pb;
use tempfile::TempDir;

const FILE_TIME_MAX: Duration = Duration::from_secs(30);
const EXTRA_MIB_MAX: u64 = 256;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(300);
const FLAGS: [&str; 2] = ["--quota-backend-bytes=68719476736", "--log-level=error"];

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    if !is_bench() {
        return Ok(());
    }
    let value_bytes = number("--value-bytes").unwrap_or(1024).max(1);
    let bench = Bench {
        quorate: quorate_binary()?.canonicalize()?,
        etcd: env::var_os("BENCH_ETCD").map_or("etcd".into(), PathBuf::from),
        scratch: TempDir::with_prefix("quorate-bench-files-")?,
        keys: (number("--mib").unwrap_or(1024) << 20) / value_bytes,
        value_bytes,
    };
    bench.run()
}

struct Bench {
    quorate: PathBuf,
    etcd: PathBuf,
    scratch: TempDir,
    keys: usize,
    value_bytes: usize,
}

impl Bench {
    fn run(&self) -> Result<()> {
        let mut source = Cluster::start(&self.etcd, 1, &FLAGS)?;
        let mut target = Cluster::start(&self.quorate, 1, &FLAGS)?;
        let (etcd, quorate) = (&mut source.members[0], &mut target.members[0]);
        let started = Instant::now();
        self.write(etcd.address)?;
        let (keys, bytes) = (self.keys, self.value_bytes);
        println!(
            "load     {:.2?} for {keys} keys of {bytes} B",
            started.elapsed()
        );
        let from = format!("--from-v3={}", etcd.address);
        let to = format!("--endpoints={}", quorate.address);
        let import = self.time(self.ctl().args(["import", &from, &to]))?;
        println!("import   {import:.2?}");
        self.save(etcd.address, "from-etcd")?;
        etcd.kill()?;

        // Memory that the import freed could hide what a snapshot allocates.
        quorate.restart()?;
        // The values that a member loads after its start would count as the snapshot's.
        let is_warm = || Ok(quorate.metric("quorate_cold_keys")? < 1.0);
        quorate.until(Wait::up_to(WARM_UP_TIMEOUT), "the values to load", is_warm)?;
        let before = quorate.reset_peak()?;
        let save = self.save(quorate.address, "from-quorate")?;
        let extra = quorate.peak()?.saturating_sub(before) >> 20;
        let size = self.scratch.path().join("from-quorate").metadata()?.len() >> 20;
        println!("save     {save:.2?} for {size} MiB, {extra} MiB of extra server memory");
        drop(target);

        let mut slowest = save;
        for (from, to) in [("from-etcd", "backup"), ("backup", "snapshot")] {
            let time = self.time(self.ctl().args(["snapshot", "convert", from, to]))?;
            println!("convert  {time:.2?} to a {to}");
            slowest = slowest.max(time);
        }
        let swap = etcd.replace(&self.quorate, "--import-etcd-data")?;
        println!("swap     {swap:.2?} until the member is healthy");
        if slowest < FILE_TIME_MAX && extra < EXTRA_MIB_MAX {
            return Ok(());
        }
        Err(format!("the targets are {FILE_TIME_MAX:?} and {EXTRA_MIB_MAX} MiB").into())
    }

    /// Writes the keys, in an order that differs from that of their names.
    #[tokio::main(flavor = "current_thread")]
    async fn write(&self, server: SocketAddr) -> Result<()> {
        let put = |number: usize| {
            let put = pb::PutRequest {
                key: format!("/registry/{:03}/item-{number:08}", number % 997).into(),
                value: vec![b'v'; self.value_bytes].into(),
                ..Default::default()
            };
            let request = Some(pb::request_op::Request::RequestPut(put));
            pb::RequestOp { request }
        };
        let batch = ((1 << 20) / self.value_bytes).clamp(1, 128);
        let client = GrpcClient::new(&format!("http://{server}"), &Trust::default())?;
        for first in (0..self.keys).step_by(batch) {
            let success = (first..self.keys.min(first + batch)).map(put).collect();
            client
                .txn(pb::TxnRequest {
                    success,
                    ..Default::default()
                })
                .await?;
        }
        Ok(())
    }

    fn save(&self, server: SocketAddr, file: &str) -> Result<Duration> {
        let mut command = Command::new(self.etcd.with_file_name("etcdctl"));
        command.arg(format!("--endpoints=http://{server}"));
        self.time(command.args(["snapshot", "save", file]))
    }

    fn ctl(&self) -> Command {
        Command::new(self.quorate.with_file_name("quoratectl"))
    }

    fn time(&self, command: &mut Command) -> Result<Duration> {
        let started = Instant::now();
        let output = command.current_dir(&self.scratch).output()?;
        match output.status.success() {
            true => Ok(started.elapsed()),
            false => Err(format!("{command:?} failed: {output:?}").into()),
        }
    }
}
