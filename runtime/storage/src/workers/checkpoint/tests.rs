//! How checkpoints, purges, defragmentations and outgoing snapshots affect each other.

use std::fs;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use prometheus_client::registry::Registry;
use quorate_core::Config;
use quorate_core::membership::ClusterFormat;
use quorate_core::snapshot::TransferLimits;
use quorate_core::space::{MergePolicy, SpaceLimits};
use quorate_core::store::{Operation, Settings};
use quorate_core::wal::WalLimits;

use super::*;
use crate::collector::Collected;
use crate::disk::{Disk, Limits};
use crate::layout::Layout;
use crate::metrics::Metrics;
use crate::shared::Links;
use crate::testing::{DiskSpace, Scratch, apply, put};

const GENERATION: u64 = 1;
const AMPLE_BYTES: u64 = 1 << 40;

struct Member {
    worker: Checkpointer,
    store: Store,
    reports: Receiver<Report>,
    space: DiskSpace,
    available_bytes: Arc<AtomicU64>,
    _scratch: Scratch,
}

impl Member {
    /// Has one checkpoint with a value file. A collection advances only when the test steps it.
    fn new() -> Self {
        let (scratch, space) = (Scratch::new(), DiskSpace::default());
        let available_bytes = Arc::new(AtomicU64::new(AMPLE_BYTES));
        let available = Arc::clone(&available_bytes);
        space.report_available(move || available.load(Ordering::Relaxed));
        let limits = Limits {
            uses_threads: false,
            ..Limits::default()
        };
        let layout = Layout::new(scratch.path().to_owned(), Disk::new(space.clone(), limits));
        let (sender, reports) = mpsc::channel();
        let links = Links {
            send: Box::new(move |report| drop(sender.send(report))),
            metrics: Arc::new(Metrics::registered(&mut Registry::default())),
        };
        let mut member = Self {
            worker: new_worker(layout, links),
            store: Store::new(),
            reports,
            space,
            available_bytes,
            _scratch: scratch,
        };
        let checkpoint = member.overwrite();
        member.step([checkpoint]);
        member
    }

    /// Writes a key, and returns the request for its checkpoint.
    fn overwrite(&mut self) -> CheckpointMail {
        apply(&mut self.store, put("/key", vec![b'x'; 2000]));
        CheckpointMail::Write(Box::new(self.store.take_changes()))
    }

    fn step<const N: usize>(&mut self, mail: [CheckpointMail; N]) {
        self.worker.step(Instant::default(), &mut mail.into());
    }

    fn purge(&mut self) {
        self.step([CheckpointMail::Purge(self.worker.summary.last().index)]);
        for _ in 0..10_000 {
            if self.worker.purge.is_none() {
                return;
            }
            // The merge has its own thread.
            thread::sleep(Duration::from_millis(1));
            self.worker.step_collection();
            self.step([]);
        }
        panic!("stuck: {:?}", self.worker.shared.purge_error.load());
    }

    fn take_failed_checkpoint(&self) -> Changes {
        for report in self.reports.try_iter() {
            if let Report::Input(Input::CheckpointFailed { changes }) = report {
                return changes;
            }
        }
        panic!("no checkpoint has failed");
    }
}

fn new_worker(layout: Layout, links: Links) -> Checkpointer {
    fs::create_dir(layout.history().path()).expect("made");
    let tables = layout.create_tables(GENERATION).expect("made");
    layout.set_generation(GENERATION).expect("stored");
    layout.finish_formatting().expect("stored");
    let shared = Arc::new(Shared::new(layout.clone(), &tables, 1, 1 << 30, links));
    shared.format_gate.require(ClusterFormat::V5);
    let config = Config::default();
    let policies = Policies {
        space: SpaceLimits::new(&config, &WalLimits::default(), 0),
        merges: MergePolicy::new(&config),
        transfer: TransferLimits::default(),
    };
    let (directory, history) = (layout.tables(GENERATION), Arc::clone(&shared.history));
    let incoming = Incoming::new(layout, GENERATION, history, &policies.transfer);
    let (store, incoming) = (Store::new(), Arc::new(incoming));
    Checkpointer::new(tables, directory, &store, &shared, &incoming, policies)
}

#[test]
fn the_replica_learns_before_the_first_checkpoint_that_there_will_be_reports() {
    let first = Member::new().reports.try_recv().expect("a report");
    assert!(matches!(
        first,
        Report::Input(Input::CheckpointProgress { done: 0, .. })
    ));
}

/// A writer leaves such a file if it can neither rename nor remove it.
#[test]
fn a_purge_removes_an_unfinished_value_file() {
    let mut member = Member::new();
    let unfinished = member.worker.directory.join("values/0000000099.new");
    fs::write(&unfinished, "secret").expect("written");
    member.purge();
    assert!(!unfinished.exists());
}

/// Without the marker, the next start would report the slice as lost.
#[test]
fn a_slice_stays_marked_as_evicted_if_a_purge_precedes_the_retry_of_its_checkpoint() {
    let mut member = Member::new();
    let settings = Settings {
        slice_bytes: 1,
        ..Settings::default()
    };
    apply(&mut member.store, Operation::Configure(settings));
    let checkpoint = member.overwrite();
    member.available_bytes.store(0, Ordering::Relaxed);
    member.space.set_scarce(true);
    member.step([checkpoint]);
    let changes = member.take_failed_checkpoint();
    let slice = changes.closed[0].info.id;
    assert!(history::is_evicted(&member.worker.history, slice));

    member.available_bytes.store(AMPLE_BYTES, Ordering::Relaxed);
    member.space.set_scarce(false);
    member.purge();
    member.step([CheckpointMail::Write(Box::new(changes))]);
    assert_eq!(member.worker.summary.last(), member.store.applied());
    assert!(history::is_evicted(&member.worker.history, slice));
}

#[test]
fn a_purge_does_not_repeat_a_defragmentation_that_has_failed() {
    let mut member = Member::new();
    let applied = member.store.applied().index;
    let defragment = |number| CheckpointMail::Defragment(Defragmentation { number, applied });
    member.step([defragment(1)]);
    assert!(member.worker.purge.is_some(), "the first one runs");

    // The failure of the second request's checkpoint ends both.
    member.space.set_scarce(true);
    let checkpoint = member.overwrite();
    member.step([defragment(2), checkpoint, CheckpointMail::Purge(applied)]);
    let ended = member.worker.shared.defragmented.load();
    assert!(matches!(**ended, (2, Err(_))));
    assert!(member.worker.defragmentation.is_none());
}

#[test]
fn a_collection_gets_its_turn_before_a_snapshot_is_aborted_for_space() {
    let mut member = Member::new();
    let _snapshot = member.worker.pin_snapshot().expect("pinned");
    let find_pinned_values = |member: &mut Member| {
        member.worker.reclaimer.on_collected(Collected {
            pinned_bytes: 2000,
            ..Collected::default()
        });
        member.step([]);
    };
    let is_aborted = |member: &Member| member.worker.tables.iter().any(Tables::is_closing);
    member.available_bytes.store(0, Ordering::Relaxed);
    find_pinned_values(&mut member);
    assert!(!is_aborted(&member));
    assert!(member.worker.has_collection_work());

    while member.worker.has_collection_work() {
        member.worker.step_collection();
    }
    member.step([]);
    find_pinned_values(&mut member);
    assert!(is_aborted(&member), "the collection has freed nothing");
}
