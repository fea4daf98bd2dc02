//! Measures how long writes at the other members pause when the leader fails, and how many fail.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

use quorate_benches::cluster::Site;
use quorate_harness::{Signal, blocking};

use crate::contender::{Contender, etcd_name};
use crate::link::{FAR, Link, NEAR};
use crate::page::{comparison, table};
use crate::settings::Settings;

const PUT_INTERVAL: Duration = Duration::from_millis(5);

/// The puts that must succeed before the signal, and of those that begin after it.
const PUTS: usize = 100;

const RUN_TIME_MAX: Duration = Duration::from_secs(15);

#[rustfmt::skip]
const CASES: [(&str, Signal, usize, u64, usize); 5] = [
    // What happens to the leader, members, round trip in ms, rounds.
    ("Killed", Signal::KILL, 3, 0, 21),
    ("Killed", Signal::KILL, 5, 0, 7),
    ("Killed", Signal::KILL, 3, 30, 7),
    ("Stopped", Signal::TERM, 3, 0, 7),
    ("Frozen", Signal::STOP, 3, 0, 7),
];

struct Put {
    began: Instant,
    /// `None` if it failed.
    succeeded: Option<Instant>,
}

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let (link, mut rows) = (Link::new()?, Vec::new());
    for (name, signal, members, round_trip, rounds) in CASES {
        let mut site = Site::LOOPBACK;
        if round_trip > 0 {
            (site.listening, site.advertised) = (NEAR, FAR);
            link.set_round_trip(round_trip);
        }
        let label = format!("{name} | {members} | {round_trip} ms | {rounds}");
        println!("{label}");
        let (mut pauses, mut failures) = ([Vec::new(), Vec::new()], [0, 0]);
        for _ in 0..rounds {
            let pair = Contender::v3_pair(settings, members, &site)?;
            for (position, contender) in pair.into_iter().enumerate() {
                let (pause, failed) = measure(&contender, signal)?;
                println!("  {:12} {pause:.0?}, {failed} failed", contender.name);
                pauses[position].push(pause);
                failures[position] += failed;
            }
        }
        let medians = pauses.map(|mut it| {
            it.sort_unstable();
            it[rounds / 2].as_secs_f64() * 1000.0
        });
        let [ours, etcd] = failures;
        rows.push(format!(
            "{} | {ours} ({etcd})",
            comparison(&label, &medians, "ms")
        ));
    }
    let etcd = etcd_name(&settings.etcd3)?;
    let heading = format!(
        "Leader | Members | Round trip | Rounds | quorate | {etcd} | Ratio | Failed puts (etcd)"
    );
    Ok(table(&heading, &rows))
}

/// Returns the longest time between two successful puts, and the number of failed ones.
fn measure(contender: &Contender, signal: Signal) -> io::Result<(Duration, usize)> {
    let leader = contender.cluster.leader()?;
    let mut others = contender.cluster.addresses();
    others.retain(|&it| it != leader.address);
    let (sender, results) = mpsc::channel();
    let mut puts = Vec::new();
    let mut write = || {
        let began = Instant::now();
        for &address in others.iter().cycle() {
            let sender = sender.clone();
            thread::spawn(move || sender.send(put(address)));
            thread::sleep(PUT_INTERVAL);
            puts.extend(results.try_iter());
            let is_new = |it: &&Put| it.began >= began && it.succeeded.is_some();
            if puts.iter().filter(is_new).count() >= PUTS {
                return Ok(());
            }
            if began.elapsed() > RUN_TIME_MAX {
                break;
            }
        }
        Err(io::Error::other(format!(
            "{} takes no writes",
            contender.name
        )))
    };
    write()?;
    let process = leader.member.process.as_ref();
    process.ok_or(io::ErrorKind::NotFound)?.signal(signal)?;
    write()?;
    // A put that returns late must not count as a pause in which none was sent.
    let end = Instant::now();
    drop(sender);
    puts.extend(results);
    let mut successes = Vec::from_iter(puts.iter().filter_map(|it| it.succeeded));
    successes.sort_unstable();
    let gaps = successes
        .windows(2)
        .filter(|it| it[1] <= end)
        .map(|it| it[1] - it[0]);
    Ok((gaps.max().unwrap_or_default(), puts.len() - successes.len()))
}

fn put(address: SocketAddr) -> Put {
    let began = Instant::now();
    let response = blocking::ask(address, "POST", "/v3/kv/put", r#"{"key":"YQ=="}"#);
    Put {
        began,
        succeeded: response.is_ok_and(|it| it.is_done()).then(Instant::now),
    }
}
