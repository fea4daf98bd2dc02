//! Gathers the facts about a data directory for the decision to start. Changes nothing.

use std::path::{Path, PathBuf, absolute};

use quorate_core::membership::Membership;
use quorate_core::start::{Directory, Log, Stage};
use quorate_core::store::Store;
use quorate_core::{LogId, MemberIdentity};
use quorate_storage::replaced;
use tracing::warn;

use super::state::{DirectoryState, is_formatted};
use super::{FORCE_NEW, classify, last_start, layout, offline, wal_dir};
use crate::config::Options;
use crate::error::StartError;
use crate::identity::Identity;
use crate::origin::Origin;
use crate::storage::enrollment::Enrollment;

#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) facts: Directory,
    /// The error whose text is the obstacle in `facts`.
    pub(crate) obstacle: Option<StartError>,
    /// `None` unless the directory is initialized.
    pub(crate) enrollment: Option<Enrollment>,
    log: PathBuf,
}

impl Contents {
    pub(crate) fn read(options: &Options) -> Self {
        let (mut contents, path) = (Self::default(), &options.data_dir);
        contents.facts.path = absolute(path)
            .as_ref()
            .unwrap_or(path)
            .display()
            .to_string();
        contents.obstacle = contents.fill(options).err();
        contents.facts.obstacle = contents.obstacle.as_ref().map(ToString::to_string);
        contents
    }

    fn fill(&mut self, options: &Options) -> Result<(), StartError> {
        let (path, facts) = (&options.data_dir, &mut self.facts);
        classify(path)?;
        // A member's corrupt files must not count as an empty directory.
        facts.stage = Stage::Initialized;
        facts.stage = stage(path)?;
        if !matches!(facts.stage, Stage::Initialized | Stage::Forcing) {
            return Ok(());
        }
        let files = layout(path);
        facts.replacement = replaced::read::<Identity>(&files)?;
        let enrollment = self.enrollment.insert(enrollment(path)?);
        facts.cluster_id = enrollment.bootstrap.cluster_id();
        facts.origin = Origin::of_token(&enrollment.bootstrap.token).map(|it| it.cluster);
        facts.last_start = last_start::compare(&files, enrollment, options)?;
        self.log = wal_dir::find_log(path, options.wal_dir.as_deref(), enrollment.me.disk)?;
        Ok(())
    }

    /// Loads the store. If that fails, the start's own recovery repairs or reports the cause, so
    /// this returns the facts of a sound member, and the membership with which it began.
    pub(crate) fn read_log(&self, path: &Path, enrollment: &Enrollment) -> (Log, Membership) {
        let mut log = Log::default();
        let membership = match offline::peek(&layout(path), &self.log) {
            Ok((store, tail)) => {
                let membership = enrollment.membership(&store, &tail.entries);
                log.is_only_member = membership.members().keys().eq([&enrollment.node]);
                log.is_empty = store.applied() == LogId::ZERO && tail.entries.is_empty();
                log.is_corrupt = tail.held.is_some();
                let last = tail.entries.last().map(|it| it.id.index);
                log.last = last.unwrap_or_default().max(store.applied().index);
                membership
            }
            Err(error) => {
                warn!(%error, "cannot read the latest members; going by the first ones");
                enrollment.membership(&Store::new(), &[])
            }
        };
        log.is_voter = membership.configuration().is_voter(enrollment.node);
        (log, membership)
    }
}

pub(crate) fn stage(path: &Path) -> Result<Stage, StartError> {
    let state = DirectoryState::read(path)?;
    Ok(if state.is_initialized && layout(path).has(FORCE_NEW)? {
        Stage::Forcing
    } else if state.is_initialized {
        Stage::Initialized
    } else if state.is_restored {
        Stage::Restored
    } else if state.bootstrap_token.is_some() {
        Stage::Bootstrapping
    } else {
        Stage::Empty
    })
}

fn enrollment(path: &Path) -> Result<Enrollment, StartError> {
    let files = layout(path);
    Enrollment::load(&files, &replaced::identity(&files)?)
}

/// The member in the directory at `path`, as it bootstrapped or joined.
#[must_use]
pub fn member_in(path: &Path) -> Option<MemberIdentity> {
    Some(enrollment(path).ok()?.me)
}

/// Whether another cluster has replaced that of the member in the directory at `path`.
#[must_use]
pub fn is_replaced(path: &Path) -> bool {
    is_formatted(path) && matches!(replaced::read::<Identity>(&layout(path)), Ok(Some(_)))
}

/// Whether a process holds the lock of the directory at `path`.
#[must_use]
pub fn is_in_use(path: &Path) -> bool {
    matches!(offline::lock_shared(path), Ok(None))
}
