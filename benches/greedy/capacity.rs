//! Fills a cluster, overwrites random keys, reads it whole, restarts a member, deletes and reloads
//! everything, and replaces a member under load. The server may be etcd.

use std::fs::{self, File};
use std::hash::RandomState;
use std::hint::black_box;
use std::io::{BufReader, Read as _};
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_benches::load;
use quorate_benches::server::{Server, io_counter};
use quorate_harness::{Wait, blocking, memory};
use quorate_load::{Api, Plan};
use tokio::time::sleep;

use super::Result;
use super::capacity_phases::{self as phases, Outcome};
use super::rig::{Measured, Rig};

/// How long loading, a restart or a rejoin may take.
const TIMEOUT: Duration = Duration::from_secs(1800);
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(60);

/// The puts beside a phase continue for this long after it.
const AFTERMATH: Duration = Duration::from_secs(1);

/// A member has rejoined once it lacks less than this many seconds of the load.
const LAG_SECONDS: f64 = 0.5;

pub(crate) async fn run(rig: &mut Rig, keys: usize) -> Result<Measured> {
    let value_bytes = rig.arguments.value_size;
    let duration = Duration::from_secs(rig.arguments.seconds.unwrap_or(600));
    let mut plan = load::puts(rig.arguments.clients, keys, value_bytes);
    (plan.duration, plan.reconnects) = (TIMEOUT, true);

    plan.random = Some(RandomState::new());
    let is_quorate = rig.leader().metric("quorate_term").is_ok();

    phase(rig, "load", async |rig| phases::load(rig, keys).await).await?;
    let overwritten = overwrite(rig, plan.clone(), duration / 2).await?;
    rig.record(&overwritten);
    let in_txns = async |rig: &Rig| phases::overwrite(rig, keys, duration / 2).await;
    phase(rig, "overwrite in transactions", in_txns).await?;
    phase(rig, "list", async |rig| phases::list(rig, keys).await).await?;
    phase(rig, "snapshot", phases::snapshot).await?;
    if is_quorate {
        phase(rig, "du", async |rig| phases::du(rig)).await?;
    }
    let restarted = measure_restart(rig, keys).await?;
    rig.record(&restarted);
    if is_quorate {
        phase(rig, "resume", async |rig| {
            phases::resume_quiet_watches(rig, keys).await
        })
        .await?;
    }
    let reloaded = delete_and_reload(rig, keys, is_quorate).await?;
    if rig.cluster.members.len() == 1 {
        return Ok(reloaded);
    }
    rig.record(&reloaded);
    let rate = rig.arguments.rate.unwrap_or(overwritten.puts.rate() / 2.0);
    replace(rig, plan, rate, duration / 10).await
}

async fn phase(rig: &mut Rig, name: &str, run: impl AsyncFnOnce(&Rig) -> Outcome) -> Result<()> {
    let measured = measure_phase(rig, name, run).await?;
    rig.record(&measured);
    Ok(())
}

/// Runs a phase beside a client that puts at every member.
async fn measure_phase(
    rig: &mut Rig,
    name: &str,
    run: impl AsyncFnOnce(&Rig) -> Outcome,
) -> Result<Measured> {
    let (bystander, began, mut miss) = (rig.light_bystander(Api::V3), Instant::now(), None);
    let case = async {
        let text = run(rig)
            .await?
            .unwrap_or_else(|text| miss.insert(text).clone());
        let text = format!("{name} in {:.1?}, {text}; beside it", began.elapsed());
        sleep(AFTERMATH).await;
        Ok((text, ()))
    };
    let measured = describe(rig, rig.measure_beside(bystander, case).await?);
    rig.misses.extend(miss);
    measured
}

/// The leader must serve puts during a follower's restart, and a lone member right after its own.
async fn measure_restart(rig: &mut Rig, keys: usize) -> Result<Measured> {
    let (value_bytes, mut plan) = (rig.arguments.value_size, load::puts(1, 1, 1));
    plan.rate = Some(100.0);
    let during =
        (rig.cluster.members.len() > 1).then(|| rig.heavy_bystander(Api::V3, plan.clone()));
    let text = restart(rig.follower(), keys, value_bytes)?;
    let bystander = during.unwrap_or_else(|| rig.heavy_bystander(Api::V3, plan));
    let case = async {
        sleep(AFTERMATH).await;
        Ok((text, ()))
    };
    describe(rig, rig.measure_beside(bystander, case).await?)
}

/// The reload begins at once, while the members still save the delete.
async fn delete_and_reload(rig: &mut Rig, keys: usize, frees_memory: bool) -> Result<Measured> {
    let began = Instant::now();
    phases::delete(rig).await?;
    let name = format!("delete, with a pause of {:.1?}; reload", began.elapsed());
    let reload = async |rig: &Rig| {
        if !frees_memory {
            return phases::load(rig, keys).await;
        }
        let (loaded, freed) =
            tokio::try_join!(phases::load(rig, keys), phases::await_freeing(rig))?;
        Ok(match (loaded, freed) {
            (Ok(loaded), Ok(freed)) => Ok(format!("{loaded}, {freed}")),
            (Ok(loaded) | Err(loaded), Ok(freed) | Err(freed)) => Err(format!("{loaded}, {freed}")),
        })
    };
    measure_phase(rig, &name, reload).await
}

/// Runs `plan` for `duration`, and adds each member's write amplification to the outcome.
async fn overwrite(rig: &Rig, mut plan: Plan, duration: Duration) -> Result<Measured> {
    plan.duration = duration;
    let (members, value_bytes) = (&rig.cluster.members, plan.value_bytes as f64);
    let before = Vec::from_iter(members.iter().map(Server::written));
    let mut measured = describe(rig, rig.measure_load("overwrite", Api::V3, plan).await?)?;
    measured.outcome += "; bytes written per byte overwritten:";
    for (member, before) in members.iter().zip(before) {
        let written = (member.written()? - before?) as f64;
        let ratio = written / (measured.puts.succeeded as f64 * value_bytes);
        measured.outcome += &format!(" {ratio:.2}");
    }
    Ok(measured)
}

/// Kills and restarts `member`, and describes its CPU time and reading until it serves a range.
fn restart(member: &mut Server, keys: usize, value_bytes: usize) -> Result<String> {
    member.kill()?;
    let least = read_and_copy(&member.member.data_dir, keys, value_bytes)?;
    let began = Instant::now();
    member.revive()?;
    let read = || Ok(member.call("kv/range", r#"{"key":"YQ=="}"#).is_ok());
    member.until(Wait::up_to(TIMEOUT), "a read", read)?;
    let took = began.elapsed();
    let cpu = member.processor_time()?.div_duration_f64(least);
    let read = io_counter(member.process(), "rchar: ")? as f64 / (keys * value_bytes) as f64;
    Ok(format!(
        "restart after kill -9 in {took:.1?}, {cpu:.2} times the CPU time of reading and copying \
         the values, read {read:.2} times the values"
    ))
}

/// The CPU time of the least that a restart does: reading `count` values from the files below
/// `directory`, each into an allocation of its own.
fn read_and_copy(directory: &Path, count: usize, value_bytes: usize) -> Result<Duration> {
    let cpu_time = || -> Result<Duration> {
        let text = fs::read_to_string("/proc/thread-self/schedstat")?;
        let nanos = text.split(' ').next().unwrap_or_default();
        Ok(Duration::from_nanos(nanos.parse()?))
    };
    let (began, mut paths) = (cpu_time()?, vec![directory.to_owned()]);
    let (mut values, mut value) = (Vec::new(), vec![0; value_bytes]);
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                paths.push(entry?.path());
            }
            continue;
        }
        let mut file = BufReader::with_capacity(1 << 20, File::open(path)?);
        while values.len() < count && file.read_exact(&mut value).is_ok() {
            values.push(value.clone());
        }
    }
    black_box(&values);
    Ok(cpu_time()? - began)
}

/// Replaces a follower with an empty member, which must then keep up for `keep_up`.
async fn replace(rig: &mut Rig, mut plan: Plan, rate: f64, keep_up: Duration) -> Result<Measured> {
    let old = rig.follower();
    let id = &old.call("maintenance/status", "{}")?.document()["header"]["member_id"];
    let url = old.member.peer_url();
    old.kill()?;
    fs::remove_dir_all(&old.member.data_dir)?;
    old.member
        .flags
        .push("--initial-cluster-state=existing".into());
    // etcd refuses membership changes until its peers have been connected for a while.
    let wait = Wait::up_to(MEMBERSHIP_TIMEOUT).every(Duration::from_millis(100));
    for (path, json) in [
        ("cluster/member/remove", format!(r#"{{"ID":{id}}}"#)),
        ("cluster/member/add", format!(r#"{{"peerURLs":["{url}"]}}"#)),
    ] {
        wait.blocking(path, || rig.leader().call(path, &json).ok())?;
    }

    let sent_before = snapshots_sent(rig.leader())?;
    plan.rate = Some(rate);
    let (bystander, began) = (rig.heavy_bystander(Api::V3, plan), Instant::now());
    rig.follower().revive()?;
    let case = async {
        rig.await_catch_up(rate * LAG_SECONDS, TIMEOUT)?;
        let took = began.elapsed();
        // A member that falls behind again would need another snapshot.
        sleep(keep_up).await;
        rig.await_catch_up(rate * LAG_SECONDS, TIMEOUT)?;
        Ok((format!("rejoin at {rate:.0}/s, after {took:.1?}"), ()))
    };
    let mut measured = describe(rig, rig.measure_beside(bystander, case).await?)?;
    let snapshots = snapshots_sent(rig.leader())? - sent_before;
    measured.outcome += &format!("; {snapshots:.0} snapshots");
    rig.require(snapshots <= 1.0, "the new member needed a second snapshot");
    Ok(measured)
}

/// Adds the rate of the puts and the members' memory to the outcome.
fn describe(rig: &Rig, mut measured: Measured) -> Result<Measured> {
    let (puts, outcome) = (&measured.puts, &mut measured.outcome);
    let p99 = Duration::from_nanos(puts.service_time.value_at_quantile(0.99));
    *outcome += &format!(
        ": {} puts, {:.0}/s, p99 {p99:.0?}",
        puts.succeeded,
        puts.rate()
    );
    *outcome += &format!(
        ", {} refused, {} without a response",
        puts.refused, puts.failed
    );
    for server in &rig.cluster.members {
        let heap = memory(server.process(), "RssAnon:")? >> 20;
        let (name, peak) = (&server.member.name, server.peak()? >> 20);
        *outcome += &format!("; {name}: heap {heap} MiB, peak resident {peak} MiB");
    }
    Ok(measured)
}

/// The snapshots that `member` has sent to all peers. The metric has no series before the first.
fn snapshots_sent(member: &Server) -> Result<f64> {
    let metrics = blocking::ask(member.address, "GET", "/metrics", "")?.body;
    let lines = metrics.lines();
    let series = lines.filter(|it| it.starts_with("etcd_network_snapshot_send_success"));
    let counts = series.filter_map(|it| it.rsplit_once(' '));
    Ok(counts
        .map(|(_, count)| count.parse::<f64>())
        .sum::<Result<_, _>>()?)
}
