//! Injects file failures and hangs (D17), corruption (D18), and the return of an older copy (P8).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::Storages;
use crate::check::Verdict;
use crate::env::clock::Time;
use crate::env::file_system::{AMPLE_BYTES, Failure, FileKind, Operation, SimFileSystem};
use crate::faults::kind::Fault;
use crate::rng::Draw;
use crate::world::event_loop::context::Context;
use crate::world::member::nodes::Nodes;

#[derive(Clone, Copy, Debug)]
pub(super) struct FileFault {
    pub(super) until: Time,
    /// The kind of file that hangs, or `None` if operations fail instead.
    hung: Option<FileKind>,
}

#[derive(Clone, Debug)]
pub(super) struct Damage {
    pub(super) path: PathBuf,
    pub(super) intact: Arc<Vec<u8>>,
    /// What the file became; `None` if it was deleted.
    corrupt: Option<Arc<Vec<u8>>>,
    pub(super) offset: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Harm {
    Flip { offset: usize, mask: u8 },
    Truncate(usize),
    Delete,
}

impl Damage {
    /// Whether the file at `path` has these `bytes` because of this damage.
    pub(super) fn has_made(&self, path: &Path, bytes: &[u8]) -> bool {
        self.path == path && self.corrupt.as_ref().is_some_and(|it| it[..] == *bytes)
    }

    /// Puts the intact file back, unless the member has changed it since.
    pub(super) fn undo(&self, files: &SimFileSystem) {
        let found = files.contents(FileKind::of(&self.path));
        let found = found.into_iter().find(|(path, _)| *path == self.path);
        if found.map(|(_, bytes)| bytes) == self.corrupt {
            files.overwrite(&self.path, Some(Arc::clone(&self.intact)));
        }
    }
}

impl Storages {
    pub(in crate::world) fn hang_left(
        &self,
        now: Time,
        node_index: usize,
        kinds: &[FileKind],
    ) -> Duration {
        match self.get(node_index).and_then(|it| it.fault) {
            Some(FileFault {
                until,
                hung: Some(kind),
            }) if kinds.contains(&kind) && until > now => until.since(now),
            Some(_) | None => Duration::ZERO,
        }
    }

    pub(in crate::world) fn end_faults(&mut self, node_index: usize) {
        if let Some(storage) = self.get_mut(node_index) {
            storage.fault = None;
            storage.files.set_failure(None);
            storage.files.set_capacity(AMPLE_BYTES);
        }
    }

    pub(in crate::world) fn copy_volume(&mut self, node_index: usize) {
        if let Some(storage) = self.get_mut(node_index) {
            storage.older_copy = Some((storage.files.copy(), storage.damage.clone()));
        }
    }

    pub(in crate::world) fn restore_volume(&mut self, node_index: usize) {
        if let Some(storage) = self.get_mut(node_index)
            && let Some(copy) = storage.older_copy.take()
        {
            storage.hits = storage.hits();
            (storage.files, storage.damage) = copy;
        }
    }

    pub(in crate::world) fn fail_files(
        &mut self,
        ctx: &Context,
        nodes: &Nodes,
        node_index: usize,
        draw: &mut Draw,
    ) {
        if !nodes.is_running(node_index) {
            return;
        }
        let kind = *draw.pick(&FileKind::ALL);
        let until = ctx.now + draw.duration_around(ctx.timeout_max() * 2);
        let operations = [Operation::Write, Operation::Sync, Operation::Name];
        let mut failure = Failure {
            kind,
            operation: *draw.pick(&operations),
            percent: *draw.pick(&[10, 50, 100]),
        };
        // A member treats unreadable data as lost, so this needs a run that allows corruption.
        let may_corrupt = ctx.options.intensities.of(Fault::CORRUPT_FILE) > 0;
        if may_corrupt && draw.one_in(4) {
            failure.operation = Operation::Read;
        }
        let hangs = draw.one_in(4);
        let storage = &mut self[node_index];
        let hung = hangs.then_some(kind);
        storage.fault = Some(FileFault { until, hung });
        storage.files.set_failure((!hangs).then_some(failure));
    }

    /// Prefers new files, which tend to hold the values of live keys and of the newest history.
    pub(in crate::world) fn corrupt_file(
        &mut self,
        ctx: &mut Context,
        node_index: usize,
        draw: &mut Draw,
    ) -> Verdict {
        let Some(storage) = self.get_mut(node_index) else {
            return Ok(());
        };
        let kind = *draw.pick(&[FileKind::Values, FileKind::Values, FileKind::History]);
        let mut files = storage.files.contents(kind);
        let is_damaged = |path: &PathBuf| storage.damage.iter().any(|it| it.path == *path);
        files.retain(|(path, bytes)| bytes.len() > 1 && !is_damaged(path));
        // Spare a value file that the collector is still writing. It has no list of its values yet,
        // so the checkers could not tell which ones are hit.
        files.retain(|(path, _)| kind == FileKind::History || path.extension().is_none());
        // Spare the files of a snapshot that is not installed yet: it is verified only once.
        let current = storage
            .layout()
            .generation()
            .map(|it| storage.layout().tables(it));
        files.retain(|(path, _)| {
            kind == FileKind::History || current.as_ref().is_ok_and(|it| path.starts_with(it))
        });
        let newest = files.len().min(*draw.pick(&[2, usize::MAX]));
        if newest == 0 {
            return Ok(());
        }
        let (path, intact) = files.swap_remove(files.len() - 1 - draw.index(newest));
        let harm = if !draw.one_in(4) {
            Harm::Flip {
                offset: draw.index(intact.len()),
                mask: 1 << draw.below(8),
            }
        } else if draw.percent(50) {
            Harm::Truncate(draw.index(intact.len()))
        } else {
            Harm::Delete
        };
        self.damage_file(ctx, node_index, path, intact, harm)
    }

    pub(in crate::world) fn corrupt_value(
        &mut self,
        ctx: &mut Context,
        node_index: usize,
        value: &[u8],
    ) -> Verdict {
        for (path, intact) in self[node_index].files.contents(FileKind::Values) {
            if let Some(offset) = intact.windows(value.len()).position(|it| it == value) {
                self.damage_file(
                    ctx,
                    node_index,
                    path,
                    intact,
                    Harm::Flip { offset, mask: 1 },
                )?;
            }
        }
        Ok(())
    }

    fn damage_file(
        &mut self,
        ctx: &mut Context,
        node_index: usize,
        path: PathBuf,
        intact: Arc<Vec<u8>>,
        harm: Harm,
    ) -> Verdict {
        // Without an offset, the whole file counts as hit.
        let (corrupt, offset) = match harm {
            Harm::Flip { offset, mask } => {
                let mut bytes = intact.to_vec();
                bytes[offset] ^= mask;
                (Some(Arc::new(bytes)), Some(offset))
            }
            Harm::Truncate(length) => (Some(Arc::new(intact[..length].to_vec())), None),
            Harm::Delete => (None, None),
        };
        if FileKind::of(&path) == FileKind::Values && ctx.is_fault_phase() {
            self.victim.get_or_insert(node_index);
        }
        let storage = &mut self[node_index];
        storage.hits.add(&path, &intact, offset);
        storage.hits.add_slices_of_values(&storage.files);
        ctx.log(&[node_index], || {
            format!("n{node_index} loses {}: {harm:?}", path.display())
        });
        storage.files.overwrite(&path, corrupt.clone());
        storage.damage.push(Damage {
            path,
            intact,
            corrupt,
            offset,
        });
        self.check_start_after_damage(node_index)
    }
}
