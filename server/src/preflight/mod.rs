//! What a start, `--dry-run` and the rehearsal of a restart have in common. It is apart from
//! `start` because the rehearsal belongs to a front end, which `start` imports.
//!
//! [`Plan`] gathers the server's facts for [`quorate_core::start`]: etcd's data, other directories,
//! and the flags that the runtime does not know. That blocks, and changes no file. `loopback`,
//! `other_data` and `permit` each also have the function with which a member that has started
//! updates their file.

mod loopback;
mod other_data;
mod permit;
pub(crate) mod resources;
mod runtime_options;

use std::path::Path;

use quorate_backup::etcd::DIRECTORY_BACKUP;
use quorate_config::ambiguous::purged_with_etcd;
use quorate_core::start::{self, Action, Decision, Stage};
use quorate_runtime::internal::{DirectoryState, is_formatted};
use quorate_runtime::{Inspection, StartError};
use quorate_storage::layout::WAL;

use crate::config::{BootstrapMethod, Settings, UsageError};
use crate::etcd_swap::{self, Found};
pub(crate) use loopback::record_loopback;
pub(crate) use other_data::note_data_dir;
pub(crate) use permit::use_up_permit;
pub(crate) use runtime_options::runtime_options;

/// The settings and facts that are gathered before a start.
pub(crate) struct Plan {
    /// With the directory in which the member would run.
    pub(crate) settings: Settings,
    pub(crate) inspection: Inspection,
    pub(crate) etcd: Found,
    pub(crate) warnings: Vec<String>,
}

/// Why a process does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(transparent)]
    Usage(#[from] UsageError),
    #[error(transparent)]
    Start(#[from] StartError),
}

impl Plan {
    /// Fails if a file that bears on the decision is unreadable.
    pub(crate) fn gather(given: &Settings) -> Result<Self, Refusal> {
        let mut etcd = Found::default();
        if !given.proxy.is_wanted {
            etcd = etcd_swap::inspect(given, DirectoryState::read(&given.data_dir)?.is_formatted)?;
        }
        let (mut settings, warnings) = (given.clone(), std::mem::take(&mut etcd.warnings));
        // If `--data-dir` is etcd's, the member runs on a converted copy in a subdirectory.
        if let Some(converted) = etcd.data_dir() {
            settings.data_dir = converted;
        }
        let mut inspection = Inspection::new(runtime_options(&settings));
        let (facts, cluster) = (&mut inspection.facts, &settings.cluster);
        facts.flags.is_proxy = settings.proxy.is_wanted;
        facts.flags.may_become_proxy = cluster.falls_back_to_proxy();
        facts.flags.lists_others |= cluster.way != BootstrapMethod::Listed;
        facts.flags.awaits_pods = cluster.statefulset.is_some();
        facts.etcd = etcd.facts.take();
        facts.lacks_listen_urls = loopback::lacks_listen_urls(&settings);
        facts.directory.has_proxy_state = settings.proxy_members_path().exists();
        // etcd starts on the output of `etcdctl backup`, but ours must be restored first.
        let backup = given.data_dir.join(DIRECTORY_BACKUP);
        if backup.exists() && !is_formatted(&given.data_dir) {
            facts.directory.backup_file = Some(backup.display().to_string());
        }
        facts.purged_path = purged_path(&settings);
        let is_empty = matches!(facts.directory.stage, Stage::Empty | Stage::Bootstrapping);
        if is_empty && etcd.data_dir().is_none() && !settings.proxy.is_wanted {
            facts.other_data = other_data::find(&settings);
        }
        Ok(Self {
            settings,
            inspection,
            etcd,
            warnings,
        })
    }

    /// Decides as far as that is possible without the log and the peers, and validates the flags
    /// for a new member. `None` leaves the decision to the runtime.
    pub(crate) fn decide_locally(mut self) -> Result<(Self, Option<Decision>), Refusal> {
        let decision = start::decide(&self.inspection.facts).ok();
        match decision.map(|it| (it, it.action())) {
            Some((decision, Action::Refuse)) => return Err(self.into_refusal(decision)),
            Some((_, Action::Proxy | Action::Convert | Action::Force)) => {}
            _ if self.takes_members_from_flags() => {
                self.settings.cluster.adopt_listed_urls();
                self.settings.cluster.check_initial_members()?;
            }
            _ => {}
        }
        Ok((self, decision))
    }

    fn takes_members_from_flags(&self) -> bool {
        let stage = self.inspection.facts.directory.stage;
        // A conversion has recorded etcd's members in the directory.
        let is_converted = self.etcd.data_dir().is_some();
        stage == Stage::Empty
            || matches!(stage, Stage::Bootstrapping | Stage::Restored) && !is_converted
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the runtime knows the others"
    )]
    pub(crate) fn into_refusal(self, decision: Decision) -> Refusal {
        match decision {
            Decision::UnrestoredBackup
            | Decision::EtcdIsNewer
            | Decision::EtcdDiverged
            | Decision::AlreadyConverted
            | Decision::UndecidedV2Keys
            | Decision::PurgedWithEtcd
            | Decision::DataElsewhere => {
                UsageError::new(decision.explain(&self.inspection.facts)).into()
            }
            _ => self.inspection.into_error(decision).into(),
        }
    }
}

/// See [`start::Facts::purged_path`]. A member whose files are already there keeps starting.
fn purged_path(settings: &Settings) -> Option<String> {
    let is_purged = |path: &Path| purged_with_etcd(path).is_some();
    let (data_dir, log) = (&settings.data_dir, settings.data_dir.join(WAL));
    let wal_dir = settings.wal_dir.as_ref();
    let created = if is_formatted(data_dir) {
        Vec::from_iter(wal_dir.filter(|_| !is_purged(&log)))
    } else {
        // The operator may have prepared the log's directory as a link.
        Vec::from_iter([data_dir, &log].into_iter().chain(wal_dir))
    };
    let found = created.into_iter().find(|it| is_purged(it));
    found.map(|it| it.display().to_string())
}
