//! Creates a data directory from a backup, and completes it when its new cluster has formed.
//!
//! A restored member bootstraps like any new one, with two differences:
//!
//! - Its cluster token includes the backup's checksum, so it forms a cluster only with members that
//!   hold the same state.
//! - The upper half of its disk ID is the v2 index at which it proposes to continue. Bootstrap
//!   makes all members agree on the disk IDs, and they continue at the highest proposal.
//!
//! Until then the file `pending-restore` takes the place of `version`, so that a release without
//! these rules refuses the directory.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::Path;

use quorate_core::membership::ClusterFormat;
use quorate_core::start::Permit;
use quorate_core::store::backup::{EncodedRow, INDEX_MAX, RESTORED_AT, Record, RowBuilder};
use quorate_core::wal::WalLimits;
use quorate_core::{BootstrapRecord, DiskId};
use quorate_storage::layout::{VERSION, directory_format, wal_error};
use quorate_storage::load::load;
use quorate_storage::tables::Tables;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::{
    DataDir, LOCK, LOST_AND_FOUND, RESTORED, create_directory, is_reserved_name, layout,
    list_names, lock,
};
use crate::config::Options;
use crate::error::{Damage, StartError};
use crate::identity::Identity;

/// The WAL starts small; later segments have the size that the server is configured for.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Describes a restore. Bootstrap settings that are `None` come from the server's flags.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RestoreOptions {
    /// The index at which the backup was taken.
    pub index: u64,
    /// The new cluster's index is at least this.
    pub new_index: u64,
    /// `--initial-cluster-token`.
    pub token: Option<String>,
    /// This member's name, and the peer URLs of all initial members by name.
    pub cluster: Option<(String, BTreeMap<String, Vec<String>>)>,
    /// The highest cluster format to restore in, if not the default one.
    #[serde(skip)]
    pub format_max: Option<ClusterFormat>,
}

#[derive(Serialize, Deserialize)]
struct Restored {
    /// Identifies the backup file.
    checksum: String,
    options: RestoreOptions,
    /// Not read any more, but part of the file format.
    head: EncodedRow,
}

/// Creates a member's data directory from the records of a backup, and verifies it. Blocks.
///
/// `checksum` identifies the backup. It is called last, since it may depend on the records.
///
/// # Errors
/// The directory is not empty, `records` yields an error or an invalid state, or the disk fails.
/// Whatever was written is then removed.
pub fn restore(
    path: &Path,
    options: RestoreOptions,
    records: impl Iterator<Item = Result<Record, String>>,
    checksum: impl FnOnce() -> String,
) -> Result<(), Box<dyn Error>> {
    if options.new_index > INDEX_MAX {
        return Err(format!("the new index {} is above {INDEX_MAX}", options.new_index).into());
    }
    let ensure_empty = || -> Result<(), Box<dyn Error>> {
        match list_names(path)?
            .iter()
            .find(|name| ![LOST_AND_FOUND, LOCK, Permit::FILE].contains(&name.as_str()))
        {
            None => Ok(()),
            Some(name) => Err(format!(
                "{} is not empty (it holds {name:?}); choose a new --data-dir",
                path.display()
            )
            .into()),
        }
    };
    let created: Vec<&Path> = path.ancestors().take_while(|path| !path.exists()).collect();
    create_directory(path)?;
    ensure_empty()?;
    let data_dir = DataDir {
        layout: layout(path),
        _lock: lock(path)?,
        _log_lock: None,
    };
    // Another process may have used the directory before this one got the lock.
    ensure_empty()?;
    data_dir
        .populate(options, records, checksum)
        .inspect_err(|_| {
            for name in list_names(path)
                .iter()
                .flatten()
                .filter(|name| is_reserved_name(name))
            {
                let _ = fs::remove_file(path.join(name))
                    .or_else(|_| fs::remove_dir_all(path.join(name)));
            }
            let _ = created.into_iter().try_for_each(fs::remove_dir);
        })
}

/// Whether the directory at `path` was restored and has not served yet.
#[must_use]
pub fn is_restored(path: &Path) -> bool {
    path.join(RESTORED).exists()
}

impl DataDir {
    pub(crate) fn is_restored(&self) -> Result<bool, StartError> {
        self.has(RESTORED)
    }

    pub(crate) fn bootstrap_options(&self, options: &Options) -> Result<Options, StartError> {
        let mut options = options.clone();
        // Only a restored member's token may contain a NUL, so that no flag can imitate it.
        options.token.retain(|character| character != '\0');
        if self.is_restored()? {
            let restored = self.load::<Restored>(RESTORED)?;
            let token = restored.options.token.unwrap_or(options.token);
            options.token = format!("{token}\0{}", restored.checksum);
            if let Some(cluster) = restored.options.cluster {
                (options.name, options.cluster) = cluster;
            }
        }
        Ok(options)
    }

    /// Moves a restored store to the agreed index. Safe to repeat after a crash.
    pub(crate) fn finish_restore(&self, bootstrap: &BootstrapRecord) -> Result<(), StartError> {
        if !self.is_restored()? {
            return Ok(());
        }
        let Restored { checksum, .. } = self.load(RESTORED)?;
        // An initial member's proposal is the upper half of its disk ID.
        let proposals = bootstrap
            .initial_members
            .iter()
            .map(|member| (member.disk.0 >> 64) as u64);
        let index = proposals.max().unwrap_or(0);
        let path = self.tables(self.generation()?);
        self.disk().verify_rows(&path)?;
        let failed = |what| StartError::Tables {
            path: path.clone(),
            what,
        };
        let tables = Tables::open(self.disk(), &path).map_err(|error| failed(error.what))?;
        let mut store = load(&tables).map_err(|what| Damage::new(&path, None, what))?;
        store.advance_restored(index);
        tables
            .ingest(
                tables.writer_for(store.cluster_format()),
                store.take_changes().split(),
            )
            .map_err(|error| failed(error.what))?;
        self.store(VERSION, &directory_format(store.cluster_format()))?;
        info!(backup = checksum, index, "starting from a restored backup");
        self.remove_file(RESTORED)
    }

    fn populate(
        &self,
        options: RestoreOptions,
        records: impl Iterator<Item = Result<Record, String>>,
        checksum: impl FnOnce() -> String,
    ) -> Result<(), Box<dyn Error>> {
        self.sync_ancestors()?;
        let mut identity = Identity::generate();
        // The proposed index goes in the upper 64 bits. The lower 64 stay random.
        identity.disk = DiskId(u128::from(options.new_index) << 64 | identity.disk.0 >> 64);
        let limits = WalLimits {
            segment_bytes: SEGMENT_BYTES,
            ..WalLimits::default()
        };
        let (mut wal, tables) = self.create_files(limits, &identity)?;
        wal.reset(RESTORED_AT)
            .map_err(|error| wal_error(self.wal().path(), error))?;

        let format_max = options.format_max.unwrap_or(ClusterFormat::MAX);
        // Ingestion takes an infallible iterator, so the first error ends it and goes to `outcome`.
        let (mut builder, mut outcome) = (RowBuilder::new(options.index, format_max), Ok(()));
        let mut records = records.peekable();
        let has_v3 = matches!(records.peek(), Some(Ok(Record::Revision(_))));
        let writer = tables.writer_for(format_max).filter(|_| has_v3);
        let rows = records.map(|record| builder.add(record?).map_err(|error| error.to_string()));
        let rows = rows.map_while(|row| row.map_err(|error| outcome = Err(error)).ok());
        let failed = |what| format!("cannot write {}: {what}", self.tables(1).display());
        tables
            .ingest(writer, rows.flatten().map(|(key, row)| (key, Some(row))))
            .map_err(|error| failed(error.what))?;
        outcome?;
        // Add the rows that are known only after all records.
        let rows = builder.finish();
        let head = rows[0].clone();
        tables
            .ingest(None, rows.into_iter().map(|(key, row)| (key, Some(row))))
            .map_err(|error| failed(error.what))?;
        // Loading the store verifies it.
        load(&tables).map_err(failed)?;
        drop(tables);
        let restored = Restored {
            checksum: checksum(),
            options,
            head,
        };
        Ok(self.store(RESTORED, &restored)?)
    }
}
