//! `--import-etcd-data`: converts etcd's data directory at startup.
//!
//! The result is a restored data directory in the subdirectory `quorate`, which appears by a rename
//! once it is complete. etcd's own files are only read.
//!
//! Each member converts its own copy, including the log entries that it does not know to be
//! committed, since etcd may have acknowledged them. That is safe because bootstrap needs all
//! members and admits only those with the same checksum: what every member holds, etcd would have
//! committed, and a committed write is on at least one of them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_core::store::backup::Record;
use quorate_core::store::{AuthEdit, Command, Operation, User};
use quorate_runtime::{Node, RestoreOptions, is_formatted, is_initialized};
use ring::digest::{Context, SHA256};
use tracing::{info, warn};

use crate::backup::etcd::{self, CONVERTED, DataDir, ReadOptions};
use crate::backup::format::hex;
use crate::config::{Cluster, Options, UsageError};

/// The name of the converted directory until it is complete.
const STAGING: &str = "quorate.converting";
/// In the converted directory: the last transaction of etcd's database, in decimal.
const SOURCE: &str = "etcd-transaction";
/// In the converted directory, until [`share_passwords`] has succeeded.
const UNSHARED: &str = "etcd-passwords";

/// The peer URLs of each member, by name.
type PeerUrls = BTreeMap<String, Vec<String>>;

/// A member whose data directory was etcd's.
pub(crate) struct Swap {
    etcd_dir: PathBuf,
    needs_conversion: bool,
}

impl Swap {
    /// Finds etcd's directory, if it is converted already or is to be converted now.
    pub(crate) fn find(options: &Options) -> Result<Option<Self>, UsageError> {
        let settings = &options.extended().etcd_data;
        if options.proxy.is_wanted || is_formatted(&options.data_dir) {
            return Ok(None);
        }
        for etcd_dir in [&options.data_dir].into_iter().chain(&settings.default_dir) {
            let converted = etcd_dir.join(CONVERTED);
            let source = fs::read_to_string(converted.join(SOURCE)).ok();
            let has_run_again = (source.as_ref().zip(etcd::last_transaction(etcd_dir)))
                .is_some_and(|(then, now)| *then != now.to_string());
            let needs_conversion = match source {
                Some(_) if has_run_again && is_initialized(&converted) => {
                    return Err(UsageError::new(format!(
                        "etcd has run in {} since quorate converted it, so the two have diverged. \
                         On every member, move away either the subdirectory `member` to keep \
                         quorate's data, or `{CONVERTED}` to convert etcd's data again with \
                         --import-etcd-data",
                        etcd_dir.display()
                    )));
                }
                Some(_) if !has_run_again => false,
                _ if settings.converts && etcd_dir.join("member").is_dir() => true,
                _ => continue,
            };
            return Ok(Some(Self {
                etcd_dir: etcd_dir.clone(),
                needs_conversion,
            }));
        }
        Ok(None)
    }

    /// The data directory that the member runs in.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.etcd_dir.join(CONVERTED)
    }

    /// Converts etcd's data, unless that is done.
    pub(crate) async fn convert(self, options: &Options) -> Result<(), UsageError> {
        if !self.needs_conversion {
            return Ok(());
        }
        let (options, name) = (options.clone(), self.etcd_dir.display().to_string());
        info!(directory = name, "converting etcd's data");
        let work = move || self.run(&options).map_err(|error| error.to_string());
        let outcome = tokio::task::spawn_blocking(work).await;
        outcome
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(|error| {
                UsageError::new(format!(
                    "cannot convert {name}: {error}. etcd's files were not changed"
                ))
            })
    }

    fn run(&self, options: &Options) -> Result<(), Box<dyn Error>> {
        let directory = File::open(&self.etcd_dir)?;
        let locked = directory.try_lock();
        locked.map_err(|error| format!("another process may be converting it ({error})"))?;
        let transaction = etcd::last_transaction(&self.etcd_dir).unwrap_or(0);
        let reading = ReadOptions {
            wal_dir: options.extended().etcd_data.wal_dir.clone(),
            include_uncommitted: true,
            pauses_ttls: true,
            ..ReadOptions::default()
        };
        let source = etcd::read_data_dir(&self.etcd_dir, &reading, |_| {})?;
        for warning in &source.contents.warnings {
            warn!("{warning}");
        }
        let (header, (last_term, last_index)) = (source.contents.header, source.last_entry);
        let revision = source.revision;
        let mut restore = RestoreOptions::default();
        // etcd's history is not kept. One step ahead, a watch that has seen every revision can
        // resume, and all others are told that their revision is compacted.
        (restore.index, restore.new_index) = (header.index, header.index.saturating_add(1));
        restore.token = Some(format!("etcd-{:x}", source.cluster_id));
        restore.cluster = Some(members(&source, &options.cluster)?);

        let (staging, converted) = (self.etcd_dir.join(STAGING), self.data_dir());
        remove(&staging)?;
        // An earlier conversion that formed no cluster, and that etcd has overtaken.
        if converted.join(SOURCE).exists() && !is_initialized(&converted) {
            fs::rename(&converted, &staging)?;
            directory.sync_all()?;
            remove(&staging)?;
        }
        let digest = RefCell::new(Context::new(&SHA256));
        let records = source.contents.records.inspect(|record| {
            record
                .iter()
                .for_each(|record| add(&mut digest.borrow_mut(), record));
        });
        let checksum = || {
            let (hash, auth) = (digest.borrow().clone().finish(), source.auth_revision);
            format!(
                "etcd:{revision}:{}:{auth}:{}",
                header.index,
                hex(hash.as_ref())
            )
        };
        quorate_runtime::restore_with(&staging, restore, records, checksum)?;
        for (name, text) in [(SOURCE, transaction.to_string()), (UNSHARED, String::new())] {
            fs::write(staging.join(name), text)?;
            File::open(staging.join(name))?.sync_all()?;
        }
        File::open(&staging)?.sync_all()?;
        fs::rename(&staging, &converted)
            .map_err(|error| format!("cannot create {}: {error}", converted.display()))?;
        directory.sync_all()?;
        info!(
            keys = header.keys,
            revision, last_term, last_index, "converted etcd's data"
        );
        Ok(())
    }
}

/// This member's name, and all members.
///
/// They come from etcd's data, because the `--initial-cluster` of a member lists only those that
/// existed when it joined. The first member would otherwise form a cluster of its own.
fn members(source: &DataDir, flags: &Cluster) -> Result<(String, PeerUrls), Box<dyn Error>> {
    let names: BTreeSet<_> = source.members.iter().map(|it| &*it.name).collect();
    let are_named = names.len() == source.members.len() && !names.contains("");
    let (mut own, mut members) = (None, BTreeMap::new());
    for member in &source.members {
        let id = format!("{:x}", member.id);
        if member.is_learner {
            return Err(format!("member {id} is a learner; promote or remove it in etcd").into());
        }
        let name = if are_named { member.name.clone() } else { id };
        if member.id == source.member_id {
            own = Some(name.clone());
        }
        members.insert(name, member.urls.clone());
    }
    let own = own.ok_or("this member was removed from etcd's cluster")?;
    flags.founded_by(
        members.clone(),
        own.clone(),
        "etcd's member list".to_owned(),
    )?;
    Ok((own, members))
}

/// Adds a record to the checksum. Password hashes are left out; see [`share_passwords`].
fn add(digest: &mut Context, record: &Record) {
    let bytes = if let Record::User(name, user) = record {
        postcard::to_allocvec(&(name, &user.roles, user.password.is_empty()))
    } else {
        postcard::to_allocvec(record)
    };
    digest.update(&bytes.expect("plain data encodes"));
}

fn remove(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Writes this member's users through the log once after a conversion, and returns whether nothing
/// is left to do.
///
/// Each member of etcd 3.4 hashes a password with its own salt. The hashes are equivalent, but the
/// members' states must be identical, also for a token of one to be valid at the others.
pub(crate) async fn share_passwords(node: &Node, data_dir: &Path) -> bool {
    const USERS_PER_ENTRY: usize = 64;
    let marker = data_dir.join(UNSHARED);
    if !marker.exists() {
        return true;
    }
    let names = Vec::from_iter(node.auth().users().keys().cloned());
    for names in names.chunks(USERS_PER_ENTRY) {
        let auth = node.auth();
        let users = names.iter().filter_map(|it| auth.users().get_key_value(it));
        let edits = users.map(|(name, user)| AuthEdit::User(name.clone(), Some(User::clone(user))));
        let command = Command {
            client: None,
            // The entry is refused if a client has changed a user meanwhile.
            admitted: Some(auth.changed()),
            operation: Operation::Authorize(edits.collect()),
        };
        if node.propose(command).await.is_err() {
            return false;
        }
    }
    // If the marker stays, the next start repeats these writes, which is harmless.
    let _ = fs::remove_file(marker);
    true
}
