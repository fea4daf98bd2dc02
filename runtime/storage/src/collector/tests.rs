//! Checkpoints with value files: what they write, what a collection keeps, and what loads again.

use std::fs;
use std::path::PathBuf;

use quorate_core::snapshot::Framer;
use quorate_core::store::Record;
use quorate_core::store::v3::KeyRange;
use quorate_core::store::{Operation, RowKind, Settings, SliceReader, Store};
use quorate_core::wal;

use super::*;
use crate::disk::{Disk, Limits};
use crate::files::Directory;
use crate::history::{self, index};
use crate::load::{load, load_lossy};
use crate::os::Os;
use crate::rows::Compaction;
use crate::snapshot::{FrameReader, SnapshotSource, Summary};
use crate::testing::{Corruption, DiskSpace, Scratch, apply, files_below, put};
use crate::values;

const VALUE_BYTES: u64 = 2000;

struct Member {
    scratch: Scratch,
    space: DiskSpace,
    store: Store,
    tables: Tables,
    pins: Pins,
}

fn value(number: u64) -> Vec<u8> {
    format!("<{number:08}>").repeat(200).into_bytes()
}

impl Member {
    /// History keeps about 20 overwrites, three per slice. Nothing compacts in the background,
    /// because `check` copies the files.
    fn new() -> Self {
        let (scratch, space) = (Scratch::new(), DiskSpace::default());
        fs::create_dir(scratch.path().join("history")).expect("made");
        let tables = Tables::open(&space.disk(), &scratch.path().join("tables"));
        let mut member = Self {
            tables: tables
                .and_then(|it| it.reopen(Compaction::Paused))
                .expect("opens"),
            pins: Pins::default(),
            store: Store::new(),
            scratch,
            space,
        };
        member.configure(|it| it.history_bytes = 80_000);
        member
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn history(&self) -> Directory {
        Directory::new(self.path("history"), self.space.disk())
    }

    fn files(&self) -> SliceFiles {
        SliceFiles::new(self.history(), Arc::clone(self.tables.values()))
    }

    /// The bytes read since the last call: of value files, and at most of one slice and one index.
    fn take_reads(&self) -> [u64; 3] {
        let [mut values, mut slice, mut index] = [0_u64; 3];
        for (path, bytes) in self.space.take_reads() {
            match path.extension().and_then(|it| it.to_str()) {
                Some("0") => slice = slice.max(bytes),
                Some("1") => index = index.max(bytes),
                Some(_) | None => values += bytes,
            }
        }
        [values, slice, index]
    }

    fn configure(&mut self, change: impl FnOnce(&mut Settings)) {
        let mut settings = Settings::default();
        change(&mut settings);
        apply(&mut self.store, Operation::Configure(settings));
    }

    fn put(&mut self, key: u64, number: u64) {
        apply(&mut self.store, put(&format!("/{key}"), value(number)));
    }

    fn checkpoint(&mut self) {
        self.checkpoint_with(Some(Writer::new(self.tables.values())));
    }

    fn checkpoint_with(&mut self, mut writer: Option<Writer>) {
        let changes = self.store.take_changes();
        for closed in &changes.closed {
            history::write(&self.history(), closed, writer.as_mut()).expect("written");
        }
        if let Some(writer) = &mut writer {
            for event in &changes.history {
                event
                    .event()
                    .node
                    .value
                    .iter()
                    .for_each(|it| writer.add_stored(it));
            }
        }
        (self.tables.ingest(writer, changes.split())).expect("ingested");
        history::remove_others(&mut self.history(), &changes.slices);
        self.store.checkpointed(changes.applied, 0);
    }

    fn start(&self, collection: Collection) -> Collector {
        Collector::start(self.plan(collection), &self.tables).expect("started")
    }

    fn collect(&self, collection: Collection) -> Collected {
        self.start(collection).join().expect("collected")
    }

    fn plan(&self, collection: Collection) -> Plan {
        Plan {
            collection,
            history: Arc::new(self.files()),
            history_start: (self.store.slices().next()).map_or(u64::MAX, |it| it.id.revision.0),
            pins: self.pins.clone(),
            older_views: Default::default(),
            batch_bytes: 10_000,
            has_lost_events: false,
        }
    }

    /// Collects all garbage, which may find corruption, and then repairs that as the checkpointer
    /// does. Returns whether the values had to be written from memory.
    fn repair(&self) -> bool {
        let collect = || self.start(Collection::Complete).join();
        let _ = collect();
        let needs_memory = collect().expect("collected").is_unrepaired;
        if needs_memory {
            let mut rows = self.store.encode().map(|(key, row)| (key, Some(row)));
            let writer = Some(Writer::new(self.tables.values()));
            self.tables.ingest(writer, &mut rows).expect("written");
            assert!(!collect().expect("collected").is_unrepaired);
        }
        needs_memory
    }

    fn lost_slices(&self) -> usize {
        let names = files_below(&self.path("history"));
        let is_marker = |name: &&PathBuf| name.extension().is_some_and(|it| it == "lost");
        names.iter().filter(is_marker).count()
    }

    fn has(&self, number: u64) -> bool {
        let text = &value(number)[..20];
        files_below(&self.path("tables/values")).iter().any(|name| {
            let bytes = fs::read(self.path("tables/values").join(name)).expect("readable");
            bytes.windows(text.len()).any(|window| window == text)
        })
    }

    /// Checks that a copy of the files has the last checkpoint, with all of its history.
    fn check(&self) -> Result<(), String> {
        let copy = Scratch::copy_of(self.scratch.path());
        let (disk, path) = (Os::disk(), copy.path().join("tables"));
        disk.verify_rows(&path).map_err(|error| error.to_string())?;
        let tables = Tables::open(&disk, &path).map_err(|error| error.what)?;
        let store = load(&tables)?;
        assert_eq!(store.hash(), self.store.hash());
        let files = SliceFiles::new(self.history(), Arc::clone(tables.values()));
        let survey = history::survey(&files.directory).expect("readable");
        let lost = history::verify(&files.directory, survey, tables.values(), store.slices());
        assert_eq!(lost.expect("readable"), []);
        for slice in store.slices() {
            let marker = history::lost_marker(&wal::slice::file_name(slice.id));
            if !files.directory.path().join(marker).exists() {
                let source = self.tables.source();
                let load = |it: &Record| it.load(&source).map(Record::from).map_err(|it| it.0);
                let events: Result<Vec<_>, _> =
                    history::read(&files, slice.id)?.iter().map(load).collect();
                assert!(slice.describes(&events?));
            }
        }
        Ok(())
    }
}

#[test]
fn each_value_is_written_once() {
    let mut member = Member::new();
    for number in 0..60 {
        member.put(number % 7, number);
        if number % 4 == 3 {
            member.checkpoint();
        }
    }
    assert_eq!(member.tables.values().usage().0, 60 * VALUE_BYTES);
    let mut rows = member.tables.rows().map(|row| row.expect("readable"));
    assert!(rows.all(|(_, row)| row.len() < 200));
    assert_eq!(member.check(), Ok(()));
}

#[test]
fn the_index_grows_with_the_files_and_a_start_reads_only_their_newest_lists() {
    let mut member = Member::new();
    member.configure(|it| it.slice_bytes = 200_000);
    for number in 0..2000 {
        member.put(number * number % 17, number);
        if number % 100 == 99 {
            member.checkpoint();
        }
    }
    assert_eq!(member.tables.values().index_len(), 20);
    let values = Values::open_read_only(&Os::disk(), &member.path("tables"));
    let values = Arc::new(values.expect("opens"));
    load_lossy(&member.tables, &values).expect("loads");
    assert!(values.index_len() <= 2);
    assert_eq!(member.check(), Ok(()));
}

#[test]
fn collections_during_checkpoints_keep_every_live_value() {
    let mut member = Member::new();
    let mut collector: Option<Collector> = None;
    for number in 0..600 {
        // Some keys are overwritten often, and others once in a hundred writes.
        member.put(number * number % 101, number);
        if number % 5 == 4 {
            member.checkpoint();
        }
        if number % 50 == 49 {
            let joined = collector.take().map(|mut it| it.join()).transpose();
            joined.expect("collected");
            member.tables.compact().expect("compacted");
            assert_eq!(member.check(), Ok(()));
            collector = Some(member.start(Collection::Thorough));
        }
    }
    collector
        .map(|mut it| it.join())
        .transpose()
        .expect("collected");
    member.collect(Collection::Complete);
    assert_eq!(member.check(), Ok(()));
    // 51 keys, and the previous values in history.
    assert!(member.tables.values().usage().0 <= (51 + 21) * VALUE_BYTES);
}

#[test]
fn a_complete_collection_erases_a_value_once_history_has_lost_it() {
    let mut member = Member::new();
    member.put(0, 1000);
    for number in 1..60 {
        member.put(number, number);
    }
    member.checkpoint();
    member.put(0, 0);
    for (is_kept, writes) in [(true, 5), (false, 60)] {
        for number in 0..writes {
            member.put(100, number);
        }
        member.checkpoint();
        member.collect(Collection::Complete);
        assert_eq!((member.has(1000), member.has(1)), (is_kept, true));
        assert_eq!(member.check(), Ok(()));
    }
}

/// The values of a failed checkpoint are garbage, until its retry refers to them.
#[test]
fn a_value_that_is_referenced_again_during_a_collection_stays() {
    let mut member = Member::new();
    member.put(0, 0);
    let changes = member.store.take_changes();
    let values = Arc::clone(member.tables.values());
    let mut writer = Writer::new(&values);
    for (key, row) in changes.split() {
        if let (Some(kind), Some(row)) = (RowKind::of(&key), row) {
            writer.pack(kind, row);
        }
    }
    assert_eq!(writer.finish().expect("written"), VALUE_BYTES);
    member.store.merge_back(changes);

    assert_eq!(values.begin_collection().len(), 1);
    member.checkpoint();
    assert!(
        !values
            .remove(0, &[], &Default::default())
            .expect("readable")
    );
    assert_eq!(member.check(), Ok(()));
}

#[test]
fn rows_of_an_older_format_are_packed_in_batches() {
    let mut member = Member::new();
    for number in 0..30 {
        member.put(number, number);
    }
    member.checkpoint_with(None);
    assert!(!member.path("tables").join(values::DIRECTORY).exists());
    assert!(member.tables.values().take_has_unpacked_rows());
    let (mut cursor, mut batches) = (Some(Vec::new()), 0);
    while let Some(after) = cursor {
        cursor = member.tables.pack_rows(&after, 9000).expect("packed");
        member.put(29 - batches, 100 + batches);
        member.checkpoint();
        assert_eq!(member.check(), Ok(()));
        batches += 1;
    }
    assert!(batches > 3, "{batches} batches");
    load(&member.tables).expect("loads");
    assert!(!member.tables.values().take_has_unpacked_rows());
}

#[test]
fn any_corruption_of_a_value_file_is_reported() {
    let mut member = Member::new();
    for number in 0..6 {
        member.put(number % 3, number);
    }
    member.checkpoint();
    let path = member.path("tables/values/0000000000");
    let intact = fs::read(&path).expect("readable");
    let contents = (6 * VALUE_BYTES..intact.len() as u64).step_by(5);
    let flips = contents.map(|at| Corruption::Flip { at, mask: 1 });
    for corruption in Corruption::of(&path, 12).into_iter().chain(flips) {
        corruption.apply(&path);
        let error = member.check().expect_err("the file is corrupt");
        assert!(error.contains("value"), "{corruption:?}: {error}");
        fs::write(&path, &intact).expect("restored");
    }
}

/// A member with one value file. It has the live values 100 to 103, and the overwritten 0 to 39,
/// of which history keeps the later ones.
fn member_with_garbage() -> Member {
    let mut member = Member::new();
    for number in 100..103 {
        member.put(number, number);
    }
    for number in (0..40).chain([103]) {
        member.put(0, number);
    }
    member.checkpoint();
    member.put(200, 200);
    member
}

fn corrupt_value(member: &Member, number: u64) {
    let path = member.path("tables/values/0000000000");
    let (bytes, text) = (fs::read(&path).expect("readable"), &value(number)[..20]);
    let at = bytes.windows(20).position(|it| it == text).expect("stored") as u64;
    Corruption::Flip { at, mask: 1 }.apply(&path);
}

#[test]
fn a_corrupt_value_is_restored_from_memory_or_costs_only_its_slices() {
    for (number, lost_slices) in [(100, 0..=0), (30, 1..=2)] {
        let mut member = member_with_garbage();
        // Garbage makes the collection rewrite the file.
        for _ in 0..4 {
            member.put(0, 104);
        }
        member.checkpoint();
        corrupt_value(&member, number);
        assert_eq!(member.repair(), number == 100);
        assert!(lost_slices.contains(&member.lost_slices()), "{number}");
        assert!(!member.tables.values().needs_repair());
        assert!(!member.path("tables/values/0000000000").exists());
        assert_eq!(member.check(), Ok(()));
    }
}

#[test]
fn a_corrupt_list_hides_no_value_of_another_file() {
    let member = Member::new();
    let values = member.tables.values();
    let reference = |index| ValueRef::new(index, &value(index)).expect("it is small");
    // The range of the second file's v2 indexes includes that of the first.
    for indexes in [vec![101], Vec::from_iter((2..202).step_by(2))] {
        let mut writer = Writer::new(values);
        for index in indexes {
            writer.append(reference(index), &value(index));
        }
        writer.finish().expect("written");
    }
    let newest = values.numbers().pop().expect("there are two");
    let path = member.path(&format!("tables/values/{newest:010}"));
    let mut bytes = fs::read(&path).expect("readable");
    bytes[100 * value(0).len() + 50] ^= 1;
    fs::write(&path, bytes).expect("writable");

    let located = values.locate_intact(&reference(101)).expect("no I/O error");
    assert!(located.is_some_and(|it| it.file != newest));
    assert!(values.is_corrupt(newest));
}

#[test]
fn a_slice_with_a_corrupt_value_unpacks_to_no_wrong_byte() {
    let member = member_with_garbage();
    let unpack_all = || {
        Vec::from_iter(member.store.slices().map(|info| {
            let slice = history::open(&member.history(), info.id).expect("readable");
            let slice = slice.expect("stored");
            let pieces = slice.unpack(Arc::clone(member.tables.values()));
            Vec::from_iter(pieces.expect("parsed").flatten())
        }))
    };
    let intact = unpack_all();
    corrupt_value(&member, 30);
    let corrupt = unpack_all();
    assert!(corrupt != intact, "a slice needs the value");
    for (corrupt, intact) in corrupt.iter().zip(&intact) {
        assert!(intact.starts_with(corrupt));
    }
}

#[test]
fn the_collection_of_a_purge_reads_live_values_in_a_file_that_it_keeps() {
    let mut member = Member::new();
    member.put(0, 0);
    member.checkpoint();
    corrupt_value(&member, 0);
    assert!(member.repair());
    assert_eq!(member.check(), Ok(()));
}

#[test]
fn a_deleted_or_truncated_value_file_is_replaced() {
    for is_deleted in [true, false] {
        let mut member = member_with_garbage();
        for _ in 0..4 {
            member.put(0, 104);
        }
        member.checkpoint();
        let path = member.path("tables/values/0000000000");
        match is_deleted {
            true => fs::remove_file(path).expect("removed"),
            false => fs::write(path, b"").expect("truncated"),
        }
        member.repair();
        assert!(!member.tables.values().needs_repair());
        assert_eq!(member.check(), Ok(()));
    }
}

#[test]
fn an_overwritten_value_in_the_open_slice_is_repaired_from_memory_or_given_up_at_a_start() {
    let mut member = Member::new();
    member.put(0, 0);
    member.put(0, 1);
    member.checkpoint();
    corrupt_value(&member, 0);
    let store = load_lossy(&member.tables, member.tables.values()).expect("no key needs it");
    assert_eq!(store.hash(), member.store.hash());
    assert_eq!(store.oldest_available(), store.revision().next());
    assert!(member.repair());
    assert_eq!((member.check(), member.lost_slices()), (Ok(()), 0));
}

#[test]
fn a_collection_keeps_what_a_snapshot_needs_and_frees_the_rest() {
    let mut member = Member::new();
    let overwrite = |member: &mut Member, round: u64| {
        (0..60).for_each(|key| member.put(key, round * 100 + key));
        member.checkpoint();
    };
    overwrite(&mut member, 0);
    let summary = Summary::from(&member.store);
    let source = SnapshotSource::open(&summary, member.tables.view(), &member.history());
    let source = Arc::new(source.expect("pinned"));
    member.pins.add(&source);
    (1..4).for_each(|round| overwrite(&mut member, round));
    let collected = member.collect(Collection::Complete);
    assert_eq!(collected.pinned_bytes, 60 * VALUE_BYTES);
    assert!(member.has(0) && !member.has(100));
    let framer = Framer::new(source.header().next(0, &[]), Vec::new(), 5000);
    let mut reader = FrameReader::new(Arc::clone(&source), framer);
    while let Some(frame) = reader.next_frame(&|_| None) {
        frame.expect("readable");
    }
    member.collect(Collection::Complete);
    assert!(!member.has(0), "it has been sent");
}

#[test]
fn history_whose_values_are_live_frees_only_its_files() {
    let mut member = Member::new();
    (0..30).for_each(|key| member.put(key, key));
    (0..6).for_each(|number| member.put(0, 100 + number));
    member.checkpoint();
    let sizes = member.collect(Collection::Thorough).slice_sizes;
    let (first, last) = (sizes.values().next(), sizes.values().next_back());
    assert!(first.is_some_and(|it| it.value_bytes == 0 && it.file_bytes < VALUE_BYTES));
    assert!(last.is_some_and(|it| it.value_bytes >= VALUE_BYTES));
}

#[test]
fn a_corrupt_slice_is_marked_lost_after_a_read_has_failed() {
    let mut member = member_with_garbage();
    member.checkpoint();
    let id = member.store.slices().next().expect("a slice").id;
    let path = member.path("history").join(wal::slice::file_name(id));
    Corruption::Flip { at: 70, mask: 1 }.apply(&path);
    let files = member.files();
    for needs_repair in [true, false] {
        history::read(&files, id).expect_err("it is corrupt");
        assert_eq!(member.tables.values().needs_repair(), needs_repair);
        member.repair();
    }
    assert_eq!((member.check(), member.lost_slices()), (Ok(()), 1));
}

/// A member with `rounds` slices, in each of which the even keys from 1000 to 2998 are written.
fn member_with_history(rounds: u64) -> Member {
    let mut member = Member::new();
    member.configure(|it| it.slice_bytes = 4_000_000);
    for number in 0..(rounds + 1) * 1000 {
        member.put(1000 + number % 1000 * 2, number);
    }
    member.checkpoint();
    member.take_reads();
    member
}

fn key(number: u64) -> KeyRange {
    KeyRange::new(format!("/{number}").as_bytes(), b"")
}

#[test]
fn a_search_reads_a_few_pages_of_each_index_and_watches_only_their_values() {
    let member = member_with_history(3);
    let (files, quiet) = (member.files(), [key(999), key(2001), key(3000)]);
    let ids = Vec::from_iter(member.store.slices().map(|it| it.id));
    for &id in &ids {
        assert!(!files.reader(&|| true).may_change(id, &quiet[1]));
    }
    let [values, slice, index] = member.take_reads();
    assert_eq!((ids.len(), values, slice), (3, 0, 16));
    assert!(
        index * 10 < index::file_bytes(&files.directory, ids[1]) * 2,
        "{index}"
    );

    let watched = Vec::from_iter((1000..1050).map(|it| key(it * 2 + 1)));
    assert!(
        !watched
            .iter()
            .any(|it| files.reader(&|| true).may_change(ids[1], it))
    );
    assert_eq!(member.take_reads()[..2], [0, 0]);
    let events = history::read(&files, ids[1]).expect("readable");
    let changed = Vec::from_iter(events.iter().filter(|it| key(2500).contains(it.path())));
    let sizes = Vec::from_iter(changed.iter().map(|it| it.payload_bytes() as u64));
    assert_eq!(sizes, [5 + 2 * VALUE_BYTES]);
    changed[0].load(&member.tables.source()).expect("readable");
    assert!(member.take_reads()[0] < 4 * VALUE_BYTES);
}

#[test]
fn an_index_agrees_with_its_slice_whatever_happens_to_its_file() {
    let member = member_with_history(2);
    let ids = Vec::from_iter(member.store.slices().map(|it| it.id));
    let path_of = |id: SliceId| member.path(&format!("history/slice.{:020}.1", id.revision.0));
    let (id, path) = (ids[1], path_of(ids[1]));
    let (intact, other) = (fs::read(&path).expect("written"), path_of(ids[0]));
    let events = history::read(&member.files(), id).expect("readable");
    let keys = BTreeSet::from_iter(events.iter().map(|it| it.path().to_vec()));
    let check = |what: &str| {
        let files = member.files();
        let mut reader = files.reader(&|| true);
        for range in (990..3010).step_by(31).map(key) {
            let expected = keys.contains(&*range.key);
            let stored = fs::read(&path).ok();
            let may_change = reader.may_change(id, &range);
            assert_eq!(fs::read(&path).ok(), stored, "a read rebuilds nothing");
            let is_broken = files.next_to_scrub() == Some(id);
            assert_eq!(may_change, expected || is_broken, "{what}");
            if is_broken {
                let index = index::Built::read(&files.directory, id, |_| {}).expect("readable");
                files.repair_index(id, &index);
            }
        }
        let (old, _) = files.old_values(id, 0..id.revision.0).expect("readable");
        assert_eq!(old.len(), keys.len(), "{what}");
    };
    let header = (0..16).map(|at| Corruption::Flip { at, mask: 0x80 });
    for corruption in Corruption::of(&path, 12).into_iter().chain(header) {
        corruption.apply(&path);
        check(&format!("{corruption:?}"));
        assert_eq!(
            fs::read(&path).ok().as_ref(),
            Some(&intact),
            "{corruption:?}"
        );
    }
    fs::copy(other, &path).expect("copied");
    member.space.set_has_space(false);
    check("the index of another slice, on a full disk");
    member.space.set_has_space(true);
    check("no index");
    assert_eq!(fs::read(&path).ok(), Some(intact));
    history::evict(&member.history(), id).expect("evicted");
    member.files().erase_others(&[]).expect("erased");
    assert_eq!(files_below(&member.path("history")), [] as [PathBuf; 0]);
}

/// An idle member writes no checkpoint that would remove it.
#[test]
fn the_index_of_a_deleted_slice_is_removed_when_the_slice_is_marked_lost() {
    let member = member_with_history(2);
    let id = member.store.slices().next().expect("a slice").id;
    let index = member.path("history").join(index::file_name(id));
    assert!(index.exists());
    Corruption::Delete.apply(&member.path("history").join(wal::slice::file_name(id)));
    history::mark_lost(&member.history(), id, "deleted").expect("marked");
    assert!(!index.exists());
}

#[test]
fn a_collection_reads_no_slice_and_marks_no_young_value() {
    let member = member_with_history(3);
    let first = member.store.slices().next().expect("a slice").id;
    history::evict(&member.history(), first).expect("evicted");
    let mut plan = member.plan(Collection::Complete);
    plan.history_start = member.store.slices().nth(1).expect("a slice").id.revision.0;
    let (mut job, mut marks) = (Job::new(plan, &member.tables), 0_usize);
    while job.marker.is_some() {
        job.step().expect("marked");
        marks = job.marks.values().map(Vec::len).sum();
    }
    // One value of each key precedes history.
    assert_eq!(marks, 1000);
    let [_, slice, _] = member.take_reads();
    assert!(slice < 300, "{slice} bytes");
    while job.step().expect("swept").is_none() {}
    assert!(!member.has(0) && member.has(999));
    assert_eq!(member.check(), Ok(()));
}

#[test]
fn the_repair_of_a_live_value_reads_no_older_slice() {
    let mut member = member_with_history(3);
    let older = Vec::from_iter(member.store.slices().map(|it| wal::slice::file_name(it.id)));
    member.put(0, 1 << 20);
    member.checkpoint();
    let newest = files_below(&member.path("tables/values")).into_iter().max();
    fs::write(
        member.path("tables/values").join(newest.expect("a file")),
        "",
    )
    .expect("truncated");
    member.tables.values().check_presence().expect("readable");
    assert!(member.repair());
    let reads = member.space.take_reads();
    for name in older {
        // Each collection reads the header.
        assert!(
            reads[&member.path("history").join(name)] < 2_000,
            "{reads:?}"
        );
    }
    assert_eq!((member.check(), member.lost_slices()), (Ok(()), 0));
}

/// A collection would rewrite such files without end.
#[test]
fn small_files_that_cannot_be_combined_start_no_collection() {
    let usual = Limits::default().value_file_bytes;
    for (value_file_bytes, expected) in [(usual, 1), (VALUE_BYTES, 0)] {
        let limits = Limits {
            value_file_bytes,
            ..Limits::default()
        };
        let (scratch, disk) = (Scratch::new(), Disk::new(Os, limits));
        let values = Arc::new(Values::open(&disk, scratch.path()).expect("opens"));
        let mut writer = Writer::new(&values);
        let reference = ValueRef::new(1, &value(1)).expect("a short value");
        writer.add(reference, &value(1));
        writer.finish().expect("written");
        assert_eq!(values.usage(), (VALUE_BYTES, expected));
    }
}
