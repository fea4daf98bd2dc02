//! Checks a member's files by running recovery on copies of its volume.
//!
//! * **F5.** After a power cut, a member still has its last checkpoint, every slice that it has not
//!   evicted to free space, and the log that it retains for backups.
//! * **F6.** Corruption prevents a start only if it hits live data. A running member finds and
//!   repairs all corruption by itself.
//! * **B2.** An idle member keeps no *stray* file, that is, none that its checkpoint does not need.
//! * **A8.** Once a purge has finished, the values and key names that it erased are in no file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use quorate_core::raft::Entry;
use quorate_core::store::{Event, Row, RowKey, SliceEvents, SliceId, Store, Unreadable, Value};
use quorate_core::wal::slice;
use quorate_core::{Index, NodeId, RecoveredState};
use quorate_storage::error::StartError;
use quorate_storage::history;
use quorate_storage::layout::REPLACED;
use quorate_storage::log_batch::LogBatch;
use quorate_storage::metrics::{Metrics, Registry};
use quorate_storage::recovery::OpenFiles;
use quorate_storage::replaced::{self, Successor};
use quorate_storage::shared::{Links, Shared};

use super::faults::Damage;
use super::hits::{values_hit, values_in, values_of_row, values_of_stored_slice};
use super::key_scan::check_key_scan;
use super::{STREAM, Storages};
use crate::check::{Verdict, Violation, ensure};
use crate::env::file_system::{FileKind, SimFileSystem};
use crate::env::tables::Tables;
use crate::rng::{Draw, Purpose};
use crate::world::observers::power_cuts::Auditor;

const PURGE_STREAM: u64 = STREAM | 1 << 32;
const MIDWAY_STREAM: u64 = STREAM | 2 << 32;

/// A member's state when it began to purge its tables. It determines what the purge may keep.
#[derive(Debug)]
pub(super) struct PurgeStart {
    /// The purge must erase the rows that were overwritten or deleted up to this table change.
    change_number: u64,
    /// The purge must erase the values written up to this v2 index, except those in `needed`.
    index: u64,
    /// The v2 indexes of the values that the checkpoint or its history refers to.
    needed: BTreeSet<u64>,
}

pub(super) struct Recovered {
    volume: SimFileSystem,
    state: RecoveredState,
    files: OpenFiles,
    shared: Shared,
}

impl Storages {
    fn recover_copy(
        &self,
        node_index: usize,
        draw: Option<&mut Draw>,
    ) -> Result<Recovered, Violation> {
        self.recover_copy_of(node_index, &self[node_index].files, draw)
    }

    fn recover_copy_of(
        &self,
        node_index: usize,
        files: &SimFileSystem,
        draw: Option<&mut Draw>,
    ) -> Result<Recovered, Violation> {
        let (storage, mut volume) = (&self[node_index], files.copy());
        volume.end_process(draw);
        self.undo_fatal_damage(node_index, &volume, &storage.damage, false)?;
        let (state, files) = self.recover_from(node_index, &volume, 0).map_err(|error| {
            let description = format!("n{node_index} could not start after a power cut: {error}");
            Violation::new("R11", &[node_index], description)
        })?;
        self.check_losses(node_index, &volume, &state.store, &files)?;
        self.lacks_values(node_index, &state.store)?;
        let links = Links {
            send: Box::new(drop),
            metrics: Arc::new(Metrics::registered(&mut Registry::default())),
        };
        let (layout, cluster) = (storage.layout_of(&volume), self.bootstrap.cluster_id());
        Ok(Recovered {
            shared: Shared::new(layout, &files.tables, cluster, 1 << 30, links),
            volume,
            state,
            files,
        })
    }

    pub(in crate::world) fn state_after_power_cut(
        &self,
        node_index: usize,
        draw: &mut Draw,
    ) -> Result<RecoveredState, Violation> {
        let copy = self.recover_copy(node_index, Some(draw))?;
        if draw.one_in(4) {
            self.check_rebuild(node_index, &copy)?;
            self.check_corrupt_log(node_index, &copy, draw)?;
        }
        Ok(copy.state)
    }

    /// I3: marks a copy of the volume as replaced, cuts its power, and undoes the replacement.
    pub(in crate::world) fn check_replacement(
        &self,
        node_index: usize,
        draw: &mut Draw,
    ) -> Verdict {
        let intact = self.recover_copy(node_index, Some(draw))?;
        let (storage, mut volume) = (&self[node_index], intact.volume.copy());
        let successor = Successor::new(!self.bootstrap.cluster_id(), "survivor".to_owned());
        replaced::mark::<NodeId>(&storage.layout_of(&volume), &successor)
            .expect("a copy has no faults");
        volume.end_process(Some(draw));
        let removed = storage.layout_of(&volume).remove_file(REPLACED);
        removed.expect("a copy has no faults");
        let is_refused = self.recover_from(node_index, &volume, 0).is_err();
        ensure(is_refused, "I3", &[node_index], || {
            format!("n{node_index} starts although its cluster was replaced")
        })?;
        replaced::clear::<NodeId>(&storage.layout_of(&volume)).expect("a copy has no faults");
        let progress = |it: &RecoveredState| {
            let last = it.entries.last().map_or(it.log_start, |entry| entry.id);
            (it.hard_state, it.store.applied(), last)
        };
        let before = progress(&intact.state);
        let after = self
            .recover_from(node_index, &volume, 0)
            .map(|(state, _)| progress(&state));
        ensure(
            after.as_ref().ok() == Some(&before),
            "I3",
            &[node_index],
            || format!("once its replacement is undone, n{node_index} has {after:?} of {before:?}"),
        )
    }

    /// Deletes the tables. The member must refuse to start, unless its log can rebuild them.
    fn check_rebuild(&self, node_index: usize, intact: &Recovered) -> Verdict {
        let volume = intact.volume.copy();
        for (path, _) in volume.contents(FileKind::Tables) {
            volume.overwrite(&path, None);
        }
        let Ok((mut state, files)) = self.recover_from(node_index, &volume, 0) else {
            return Ok(());
        };
        let next = self[node_index].layout_of(&volume).generation().ok();
        ensure(next == Some(files.generation), "F5", &[node_index], || {
            format!("n{node_index} rebuilds its tables, but would next start on those of {next:?}")
        })?;
        let applied = intact.state.store.applied().index;
        state.entries.retain(|entry| entry.id.index <= applied);
        let replayed = state.store.replay_log(&state.entries);
        ensure(
            replayed.is_ok() && state.store.applied().index == applied,
            "F5",
            &[node_index],
            || format!("n{node_index} starts without its tables, but its log lacks {applied}"),
        )
    }

    /// A member that loses entries to a flipped bit must know it, so that it does not vote.
    fn check_corrupt_log(&self, node_index: usize, intact: &Recovered, draw: &mut Draw) -> Verdict {
        let volume = intact.volume.copy();
        let (path, bytes) = draw.pick(&volume.contents(FileKind::Log)).clone();
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else {
            return Ok(());
        };
        let mut bytes = bytes.to_vec();
        bytes[draw.index(last + 1)] ^= 1;
        volume.overwrite(&path, Some(Arc::new(bytes)));
        let started = self.start_twice(node_index, volume, draw)?;
        if path.ends_with("wal.segments") {
            self.check_start_without_list(node_index, &intact.state, started.as_ref())?;
        }
        let Ok(state) = started else {
            return Ok(());
        };
        let [found, expected] = [&state, &intact.state].map(|it| it.entries.last().map(|it| it.id));
        // Recovery cannot tell a corrupt last write from a torn one, and drops both, which lowers
        // `persisted`. If no entry is left, it adds a write of its own instead.
        let is_torn = state.persisted < intact.state.persisted || found.is_none();
        // The list holds no write, so a log that is rebuilt without it must have them all.
        let has_forgotten =
            state.persisted < intact.state.persisted || state.hard_state != intact.state.hard_state;
        ensure(
            !(path.ends_with("wal.segments") && has_forgotten),
            "R11",
            &[node_index],
            || {
                format!(
                    "without its segment list, n{node_index} recovers only {}",
                    state.persisted
                )
            },
        )?;
        ensure(
            found == expected || state.held.is_some() || is_torn,
            "F6",
            &[node_index],
            || format!("n{node_index} starts with a log through {found:?} instead of {expected:?}"),
        )
    }

    /// Checks that a start on `volume` has dropped only history that a fault has hit.
    pub(super) fn check_losses(
        &self,
        node_index: usize,
        volume: &SimFileSystem,
        store: &Store,
        files: &OpenFiles,
    ) -> Verdict {
        if files.lost_slices == 0 {
            return Ok(());
        }
        let storage = &self[node_index];
        let (directory, hit) = (storage.layout_of(volume).history(), storage.hits().values);
        let is_lost =
            |id| history::is_marked(&directory, id) && !history::is_evicted(&directory, id);
        let ids = store.slices().map(|info| info.id);
        // A crash while the next slice is evicted leaves an empty marker, like a corrupt slice's.
        let mut ids = ids
            .skip_while(|&id| history::is_evicted(&directory, id))
            .peekable();
        ids.next_if(|id| id.revision <= storage.evictable_through);
        let closed = ids.find(|&id| is_lost(id) && !storage.is_slice_hit_in(volume, id));
        let is_open_hit = || values_of_open_slice(files).any(|it| hit.contains(&it));
        let lost = closed.or(store.lost_slice().filter(|_| !is_open_hit()));
        ensure(lost.is_none(), "F5", &[node_index], || {
            format!("n{node_index} starts without the slice {lost:?}, which no fault has hit")
        })
    }

    pub(in crate::world) fn would_lose_open_slice(&self, node_index: usize) -> bool {
        let started = self.recover_from(node_index, &self[node_index].files.copy(), 0);
        started.is_ok_and(|(state, _)| state.store.lost_slice().is_some())
    }

    /// Checks a start right after the newest corruption, before the member can repair it.
    pub(super) fn check_start_after_damage(&self, node_index: usize) -> Verdict {
        let storage = &self[node_index];
        let (older, newest) = storage.damage.split_at(storage.damage.len() - 1);
        let volume = storage.files.copy();
        older.iter().for_each(|it| it.undo(&volume));
        self.undo_fatal_damage(node_index, &volume, newest, false)
            .map(drop)
    }

    /// Tries a start on a copy of `volume`. If that gives no usable store, undoes the `damage` as
    /// an operator would, and checks that it justifies the failure (F6). Returns whether the first
    /// start dropped history. A store that lacks values is usable only if it `may_lack_values`.
    pub(super) fn undo_fatal_damage(
        &self,
        node_index: usize,
        volume: &SimFileSystem,
        damage: &[Damage],
        may_lack_values: bool,
    ) -> Result<bool, Violation> {
        if damage.is_empty() {
            return Ok(false);
        }
        // The store is empty if its tables were dropped.
        let copy = volume.copy();
        let tried = match self.recover_from(node_index, &copy, 0) {
            Ok((state, files)) if state.store.applied().index > Index(0) => {
                self.check_losses(node_index, &copy, &state.store, &files)?;
                if self.lacks_values(node_index, &state.store)? && !may_lack_values {
                    damage.iter().for_each(|it| it.undo(volume));
                }
                return Ok(files.lost_slices > 0);
            }
            tried => tried.map(|(state, _)| state.store),
        };
        damage.iter().for_each(|it| it.undo(volume));
        let Ok((intact, _)) = self.recover_from(node_index, &volume.copy(), 0) else {
            return Ok(false);
        };
        let is_justified = is_justified_by(damage, &tried, &intact.store);
        ensure(is_justified, "F6", &[node_index], || {
            let (tried, paths) = (
                tried.as_ref().map(Store::applied),
                damage.iter().map(|it| (&it.path, it.offset)),
            );
            format!(
                "with {:?} corrupt, the start of n{node_index} gives {tried:?}",
                Vec::from_iter(paths)
            )
        })?;
        Ok(false)
    }

    /// Checks that each slice of the store can be read and has the right events. Only the oldest
    /// slices may have been evicted. One that a fault has hit may be marked as lost or, unless
    /// `must_be_known`, be unreadable.
    fn check_history_files(
        &self,
        node_index: usize,
        copy: &Recovered,
        must_be_known: bool,
    ) -> Verdict {
        let (files, mut is_past_evicted) = (&copy.shared.history, false);
        for info in copy.state.store.slices() {
            let is_hit = || self[node_index].is_slice_hit_in(&copy.volume, info.id);
            let is_evicted = !is_past_evicted && history::is_evicted(&files.directory, info.id);
            if is_evicted || history::is_marked(&files.directory, info.id) && is_hit() {
                continue;
            }
            is_past_evicted = true;
            let (source, events) = (copy.state.store.source(), history::read(files, info.id));
            let load = |events: SliceEvents| {
                let events = events.iter().map(|it| Ok(it.load(source)?.into()));
                events
                    .collect::<Result<Vec<_>, Unreadable>>()
                    .map_err(|error| error.0)
            };
            let (events, _) = self.oracle.on_disk(|| events.and_then(load));
            let read = events.map(|events| info.describes(&events));
            ensure(
                read == Ok(true) || read.is_err() && !must_be_known && is_hit(),
                "F5",
                &[node_index],
                || format!("n{node_index} has lost the slice {}: {read:?}", info.id),
            )?;
        }
        Ok(())
    }

    pub(super) fn note_purge_start(&mut self, node_index: usize) -> Verdict {
        let copy = self.recover_copy(node_index, None)?;
        let store = &copy.state.store;
        let mut needed = BTreeSet::from_iter(rows(store).flat_map(|(row, _)| written_at(&row)));
        // The store lacks the events of a lost slice, and a corrupt slice cannot be read.
        // A value that a later write has kept also keeps its ID.
        needed.extend((copy.files.tables.rows().flatten()).flat_map(|it| values_of_row(&it.1)));
        let hits = self[node_index].hits();
        for info in store.slices() {
            needed.extend(values_of_stored_slice(&copy.volume, info.id));
            needed.extend(hits.slices.get(&info.id).into_iter().flatten());
            let events = history::read(&copy.shared.history, info.id).unwrap_or_default();
            needed.extend(
                events
                    .iter()
                    .flat_map(|event| nodes_written_at(&event.event())),
            );
        }
        let storage = &mut self[node_index];
        storage.running_mut().purge = Some(PurgeStart {
            change_number: storage.files.change_number(),
            index: store.revision().0,
            needed,
        });
        Ok(())
    }
}

impl Auditor<'_> {
    /// In `percent` of the calls, checks a power cut at a node that has just changed its files.
    pub(super) fn maybe_audit(&mut self, node_index: usize, percent: u64) -> Verdict {
        let stream = STREAM | node_index as u64;
        let mut draw = self
            .ctx
            .draw(Purpose::PowerCutCheck, stream, self.ctx.now.0);
        if !self.is_active() || !draw.percent(percent) {
            return Ok(());
        }
        let copy = self.audit(node_index, &self.storages[node_index].files, &mut draw)?;
        self.checks.check_stored(node_index, &copy.state.store)?;
        self.check_backup_log(node_index, &copy)
    }

    /// Sometimes has the volume copy itself during the next checkpoint. Returns the audit's draw.
    pub(super) fn plan_midway_audit(&self, node_index: usize) -> Draw {
        let stream = MIDWAY_STREAM | node_index as u64;
        let mut draw = self
            .ctx
            .draw(Purpose::PowerCutCheck, stream, self.ctx.now.0);
        let node = &self.nodes[node_index];
        if let Some(checkpoint) = &node.running().checkpoint
            && self.is_active()
        {
            // A checkpoint that trims history also deletes files, so it is audited more often.
            let first = checkpoint.changes.slices.first().map(|slice| &slice.id);
            let trims = node
                .tables
                .slices
                .first()
                .is_some_and(|it| Some(it) != first);
            if draw.percent(if trims { 20 } else { 2 }) {
                self.storages[node_index].files.copy_after(draw.below(32));
            }
        }
        draw
    }

    pub(super) fn audit(
        &self,
        node_index: usize,
        files: &SimFileSystem,
        draw: &mut Draw,
    ) -> Result<Recovered, Violation> {
        let copy = self
            .storages
            .recover_copy_of(node_index, files, Some(draw))?;
        let (found, acknowledged) = (
            copy.state.store.applied(),
            self.nodes[node_index].tables.applied,
        );
        ensure(found >= acknowledged, "F5", &[node_index], || {
            format!(
                "after a power cut, n{node_index} has the checkpoint {found}, not {acknowledged}"
            )
        })?;
        self.storages
            .check_history_files(node_index, &copy, false)?;
        Ok(copy)
    }

    /// The log for backups must have only committed entries, without gaps. The checkpoint's last
    /// entry must survive the power cut there, since the WAL may have dropped its own copy.
    fn check_backup_log(&self, node_index: usize, cut: &Recovered) -> Verdict {
        if self.storages[node_index]
            .files
            .contents(FileKind::BackupLog)
            .len()
            < 2
        {
            return Ok(());
        }
        // For comparison, `killed` is recovered after a process crash, which loses no written data.
        let (killed, last) = (
            self.storages.recover_copy(node_index, None)?,
            cut.state.store.applied().index.0,
        );
        for after in [last.saturating_sub(1), last.saturating_sub(20), last / 2] {
            // The retained entries without the power cut, and with it.
            let [before, found] = [&killed, cut].map(|copy| {
                let page = copy
                    .shared
                    .backup_log
                    .read(after, false)
                    .unwrap_or_default();
                let mut page = &page[..];
                let batches = std::iter::from_fn(|| LogBatch::read(&mut page).ok().flatten());
                Vec::from_iter(
                    batches
                        .flat_map(|batch| batch.entries)
                        .map(|(_, entry)| entry),
                )
            });
            let has_last = |entries: &[Entry]| entries.iter().any(|it| it.id.index.0 == last);
            let is_intact = |entries: &[Entry]| {
                let committed = |index| Some(self.checks.ledger.get(index)?.entry().redacted());
                entries.is_sorted_by(|a, b| a.id.index.next() == b.id.index)
                    && entries
                        .iter()
                        .all(|it| committed(it.id.index).as_ref() == Some(it))
            };
            let is_durable = has_last(&found) || !has_last(&before);
            ensure(
                is_intact(&before) && is_intact(&found) && is_durable,
                "F5",
                &[node_index],
                || {
                    let ids =
                        |entries: &[Entry]| Vec::from_iter(entries.iter().map(|it| it.id.index.0));
                    format!(
                        "n{node_index} with the checkpoint {last} retains {:?} for a backup, and \
                         {:?} after a power cut",
                        ids(&before),
                        ids(&found)
                    )
                },
            )?;
        }
        Ok(())
    }

    pub(in crate::world) fn check_idle_files(&self, node_index: usize) -> Verdict {
        let (storage, process) = (&self.storages[node_index], self.nodes[node_index].running());
        let running = storage.running();
        if !self.checks.has_checkpoints(node_index) || process.replica.is_removed() {
            return Ok(());
        }
        let started = self
            .storages
            .recover_from(node_index, &storage.files.copy(), 0);
        let found = started.as_ref().map(|(_, files)| files.lost_slices);
        let corrupt = running.metrics.files.corrupt_files.get();
        ensure(
            matches!(found, Ok(0)) && corrupt == 0,
            "F6",
            &[node_index],
            || {
                format!(
                    "n{node_index} has not repaired {corrupt} files, and a start loses {found:?}"
                )
            },
        )?;
        let copy = self.storages.recover_copy(node_index, None)?;
        self.storages.check_history_files(node_index, &copy, true)?;
        check_key_scan(node_index, &copy.state.store, &copy.shared.history)?;
        // Work in progress has temporary files, and a failed operation may have left one behind.
        let is_busy = running.workers.checkpoints.has_collection_work()
            || running.building.is_some()
            || running.has_snapshot
            || !running.checkpoint_mail.is_empty()
            || process.writing.is_some();
        // Corrupt tables that a start has set aside stay for inspection, until a purge.
        let stray = (stray_files(&storage.files, &copy).into_iter())
            .find(|path| !path.contains(".damaged/"))
            .filter(|_| !is_busy && storage.files.failures() == 0);
        ensure(
            stray.is_none() && !process.disk_full,
            "B2",
            &[node_index],
            || format!("n{node_index} keeps {stray:?}, or still reports a full disk"),
        )
    }

    /// Checks that not even a power cut brings back what the purge at `index` has erased.
    pub(super) fn check_purged_files(
        &mut self,
        node_index: usize,
        index: Index,
        start: &PurgeStart,
    ) -> Verdict {
        let mut draw = self
            .ctx
            .draw(Purpose::PowerCutCheck, PURGE_STREAM, self.ctx.now.0);
        let (mut volume, copy) = (
            self.storages[node_index].files.copy(),
            self.storages.recover_copy(node_index, None)?,
        );
        volume.end_process(Some(&mut draw));
        let name = find_name(&volume, &self.checks.purged_names(index));
        ensure(name.is_none(), "A8", &[node_index], || {
            format!("n{node_index} finishes the purge at {index}, but keeps the key {name:?}")
        })?;
        // Value files are judged by their contents, not as stray files. A corrupt list would name
        // other values than the file has, or none.
        let damage = &self.storages[node_index].damage;
        let values = volume.contents(FileKind::Values).into_iter();
        let mut indexes = values
            .flat_map(|(path, bytes)| {
                let hit = damage.iter().find(|it| it.has_made(&path, &bytes));
                values_in(hit.map_or(&bytes, |it| &it.intact))
            })
            .map(|(index, _)| index);
        let value = indexes.find(|it| *it <= start.index && !start.needed.contains(it));
        let has_dead_rows = volume
            .oldest_dead_row()
            .is_some_and(|it| it <= start.change_number);
        let stray = (stray_files(&volume, &copy).into_iter())
            .find(|path| !path.contains("/values/") && !survives_purge(path, start.index, &copy));
        ensure(
            value.is_none() && !has_dead_rows && stray.is_none(),
            "A8",
            &[node_index],
            || {
                format!(
                    "n{node_index} finishes the purge at {index}, but keeps the value of \
                     {value:?}, the file {stray:?}, or overwritten rows: {has_dead_rows}"
                )
            },
        )?;
        let logs = [FileKind::Log, FileKind::BackupLog].map(|kind| volume.contents(kind));
        let logs = logs.into_iter().flatten();
        let logs =
            Vec::from_iter(logs.map(|(path, bytes)| (path.display().to_string(), bytes.to_vec())));
        let tables = Tables {
            rows: Rc::new(copy.state.store.encode().collect()),
            applied: copy.state.store.applied(),
            slices: BTreeSet::new(),
        };
        let replica = self.nodes.replica(node_index);
        self.checks
            .check_purged(node_index, index, replica, &tables, &logs)
    }
}

/// Whether `damage` justifies a start without a usable store, where it would give `intact`.
fn is_justified_by(damage: &[Damage], tried: &Result<Store, StartError>, intact: &Store) -> bool {
    match tried {
        // The store is empty, and the member will rebuild it from its log.
        Ok(_) => true,
        Err(StartError::Damaged(_)) => hits_live_value(damage, intact),
        Err(_) => false,
    }
}

/// Whether `path` is a slice that began after the v2 index `index`, or that the store still lists.
fn survives_purge(path: &str, index: u64, copy: &Recovered) -> bool {
    let id = path
        .strip_prefix("/history/")
        .and_then(|it| slice::id_of(it.trim_end_matches(".new")));
    // The name of a slice's index differs only in `sub`.
    let is_listed = |first| copy.state.store.slices().any(|it| it.id.revision == first);
    id.is_some_and(|id| id.revision.0 > index || is_listed(id.revision))
}

fn stray_files(volume: &SimFileSystem, copy: &Recovered) -> Vec<String> {
    let kinds = [
        FileKind::Tables,
        FileKind::Values,
        FileKind::History,
        FileKind::Incoming,
    ];
    let files = kinds.iter().flat_map(|&it| volume.contents(it));
    let paths = BTreeSet::from_iter(files.map(|(path, _)| path));
    let current = copy.shared.layout.tables(copy.files.generation);
    let mut needed = BTreeSet::new();
    for info in copy.state.store.slices() {
        // The name of a slice's index differs only in `sub`.
        let [file, index] = [0, 1]
            .map(|sub| Path::new("/history").join(slice::file_name(SliceId { sub, ..info.id })));
        needed.extend(paths.contains(&file).then_some(index));
        needed.insert(file);
    }
    let is_stray = |path: &&PathBuf| match path.extension().and_then(|it| it.to_str()) {
        // A marker is empty.
        Some("lost") => false,
        Some("new") => true,
        Some(_) | None => !needed.contains(*path) && !path.starts_with(&current),
    };
    let stray = paths.iter().filter(is_stray);
    stray.map(|path| path.display().to_string()).collect()
}

/// A file of history that contains one of the `names`, and that name.
fn find_name(volume: &SimFileSystem, names: &[&Value]) -> Option<String> {
    let files = [FileKind::History, FileKind::Incoming].map(|kind| volume.contents(kind));
    // An event has the length of its key before it, and so has the first key of a page of an index.
    let encode = |name: &&Value| postcard::to_allocvec(&name[..]).expect("bytes encode");
    let encoded = BTreeSet::from_iter(names.iter().map(encode));
    files.iter().flatten().find_map(|(path, bytes)| {
        let mut strings =
            (0..bytes.len()).filter_map(|at| bytes.get(at..=at + usize::from(bytes[at])));
        let found = strings.find(|it| encoded.contains(*it))?;
        Some(format!(
            "{} in {}",
            found[1..].escape_ascii(),
            path.display()
        ))
    })
}

/// The rows of a store, each with whether it is history.
fn rows(store: &Store) -> impl Iterator<Item = (Row, bool)> {
    store.encode().filter_map(|(key, row)| {
        let key = RowKey::decode(&key)?;
        Some((Row::decode(&key, &row)?, matches!(key, RowKey::Event(_))))
    })
}

fn live_rows(store: &Store) -> impl Iterator<Item = Row> {
    rows(store).filter_map(|(row, is_history)| (!is_history).then_some(row))
}

/// The v2 indexes at which the values of a row were written.
#[expect(clippy::wildcard_enum_match_arm, reason = "other rows have no values")]
fn written_at(row: &Row) -> Vec<u64> {
    match row {
        Row::Key(key) => vec![key.changed.modified().revision.0],
        Row::Event(event) => nodes_written_at(event),
        // A response that is stored for retries contains events too.
        Row::Answer(response) => response
            .outcome
            .iter()
            .flatten()
            .flat_map(|it| nodes_written_at(it))
            .collect(),
        _ => Vec::new(),
    }
}

fn nodes_written_at<V>(event: &Event<V>) -> Vec<u64> {
    let nodes = [Some(&event.node), event.previous.as_ref()];
    nodes
        .into_iter()
        .flatten()
        .map(|node| node.modified.revision.0)
        .collect()
}

/// The v2 indexes of the values that the events in the tables refer to.
fn values_of_open_slice(files: &OpenFiles) -> impl Iterator<Item = u64> {
    (files.tables.rows().flatten())
        .filter(|(key, _)| matches!(RowKey::decode(key), Some(RowKey::Event(_))))
        .flat_map(|(_, row)| values_of_row(&row))
}

fn hits_live_value(damage: &[Damage], store: &Store) -> bool {
    let live = BTreeSet::from_iter(live_rows(store).flat_map(|row| written_at(&row)));
    (damage.iter())
        .filter(|it| FileKind::of(&it.path) == FileKind::Values)
        .flat_map(|it| values_hit(&it.intact, it.offset))
        .any(|index| live.contains(&index))
}
