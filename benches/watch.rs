//! Measures the cost of watches during apply: many on one key, many idle, and one replaying
//! history.

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use quorate_benches::fixture::{Applier, key, put};
use quorate_core::store::{Filter, Path, WatchOutput, Watches};
use quorate_core::{V2Index, WatchId};

const VALUE_BYTES: usize = 100;

/// The default limits on open watches, on the events that one poll scans for lagging watches, and
/// on the parts of history that are cached after a read from disk.
const WATCHES_MAX: usize = 262_144;
const SCAN_MAX: usize = 1024;
const COLD_MAX: usize = 4;

const CHECKPOINT_PUTS: u64 = 10_000;

/// A put and the delivery of its event to watches that are up to date.
fn live(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("watch/put");
    for (name, on_key, on_others) in [
        ("nobody watches", 0, 0),
        ("1000 watch the key", 1000, 0),
        ("10,000 watch others", 0, 10_000),
    ] {
        let mut applier = Applier::new(20_000, VALUE_BYTES);
        let mut watches = Watches::new(WATCHES_MAX, SCAN_MAX, COLD_MAX, &applier.store);
        for number in 0..on_key + on_others {
            let path = key(if number < on_key { 0 } else { number + 1 });
            open(&mut watches, &applier, number as u64, path, None);
        }
        while watches.poll(&applier.store).is_some() {}
        group.throughput(Throughput::Elements(1));
        let mut count = 0;
        group.bench_function(name, |bencher| {
            bencher.iter_custom(|times| {
                let mut spent = Duration::ZERO;
                for _ in 0..times {
                    let command = put(key(0), VALUE_BYTES, None);
                    let began = Instant::now();
                    applier.apply(&command);
                    watches.applied(&applier.store);
                    let delivered = deliver_all(&mut watches, &applier);
                    spent += began.elapsed();
                    assert_eq!(delivered, on_key, "each event is delivered once");
                    count += 1;
                    if count % CHECKPOINT_PUTS == 0 {
                        applier.checkpoint();
                    }
                }
                spent
            });
        });
    }
    group.finish();
}

/// A watch that replays the whole history without finding a match.
fn replay_history(criterion: &mut Criterion) {
    let mut applier = Applier::new(1, VALUE_BYTES);
    let first = applier.store.revision().next();
    for number in 0..5000 {
        applier.apply(&put(key(number), VALUE_BYTES, None));
    }
    let mut group = criterion.benchmark_group("watch/laggard");
    group.throughput(Throughput::Elements(5000));
    group.bench_function("scans 5000 events", |bencher| {
        bencher.iter(|| {
            let mut watches = Watches::new(WATCHES_MAX, SCAN_MAX, COLD_MAX, &applier.store);
            let nothing = key(1_000_000);
            open(&mut watches, &applier, 1, nothing, Some(first));
            while watches.has_work() {
                assert_eq!(deliver_all(&mut watches, &applier), 0);
            }
        });
    });
    group.finish();
}

fn open(watches: &mut Watches, applier: &Applier, number: u64, path: Path, since: Option<V2Index>) {
    let filter = Filter {
        path,
        recursive: false,
    };
    // The number of events that the watch may deliver before its client must ask for more.
    let credit = u32::MAX;
    watches.open(&applier.store, WatchId(number), filter, since, credit);
}

/// Polls until the watches are idle, and returns the number of events delivered.
fn deliver_all(watches: &mut Watches, applier: &Applier) -> usize {
    let mut delivered = 0;
    while let Some(output) = watches.poll(&applier.store) {
        match output {
            WatchOutput::Notify { watches, .. } => delivered += watches.len(),
            WatchOutput::Watching { .. } | WatchOutput::Progress { .. } => {}
            WatchOutput::End { reason, .. } => panic!("ended: {reason:?}"),
            WatchOutput::ReadHistory { slice } => panic!("{slice} has left memory"),
        }
    }
    delivered
}

criterion_group!(watch, live, replay_history);
criterion_main!(watch);
