//! Measures three members with the network and disk latency of real deployments.

use std::io;
use std::process::Command;
use std::time::Duration;

use quorate_benches::cluster::Site;

use crate::contender::{Contender, etcd_name};
use crate::link::{FAR, Link, NEAR};
use crate::page::table;
use crate::sample::Metric::{P50, Rate};
use crate::sample::{Sample, interleave};
use crate::settings::Settings;
use crate::tool;

/// Names the section for the copy of this program that runs in a network namespace.
pub(crate) const ISOLATED: &str = "QUORATE_BENCH_ISOLATED";

/// The requests of one row of the table.
#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    clients: u64,
    /// The size of each put's value, or `None` for gets.
    put_bytes: Option<u64>,
    is_at_follower: bool,
}

const fn at_leader(name: &'static str, clients: u64, put_bytes: Option<u64>) -> Load {
    Load {
        name,
        clients,
        put_bytes,
        is_at_follower: false,
    }
}

const fn at_follower(name: &'static str, clients: u64, put_bytes: Option<u64>) -> Load {
    Load {
        is_at_follower: true,
        ..at_leader(name, clients, put_bytes)
    }
}

const PUT: Load = at_leader("put, 16 clients", 16, Some(256));
const MANY_PUTS: Load = at_leader("put, 256 clients", 256, Some(256));
const FORWARDED_PUT: Load = at_follower("put at a follower, 16 clients", 16, Some(256));
const LARGE_PUT: Load = at_leader("32 KiB put, 64 clients", 64, Some(32 << 10));
const LOSSY_PUT: Load = at_leader("8 KiB put, 16 clients, 1% packet loss", 16, Some(8 << 10));
const GET: Load = at_leader("get, 16 clients", 16, None);
const FOLLOWER_GET: Load = at_follower("get at a follower, 16 clients", 16, None);

/// Round trip in ms, added time per sync in ms, packet loss in percent, and TCP's congestion
/// control unless it is the system's default.
type Conditions = (u64, u64, u64, Option<&'static str>);

#[rustfmt::skip]
const SITES: [(Conditions, &[Load]); 5] = [
    ((30, 0, 0, None), &[PUT, MANY_PUTS, FORWARDED_PUT, LARGE_PUT, GET, FOLLOWER_GET]),
    ((30, 0, 1, Some("BBR")), &[LOSSY_PUT]),
    ((30, 0, 1, Some("Cubic")), &[LOSSY_PUT]),
    ((2, 2, 0, None), &[PUT, MANY_PUTS, FORWARDED_PUT, LARGE_PUT, GET]),
    ((0, 8, 0, None), &[PUT, MANY_PUTS]),
];

/// Runs a section in a copy of the program, which has a network namespace of its own.
pub(crate) fn isolate(section: &str) -> io::Result<()> {
    let status = Command::new("unshare")
        .args(["--map-root-user", "--net"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(ISOLATED, section)
        .status()?;
    match status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "the isolated run ended with {status}"
        ))),
    }
}

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let (link, mut rows) = (Link::new()?, Vec::new());
    for ((round_trip, sync, loss, congestion_control), loads) in SITES {
        link.set_loss(loss);
        link.set_congestion_control(congestion_control)?;
        let tcp = congestion_control.map_or_else(String::new, |it| format!(", TCP with {it}"));
        let mut site = Site::LOOPBACK;
        site.sync_delay = Duration::from_millis(sync);
        if round_trip > 0 {
            (site.listening, site.advertised) = (NEAR, FAR);
            link.set_round_trip(round_trip);
        }
        let mut contenders = Vec::from(Contender::v3_pair(settings, 3, &site)?);
        contenders.extend(Contender::baseline(settings, 3, &site)?);
        let measure = |it: &Contender, load| measure(settings, it, load, round_trip + sync);
        // A first run of puts, whose result is discarded.
        for contender in &contenders {
            measure(contender, PUT)?;
        }
        for &load in loads {
            let label = format!("{round_trip} ms | {sync} ms | {}{tcp}", load.name);
            println!("{label}");
            let samples = interleave(settings.rounds, &contenders, |it| measure(it, load))?;
            let rates = Rate.compare(&samples[0], &samples[1]);
            let latency = P50.beside_etcd(&samples);
            let baseline = settings.baseline_cell(Rate, &samples);
            rows.push(format!("{label} | {rates} | {latency}{baseline}"));
        }
    }
    let etcd = etcd_name(&settings.etcd3)?;
    let baseline = settings.baseline_heading();
    let heading =
        format!("Round trip | Sync | Workload | quorate | {etcd} | Ratio | p50 (etcd){baseline}");
    let method = format!("Medians of {} rounds.", settings.rounds);
    Ok([table(&heading, &rows), method].join("\n"))
}

fn measure(
    settings: &Settings,
    contender: &Contender,
    load: Load,
    latency_millis: u64,
) -> io::Result<Sample> {
    let clients = load.clients;
    let member = match load.is_at_follower {
        true => contender.follower()?,
        false => contender.cluster.leader()?,
    };
    let (command, total_max) = match load.put_bytes {
        None => ("range /key".to_owned(), settings.v3_requests),
        Some(bytes) => (
            format!("put --key-size=16 --key-space-size=10000 --val-size={bytes}"),
            settings.v3_requests.min((32 << 20) / bytes),
        ),
    };
    // Enough requests for about a second on a server that needs one round trip and one sync.
    let total = (clients * 1000 / latency_millis).min(total_max);
    let command = format!("{command} --conns=4 --clients={clients} --total={total}");
    tool::run(settings, contender, member, &command, total)
}
