//! Measures what a checkpoint (a write of the store's changes to disk) costs at a million keys: the
//! bytes it writes, and the longest pause it causes.
//!
//! `cargo bench -p quorate-benches --bench checkpoint [-- --keys N]`. It first measures the store
//! alone, where a checkpoint only extracts the changes. It then runs a whole member in the
//! temporary directory, and reports the longest iteration of the driver, the loop that runs core.
#![allow(clippy::print_stdout, reason = "a bench prints")]

use std::error::Error;
use std::time::{Duration, Instant};

use quorate_benches::arguments::{is_bench, number};
use quorate_benches::fixture::{Applier, HOT_HISTORY_BYTES, key, put, short_history};
use quorate_benches::server::io_counter;
use quorate_core::rng::Rng;
use quorate_runtime::{Node, Options, start};

const VALUE_BYTES: usize = 100;

/// Keys changed between two checkpoints.
const CHANGED: [usize; 3] = [1, 5_000, 100_000];

const IN_FLIGHT: usize = 256;

const ROUNDS: usize = 5;

fn main() -> Result<(), Box<dyn Error>> {
    if !is_bench() {
        return Ok(());
    }
    let keys = number("--keys").unwrap_or(1_000_000);
    measure_store(keys);
    measure_member(keys)
}

/// Times the two steps of a checkpoint. In a member, only `take_changes` pauses the driver, and
/// another thread does the encoding.
fn measure_store(keys: usize) {
    let mut applier = Applier::new(keys, VALUE_BYTES);
    let mut rng = Rng::new(1);
    for changed in CHANGED {
        for number in random_keys(&mut rng, keys, changed) {
            applier.apply(&put(key(number), VALUE_BYTES, None));
        }
        let began = Instant::now();
        let changes = applier.store.take_changes();
        let pause = began.elapsed();
        let began = Instant::now();
        let bytes: usize = changes
            .encode()
            .map(|(key, row)| key.len() + row.map_or(0, |row| row.len()))
            .sum();
        let encoding = began.elapsed();
        println!(
            "store   {keys} keys, {changed:>6} changed: pause {pause:>9.1?}, {:>6} rows, \
             {bytes:>9} bytes, encoded in {encoding:>7.1?}",
            changes.len(),
        );
        applier
            .store
            .checkpointed(changes.applied, HOT_HISTORY_BYTES);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn measure_member(keys: usize) -> Result<(), Box<dyn Error>> {
    // What one put counts toward `checkpoint_bytes`: its key, its value and 64 bytes of IDs.
    let weight = key(0).len() + VALUE_BYTES + 64;
    for changed in &CHANGED[1..] {
        let directory = tempfile::tempdir()?;
        let mut options = Options::new(directory.path().join("data"));
        options.core.checkpoint_bytes = changed * weight;
        (options.scales_checkpoints, options.quota_bytes) = (false, None);
        let (node, running) = start(options).await?;
        // A single member becomes leader as soon as its vote is durable.
        while node.propose(short_history()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        write(&node, (0..keys).collect()).await?;
        settle(&node).await;

        let mut rng = Rng::new(1);
        let mut pauses = Vec::new();
        let (count_before, bytes_before) = node.metrics().checkpoints();
        let time_before = node.metrics().checkpoint_time();
        let disk_before = disk_writes();
        for _ in 0..ROUNDS {
            node.metrics().reset_pause();
            write(&node, random_keys(&mut rng, keys, *changed).collect()).await?;
            settle(&node).await;
            pauses.push(node.metrics().longest_pause());
        }
        let (count_after, bytes_after) = node.metrics().checkpoints();
        let count = (count_after - count_before).max(1);
        let took = (node.metrics().checkpoint_time() - time_before) / u32::try_from(count)?;
        pauses.sort();
        println!(
            "member  {keys} keys, {changed:>6} changed: {} bytes and {took:.1?} a checkpoint, over \
             {count}; {} bytes written to disk a checkpoint, log and compaction included; longest \
             pause {:.1?} (median {:.1?})",
            (bytes_after - bytes_before) / count,
            (disk_writes() - disk_before) / count,
            pauses[ROUNDS - 1],
            pauses[ROUNDS / 2],
        );
        running.stop().await?;
    }
    Ok(())
}

async fn write(node: &Node, keys: Vec<usize>) -> Result<(), Box<dyn Error>> {
    let mut writers = tokio::task::JoinSet::new();
    for chunk in keys.chunks(keys.len().div_ceil(IN_FLIGHT).max(1)) {
        let (node, chunk) = (node.clone(), chunk.to_vec());
        writers.spawn(async move {
            for number in chunk {
                node.propose(put(key(number), VALUE_BYTES, None)).await?;
            }
            Ok::<(), quorate_core::RequestError>(())
        });
    }
    while let Some(result) = writers.join_next().await {
        result??;
    }
    Ok(())
}

/// Waits until the number of checkpoints has not changed for half a second.
async fn settle(node: &Node) {
    let mut count = node.metrics().checkpoints();
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let now = node.metrics().checkpoints();
        if now == count {
            return;
        }
        count = now;
    }
}

fn random_keys(rng: &mut Rng, keys: usize, count: usize) -> impl Iterator<Item = usize> + '_ {
    (0..count)
        .map(move |_| usize::try_from(rng.below(keys as u64)).expect("a key number fits usize"))
}

/// The `write_bytes` of proc(5), or zero if unavailable. It counts dirtied page cache, and so
/// overstates small syncs.
fn disk_writes() -> u64 {
    io_counter(std::process::id(), "write_bytes: ").unwrap_or(0)
}
