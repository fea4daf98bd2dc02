//! Writes the converted directory, from etcd's files or from the data that another member sends. A
//! conversion is written to a staging directory, and then installed by a rename.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_backup::etcd::{self, CONVERTED, DataDir, ReadOptions};
use quorate_backup::format::{self, Reader, hex};
use quorate_core::store::backup::Record;
use quorate_runtime::internal::{DirectoryState, RestoreOptions};
use quorate_util::task::spawn_blocking;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::agreement::{EtcdCopy, Members};
use super::passwords::UNSHARED;
use super::receipt::{Fingerprint, PROVISIONAL_RECEIPT, RECEIPT, Receipt};
use crate::config::Settings;

const STAGING: &str = "quorate.converting";
const DISCARDED: &str = "quorate.discarded";
/// In the converted directory: the last transaction of etcd's database, for older releases.
pub(super) const TRANSACTION: &str = "etcd-transaction";
/// In the converted directory: a [`Converted`].
const DESCRIPTION: &str = "etcd-copy";

/// What the quota counts for a key, directory or lease besides its name and value.
const OVERHEAD_BYTES: u64 = 128;

type PeerUrls = BTreeMap<String, Vec<String>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Converted {
    pub(super) member_id: u64,
    pub(super) copy: EtcdCopy,
}

/// Changes the converted directory. It holds a lock that excludes other processes.
#[derive(Clone)]
pub(super) struct Converter(Arc<Directory>);

struct Directory {
    path: PathBuf,
    locked: File,
    etcd_data: Option<Fingerprint>,
    settings: Settings,
}

impl Converter {
    pub(super) fn lock(
        etcd_dir: &Path,
        etcd_data: Option<Fingerprint>,
        settings: &Settings,
    ) -> Result<Self, String> {
        let locked = File::open(etcd_dir).map_err(|error| error.to_string())?;
        let lock = locked.try_lock();
        lock.map_err(|error| format!("another process may be converting it ({error})"))?;
        Ok(Self(Arc::new(Directory {
            path: etcd_dir.to_owned(),
            locked,
            etcd_data,
            settings: settings.clone(),
        })))
    }

    /// The description of an earlier conversion, unless `--enable-v2` has changed since. Older
    /// releases did not write it.
    pub(super) fn load(&self) -> Option<Converted> {
        let text = fs::read(self.0.path.join(CONVERTED).join(DESCRIPTION)).ok()?;
        let converted: Converted = serde_json::from_slice(&text).ok()?;
        let wanted = self.0.settings.etcd_data.keeps_v2_keys;
        let choices = converted.copy.keeps_v2_keys.zip(wanted);
        choices
            .is_none_or(|(then, now)| then == now)
            .then_some(converted)
    }

    pub(super) async fn convert(&self) -> Result<Converted, String> {
        self.run(Directory::convert).await
    }

    pub(super) async fn adopt(
        &self,
        wanted: Converted,
        source: impl Read + Send + 'static,
    ) -> Result<Converted, String> {
        self.run(move |directory| directory.adopt(&wanted, source))
            .await
    }

    /// Reads etcd's files again, and encodes `copy`, which came from them, as a backup.
    pub(super) async fn export(
        &self,
        copy: &EtcdCopy,
    ) -> Result<impl Iterator<Item = Vec<u8>> + Send + use<>, String> {
        let copy = copy.clone();
        let source = self.run(move |it| Ok(read(&it.path, &it.settings, Some(&copy))?));
        let contents = source.await?.contents;
        // The receiver notices missing records by their hash.
        let records = contents.records.map_while(|record| {
            let logged = record.inspect_err(|error| warn!(error, "cannot read etcd's data"));
            logged.ok()
        });
        Ok(format::encode(contents.header, records))
    }

    pub(super) async fn discard(&self) -> Result<(), String> {
        self.run(|directory| Ok(directory.discard()?)).await
    }

    /// Records that a cluster was formed from etcd's data, so that it is not converted again.
    pub(super) async fn mark_outdated(&self) -> Result<(), String> {
        self.run(|it| Ok(Receipt::store(&it.path, RECEIPT, it.etcd_data.clone())?))
            .await
    }

    pub(super) fn check_quota(&self, copy: &EtcdCopy) -> Result<(), String> {
        self.0.check_quota(copy)
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Directory) -> Result<T, Box<dyn Error>> + Send + 'static,
    ) -> Result<T, String> {
        let directory = Arc::clone(&self.0);
        let work = move || work(&directory).map_err(|error| error.to_string());
        let outcome = spawn_blocking(work).await;
        outcome.unwrap_or_else(|error| Err(error.to_string()))
    }
}

impl Directory {
    fn convert(&self) -> Result<Converted, Box<dyn Error>> {
        let source = read(&self.path, &self.settings, None)?;
        let keeps_v2_keys = self.settings.etcd_data.keeps_v2_keys;
        // The decision has checked this, but etcd may still have been running then.
        if source.has_v2_keys && keeps_v2_keys.is_none() {
            return Err("it has v2 keys; set --enable-v2=true to keep them, or =false".into());
        }
        for warning in &source.contents.warnings {
            warn!("{warning}");
        }
        let members = Members::of(&source.members);
        let mut initial = source.members.iter();
        let unstarted = initial.find(|peer| {
            let is_needed = members.initial.contains_key(&peer.id);
            is_needed && peer.name.is_empty() && !peer.has_started && peer.id != source.member_id
        });
        // The cluster would wait forever for an initial member without data. After a restore, no
        // member has started, but each has data.
        let must_have_started = !source.is_unused_restore && !self.settings.force_new_cluster;
        if must_have_started && let Some(peer) = unstarted {
            return Err(format!(
                "member {:x} at {} has never started, and the others are too few without it; \
                 start it in etcd, or pass --force-new-cluster on one member",
                peer.id,
                peer.urls.join(",")
            )
            .into());
        }
        let header = source.contents.header;
        let converted = Converted {
            member_id: source.member_id,
            copy: EtcdCopy {
                cluster_id: source.cluster_id,
                origin: source.member_id,
                last_entry: source.last_entry,
                committed: source.committed,
                is_unused_restore: source.is_unused_restore,
                assumed_clock: source.assumed_clock,
                revision: source.revision,
                v2_index: header.index,
                auth_revision: source.auth_revision,
                keeps_v2_keys: keeps_v2_keys.filter(|_| source.has_v2_keys),
                hash: String::new(),
                live_bytes: 0,
                members,
            },
        };
        let converted = self.stage(converted, source.contents.records, u64::MAX)?;
        if let Err(error) = self.check_quota(&converted.copy) {
            remove(&self.path.join(STAGING))?;
            return Err(error.into());
        }
        self.install(&converted)?;
        let (revision, (last_term, last_index)) = (source.revision, source.last_entry);
        info!(
            keys = header.keys,
            revision, last_term, last_index, "converted etcd's data"
        );
        Ok(converted)
    }

    fn adopt(&self, wanted: &Converted, source: impl Read) -> Result<Converted, Box<dyn Error>> {
        let records = Reader::new(BufReader::with_capacity(256 << 10, source))?;
        let records = records.map(|record| record.map_err(|error| error.to_string()));
        let received = self.stage(wanted.clone(), records, wanted.copy.live_bytes)?;
        if received.copy != wanted.copy {
            remove(&self.path.join(STAGING))?;
            return Err("the data does not match its checksum".into());
        }
        self.install(&received)?;
        Ok(received)
    }

    /// Restores `records` into the staging directory, and fills in their hash and size.
    fn stage(
        &self,
        mut converted: Converted,
        records: impl Iterator<Item = Result<Record, String>>,
        live_bytes_max: u64,
    ) -> Result<Converted, Box<dyn Error>> {
        // etcd's history is not kept, so start the new history one index later. A watch that has
        // seen every revision of etcd can then resume, while one that needs an earlier revision is
        // told that it is compacted.
        let index = converted.copy.v2_index;
        let restore = RestoreOptions {
            index,
            new_index: index.saturating_add(1),
            token: Some(format!("etcd-{:x}", converted.copy.cluster_id)),
            cluster: Some(self.cluster(&converted)?),
            format_max: Some(self.settings.cluster_format),
        };

        let staging = self.path.join(STAGING);
        remove(&staging)?;
        let digest = RefCell::new(Context::new(&SHA256));
        // The root directory `/` counts toward the quota, but has no record.
        let live_bytes = Cell::new(OVERHEAD_BYTES + 1);
        let records = records.map(|record| {
            let record = record?;
            add(&mut digest.borrow_mut(), &record);
            live_bytes.set(live_bytes.get() + quota_bytes(&record));
            if live_bytes.get() > live_bytes_max {
                return Err("the data is larger than announced".to_owned());
            }
            Ok(record)
        });
        quorate_runtime::internal::restore(&staging, restore, records, || {
            converted.copy.hash = hex(digest.borrow().clone().finish().as_ref());
            converted.copy.live_bytes = live_bytes.get();
            converted.copy.checksum()
        })?;
        Ok(converted)
    }

    fn cluster(&self, converted: &Converted) -> Result<(String, PeerUrls), Box<dyn Error>> {
        let (initial, flags) = (&converted.copy.members.initial, &self.settings.cluster);
        let members = initial
            .values()
            .map(|it| (it.name.clone(), it.urls.clone()));
        let mut members = BTreeMap::from_iter(members);
        let Some(own) = initial.get(&converted.member_id) else {
            // Only --force-new-cluster starts a member that is left out, and it ignores the others.
            members.insert(flags.name.clone(), flags.peer_urls.clone());
            return Ok((flags.name.clone(), members));
        };
        if !self.settings.force_new_cluster {
            let source = "etcd's member list".to_owned();
            flags.founded_by(members.clone(), own.name.clone(), source)?;
        }
        Ok((own.name.clone(), members))
    }

    fn install(&self, converted: &Converted) -> Result<(), Box<dyn Error>> {
        let (staging, target) = (self.path.join(STAGING), self.path.join(CONVERTED));
        let transaction = etcd::last_transaction(&self.path)?.unwrap_or(0);
        for (name, text) in [
            (TRANSACTION, transaction.to_string()),
            (DESCRIPTION, serde_json::to_string(converted)?),
            (UNSHARED, String::new()),
        ] {
            fs::write(staging.join(name), text)?;
            File::open(staging.join(name))?.sync_all()?;
        }
        Receipt::store(&staging, PROVISIONAL_RECEIPT, self.etcd_data.clone())?;
        // A receipt that is still there is for etcd's earlier data.
        ignore_missing(fs::remove_file(self.path.join(RECEIPT)))?;
        self.discard()?;
        fs::rename(&staging, &target)
            .map_err(|error| format!("cannot create {}: {error}", target.display()))?;
        Ok(self.locked.sync_all()?)
    }

    /// Deletes the converted directory, provided that it has never served.
    fn discard(&self) -> io::Result<()> {
        let (converted, discarded) = (self.path.join(CONVERTED), self.path.join(DISCARDED));
        remove(&discarded)?;
        let state = DirectoryState::read(&converted).map_err(io::Error::other)?;
        if state.is_formatted && !state.is_initialized {
            fs::rename(&converted, &discarded)?;
            self.locked.sync_all()?;
            remove(&discarded)?;
        }
        Ok(())
    }

    fn check_quota(&self, copy: &EtcdCopy) -> Result<(), String> {
        let (Some(quota), bytes) = (self.settings.quota_bytes, copy.live_bytes) else {
            return Ok(());
        };
        let finding = format!(
            "quorate counts {bytes} bytes of this data toward the quota of {quota}, including \
             {OVERHEAD_BYTES} for each key; set --quota-backend-bytes={} on every member",
            bytes
                .saturating_mul(2)
                .min(u64::MAX / 2)
                .next_multiple_of(1 << 20)
        );
        if bytes > quota - quota / 100 {
            return Err(format!("writes would be refused: {finding}"));
        }
        if bytes > quota - quota / 5 {
            warn!("the store is nearly full: {finding}");
        }
        Ok(())
    }
}

/// Reads etcd's whole log, since etcd may have acknowledged any entry in it. With `earlier`, it
/// repeats the reading that made that copy.
pub(super) fn read(
    etcd_dir: &Path,
    settings: &Settings,
    earlier: Option<&EtcdCopy>,
) -> Result<DataDir, String> {
    let keeps_v2_keys = earlier.map_or(settings.etcd_data.keeps_v2_keys, |it| it.keeps_v2_keys);
    let read_options = ReadOptions {
        wal_dir: settings.etcd_data.wal_dir.clone(),
        pauses_ttls: true,
        clock: earlier.and_then(|it| it.assumed_clock),
        omits_v2_keys: keeps_v2_keys == Some(false),
        ..ReadOptions::default()
    };
    etcd::read_data_dir(etcd_dir, &read_options, |_| {})
}

/// Adds a record to the hash. Password hashes are left out; see [`super::share_passwords`].
fn add(digest: &mut Context, record: &Record) {
    let bytes = if let Record::User(name, user) = record {
        postcard::to_allocvec(&(name, &user.roles, user.password.is_empty()))
    } else {
        postcard::to_allocvec(record)
    };
    digest.update(&bytes.expect("plain data encodes"));
}

fn quota_bytes(record: &Record) -> u64 {
    let name = if let Record::Kv { kv, .. } = record {
        kv.key.len()
    } else if let Some(node) = record.node() {
        node.path.len()
    } else if let Record::Lease { id, .. } = record {
        size_of_val(id)
    } else {
        return 0;
    };
    (name + record.value().map_or(0, |value| value.len())) as u64 + OVERHEAD_BYTES
}

fn remove(directory: &Path) -> io::Result<()> {
    ignore_missing(fs::remove_dir_all(directory))
}

pub(super) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
