//! Checks that large operations and stalled readers do not delay other clients, cause an election
//! or use much memory.
//!
//! `cargo bench -p quorate-benches --bench large [-- --only TEXT --percent N --program PATH]`
//!
//! `--percent` scales the number of keys, and `--program` names a server binary to use instead of
//! a release build. Exits non-zero if a large operation causes an election or delays a put by a
//! second, or if 100 stalled readers add 256 MiB or need more memory at ten times the keys.
#![allow(clippy::print_stdout, reason = "a bench prints")]

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_benches::cluster::Cluster;
use quorate_benches::load::{self, Kind, Load};
use quorate_benches::server::Server;
use quorate_harness::http::Response;
use quorate_harness::{Wait, blocking};

const PUT_LATENCY_MAX: Duration = Duration::from_secs(1);
const READERS: usize = 100;
const READERS_MIB_MAX: u64 = 256;
/// Differences in resident memory up to this size are allocator noise.
const NOISE_MIB: u64 = 16;
const TIMEOUT: Duration = Duration::from_secs(300);
const CONNECTIONS: usize = 128;
const DIRECTORY: &str = "/v2/keys/bench?recursive=true";

/// Fills a cluster through its leader, runs a large operation, and returns what was measured.
type Scenario = fn(&Cluster, &Server, usize) -> io::Result<Disturbance>;

const SCENARIOS: [(&str, usize, Scenario); 4] = [
    ("recursive delete", 500_000, recursive_delete),
    ("directory expiry", 500_000, directory_expiry),
    ("mass expiry", 500_000, mass_expiry),
    ("12 listings of 16 KiB values", 9_000, listings),
];

struct Disturbance {
    took: Duration,
    slowest_put: Duration,
    new_terms: f64,
}

fn main() -> io::Result<ExitCode> {
    let option = |name: &str| std::env::args().skip_while(|word| word != name).nth(1);
    let percent = option("--percent").map_or(Ok(100), |text| text.parse::<usize>());
    let percent = percent.map_err(io::Error::other)?;
    let only = option("--only").unwrap_or_default();
    let program = option("--program").map(PathBuf::from);

    let mut passed = true;
    for (name, keys, scenario) in SCENARIOS.iter().filter(|it| it.0.contains(&only)) {
        let cluster = match &program {
            Some(program) => Cluster::build(program, "large")?,
            None => Cluster::quorate(&[])?,
        };
        let leader = cluster
            .members
            .iter()
            .find(|it| it.leads().unwrap_or(false));
        let leader = leader.ok_or_else(|| io::Error::other("no leader"))?;
        let keys = keys * percent / 100;
        let seen = scenario(&cluster, leader, keys)?;
        println!(
            "{name}, {keys} keys: took {:.1?}, slowest put {:.0?}, {} new terms",
            seen.took, seen.slowest_put, seen.new_terms
        );
        passed &= seen.slowest_put < PUT_LATENCY_MAX && seen.new_terms < 1.0;
    }
    if "stalled readers".contains(&only) {
        let mut added = [0; 2];
        for (keys, added) in [2_000 * percent, 20_000 * percent]
            .into_iter()
            .zip(&mut added)
        {
            let server = match &program {
                Some(program) => Server::build(program, "readers")?,
                None => Server::quorate("readers", &[])?,
            };
            *added = stalled_readers(server, keys)?;
            println!("{READERS} stalled readers, {keys} keys: {added} MiB more resident memory");
            passed &= *added < READERS_MIB_MAX;
        }
        passed &= added[1] <= added[0] + NOISE_MIB;
    }
    Ok(ExitCode::from(u8::from(!passed)))
}

fn recursive_delete(cluster: &Cluster, leader: &Server, keys: usize) -> io::Result<Disturbance> {
    fill(leader, keys, 64)?;
    measure(cluster, || {
        Client::connect(leader.address)?.call("DELETE", DIRECTORY)?;
        wait_until_removed(cluster)
    })
}

fn directory_expiry(cluster: &Cluster, leader: &Server, keys: usize) -> io::Result<Disturbance> {
    fill(leader, keys, 64)?;
    measure(cluster, || {
        let expire = "/v2/keys/bench?dir=true&prevExist=true&ttl=1";
        Client::connect(leader.address)?.call("PUT", expire)?;
        wait_until_removed(cluster)
    })
}

/// Gives all keys TTLs that end within the same second.
fn mass_expiry(cluster: &Cluster, leader: &Server, keys: usize) -> io::Result<Disturbance> {
    let write_all = |keys: usize, due: Instant| {
        in_parallel(CONNECTIONS, |lane| {
            let mut client = Client::connect(leader.address)?;
            (lane..keys).step_by(CONNECTIONS).try_for_each(|key| {
                let ttl = due.saturating_duration_since(Instant::now()).as_secs() + 1;
                client.call("PUT", &format!("/v2/keys/bench/{key}?value=x&ttl={ttl}"))
            })
        })
    };
    // A sample tells how far ahead the deadline must be.
    let began = Instant::now();
    write_all(keys / 10, began + 10 * TIMEOUT)?;
    let due = Instant::now() + 20 * began.elapsed();
    write_all(keys, due)?;
    let left = due.checked_duration_since(Instant::now());
    thread::sleep(left.ok_or_else(|| io::Error::other("keys expired while being written"))?);
    measure(cluster, || wait_until_removed(cluster))
}

fn listings(cluster: &Cluster, leader: &Server, keys: usize) -> io::Result<Disturbance> {
    fill(leader, keys, 16 << 10)?;
    let list = |_| Client::connect(leader.address)?.call("GET", DIRECTORY);
    measure(cluster, || in_parallel(12, list))
}

/// The peak growth of resident memory in MiB while clients request a listing and do not read it.
fn stalled_readers(mut server: Server, keys: usize) -> io::Result<u64> {
    fill(&server, keys, 100)?;
    // Memory left over from the writes would hide what the readers allocate.
    server.restart()?;
    thread::sleep(Duration::from_secs(5));
    let mut lowest = server.resident()?;
    let mut readers = Vec::new();
    for _ in 0..READERS {
        let mut reader = Client::connect(server.address)?;
        reader.start("GET", DIRECTORY)?;
        readers.push(reader);
    }
    let mut added = 0;
    for _ in 0..100 {
        let resident = server.resident()?;
        lowest = lowest.min(resident);
        added = added.max(resident - lowest);
        thread::sleep(Duration::from_millis(100));
    }
    Ok(added >> 20)
}

fn fill(server: &Server, keys: usize, value_bytes: usize) -> io::Result<()> {
    let load = Load {
        kind: Kind::Put(value_bytes),
        connections: CONNECTIONS,
        requests: keys,
        keys,
        first_key: 0,
    };
    match load::run(&[server.address], load)?.refused {
        0 => Ok(()),
        refused => Err(io::Error::other(format!("{refused} writes were refused"))),
    }
}

/// Runs `operation` while a client of each member puts a key every 10 ms.
fn measure(
    cluster: &Cluster,
    operation: impl FnOnce() -> io::Result<()>,
) -> io::Result<Disturbance> {
    let term = || {
        let mut terms = cluster.members.iter().map(|it| it.metric("quorate_term"));
        terms.try_fold(0.0, |highest, term| term.map(|term| term.max(highest)))
    };
    let (before, stop) = (term()?, AtomicBool::new(false));
    let probe = |address| -> io::Result<Duration> {
        let (mut client, mut slowest) = (Client::connect(address)?, Duration::ZERO);
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            client.call("PUT", "/v2/keys/probe?value=x")?;
            slowest = slowest.max(began.elapsed());
            thread::sleep(Duration::from_millis(10));
        }
        Ok(slowest)
    };
    thread::scope(|scope| {
        let spawn = |address| scope.spawn(move || probe(address));
        let probes: Vec<_> = cluster.addresses().into_iter().map(spawn).collect();
        let began = Instant::now();
        let took = operation().map(|()| began.elapsed());
        // Long enough for a delayed election to show.
        thread::sleep(Duration::from_secs(3));
        stop.store(true, Ordering::Relaxed);
        let mut slowest_put = Duration::ZERO;
        for probe in probes {
            slowest_put = slowest_put.max(probe.join().expect("a probe does not panic")?);
        }
        Ok(Disturbance {
            took: took?,
            slowest_put,
            new_terms: term()? - before,
        })
    })
}

/// Waits until every member has removed the keys, and its watches have caught up.
fn wait_until_removed(cluster: &Cluster) -> io::Result<()> {
    let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(50));
    for member in &cluster.members {
        let is_removed = || match member.metric("etcd_debugging_mvcc_keys_total") {
            Ok(keys) if keys > 1.0 => None,
            result => Some(result),
        };
        wait.blocking("the keys are removed", is_removed)??;
        Client::connect(member.address)?.call("GET", "/v2/keys/probe?wait=true")?;
    }
    Ok(())
}

fn in_parallel(count: usize, work: impl Fn(usize) -> io::Result<()> + Sync) -> io::Result<()> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|n| scope.spawn(move || work(n))).collect();
        threads
            .into_iter()
            .try_for_each(|it| it.join().expect("a client does not panic"))
    })
}

/// A connection that discards bodies. Any status but 2xx is an error.
struct Client(blocking::Client);

impl Client {
    fn connect(address: SocketAddr) -> io::Result<Self> {
        blocking::Client::connect(address, TIMEOUT).map(Self)
    }

    /// Sends a request and reads the response head.
    fn start(&mut self, method: &str, target: &str) -> io::Result<Response> {
        let head = self.0.open(method, target, &[], "")?;
        if !head.is_done() {
            return Err(io::Error::other(format!("{method} {target}: {head:?}")));
        }
        Ok(head)
    }

    fn call(&mut self, method: &str, target: &str) -> io::Result<()> {
        let head = self.start(method, target)?;
        self.0.body(&head, |_| {})
    }
}
