//! Measures the time, disk writes and memory that large and small v3 values cost one member.

use std::io;
use std::time::Duration;

use quorate_benches::cluster::Site;
use quorate_benches::server::Server;
use quorate_harness::memory;

use crate::contender::{Contender, etcd_name};
use crate::page::{comparison, count, table};
use crate::settings::Settings;
use crate::tool;

const VALUE_BYTES: u64 = 4096;
const SMALL_VALUE_BYTES: u64 = 100;

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let (large, small) = (large_values(settings)?, small_values(settings)?);
    Ok(format!("{large}\n{small}\nOne run each."))
}

fn small_values(settings: &Settings) -> io::Result<String> {
    let keys = settings.keys;
    let command = format!(
        "put --conns=4 --clients=256 --key-size=16 --key-space-size={keys} \
         --val-size={SMALL_VALUE_BYTES} --total={keys} --sequential-keys"
    );
    let (mut loaded, mut seconds, mut restarted) = (Vec::new(), Vec::new(), Vec::new());
    for mut contender in Contender::v3_pair(settings, 1, &Site::LOOPBACK)? {
        let member = &contender.cluster.members[0];
        tool::run(settings, &contender, member, &command, keys)?;
        settled_writes(member)?;
        let member = &mut contender.cluster.members[0];
        loaded.push(member.resident()? as f64 / keys as f64);
        seconds.push(member.restart()?.as_secs_f64());
        restarted.push(member.resident()? as f64 / keys as f64);
    }
    let rows = [
        comparison("Resident memory per key", &loaded, "bytes"),
        comparison("Restart after `kill -9`", &seconds, "s"),
        comparison(
            "Resident memory per key after the restart",
            &restarted,
            "bytes",
        ),
    ];
    let (keys, etcd) = (count(keys), etcd_name(&settings.etcd3)?);
    let heading = format!("{keys} values of {SMALL_VALUE_BYTES} bytes | quorate | {etcd} | Ratio");
    Ok(table(&heading, &rows))
}

fn large_values(settings: &Settings) -> io::Result<String> {
    let keys = settings.keys / 4;
    // For each of the `labels` below, quorate's value and then etcd's.
    let mut figures = [const { Vec::new() }; 8];
    for mut contender in Contender::v3_pair(settings, 1, &Site::LOOPBACK)? {
        // Returns the microseconds per put, and the written bytes as a multiple of the values.
        let put = |contender: &Contender, total: u64, is_sequential: bool| {
            let member = &contender.cluster.members[0];
            let command = format!(
                "put --conns=4 --clients=64 --key-size=16 --key-space-size={keys} \
                 --val-size={VALUE_BYTES} --total={total} --sequential-keys={is_sequential}"
            );
            let before = member.written()?;
            let rate = tool::run(settings, contender, member, &command, total)?.rate;
            let written = settled_writes(member)? - before;
            io::Result::Ok((1e6 / rate, written as f64 / (total * VALUE_BYTES) as f64))
        };
        let (loading, _) = put(&contender, keys, true)?;
        let (overwriting, written) = put(&contender, keys / 3, false)?;
        let member = &contender.cluster.members[0];
        let relative = |bytes: u64| bytes as f64 / (keys * VALUE_BYTES) as f64;
        let heap = relative(memory(member.process(), "RssAnon:")?);
        let resident = relative(member.resident()?);
        let restart = contender.cluster.members[0].restart()?.as_secs_f64();
        let restarted = relative(contender.cluster.members[0].resident()?);
        settled_writes(&contender.cluster.members[0])?;
        let (_, sustained) = put(&contender, keys, false)?;
        let values = [
            loading,
            overwriting,
            written,
            sustained,
            heap,
            resident,
            restart,
            restarted,
        ];
        for (column, value) in figures.iter_mut().zip(values) {
            column.push(value);
        }
    }
    let labels = [
        ("Time per put, loading", "µs"),
        ("Time per put, overwriting a third", "µs"),
        ("Bytes written per overwrite, ÷ the value", "×"),
        ("The same over one further overwrite per key", "×"),
        ("Heap, ÷ the values", "×"),
        ("Resident memory with mapped files, ÷ the values", "×"),
        ("Restart after `kill -9`", "s"),
        ("Resident memory after the restart, ÷ the values", "×"),
    ];
    let rows = labels.iter().zip(&figures);
    let rows: Vec<_> = rows
        .map(|((name, unit), it)| comparison(name, it, unit))
        .collect();
    let (keys, etcd) = (count(keys), etcd_name(&settings.etcd3)?);
    let heading = format!("{keys} values of 4 KiB | quorate | {etcd} | Ratio");
    Ok(table(&heading, &rows))
}

/// Waits until the member writes less than 1 MiB in half a second, and returns its total of bytes.
fn settled_writes(member: &Server) -> io::Result<u64> {
    let mut before = member.written()?;
    for _ in 0..120 {
        std::thread::sleep(Duration::from_millis(500));
        let now = member.written()?;
        if now - before < 1 << 20 {
            return Ok(now);
        }
        before = now;
    }
    Err(io::Error::other("the member keeps writing without load"))
}
