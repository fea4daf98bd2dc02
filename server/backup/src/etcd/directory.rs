//! Reads the data directory of a stopped etcd member, without changing it.
//!
//! The v2 store is the newest snapshot in `member/snap`, and the v3 store is `member/snap/db`. Both
//! continue with the later entries in `member/wal`.

use std::fmt::Display;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use quorate_util::files;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use time::OffsetDateTime;

use super::members::Peer;
use super::merge::merge;
use super::replay::{self, Replayed};
use super::schema;
use super::snapshot::Snapshot;
use super::store::Store;
use super::v2_records;
use super::v3_store::{LoadError, V3Store};
use super::wal::Log;
use crate::bolt::read::Database;
use crate::format::Contents;

/// The subdirectory of etcd's data directory that `--import-etcd-data` creates.
pub const CONVERTED: &str = "quorate";

/// The file beside etcd's `member` that records that a quorate cluster has formed from that data.
pub const RECEIPT: &str = "quorate.etcd-source";

/// The file that our `etcdctl backup` writes below `--backup-dir`. It is in `member`, as etcd's
/// files would be, so that no release takes that directory for an empty data directory.
pub const DIRECTORY_BACKUP: &str = "member/quorate.backup";

const MINUTE_NANOS: i64 = 60_000_000_000;
const DATABASE_ADVICE: &str =
    "use another member's directory, or read only the v2 store with `quoratectl import --only v2`";

/// Which of etcd's stores to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stores {
    /// Both, as one keyspace.
    #[default]
    Both,
    /// Only the v2 store.
    V2,
    /// Only the v3 store.
    V3,
}

/// How to read a data directory.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// etcd's `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// The stores to read.
    pub stores: Stores,
    /// Leaves out the v2 store if it has keys, because etcd no longer served it.
    pub omits_v2_keys: bool,
    /// Counts v2 TTLs from the minute in which etcd stopped, instead of from now, so that members
    /// that read their directories at different times get the same result.
    pub pauses_ttls: bool,
    /// Replaces the current time, in nanoseconds since the Unix epoch, to repeat an earlier
    /// reading; see [`DataDir::assumed_clock`].
    pub clock: Option<i64>,
}

/// What a data directory holds.
#[derive(Debug)]
pub struct DataDir {
    /// The data of the chosen stores.
    pub contents: Contents,
    /// The ID of etcd's cluster.
    pub cluster_id: u64,
    /// The ID of the member that owned the directory.
    pub member_id: u64,
    /// The cluster's members.
    pub members: Vec<Peer>,
    /// The term and index of the last log entry.
    pub last_entry: (u64, u64),
    /// The highest index that the member had recorded as committed.
    pub committed: u64,
    /// See [`is_unused_restore`].
    pub is_unused_restore: bool,
    /// The time from which v2 TTLs were counted, if the log did not show when etcd stopped.
    pub assumed_clock: Option<i64>,
    /// Whether etcd's v2 store has keys, even if they were left out.
    pub has_v2_keys: bool,
    /// Whether its v3 store has keys that were read.
    pub has_v3_keys: bool,
    /// The v3 revision.
    pub revision: i64,
    /// The revision of the v3 users and roles.
    pub auth_revision: u64,
}

/// Reads a data directory. `progress` is called with the size of each file that was read. Fails if
/// etcd is running, its files are missing or corrupt, or its data does not fit into quorate. The
/// message names the file or key.
pub fn read_data_dir(
    data_dir: &Path,
    options: &ReadOptions,
    progress: impl Fn(u64),
) -> Result<DataDir, String> {
    let (replayed, mut v3, mut warnings) = replay_files(data_dir, options, progress)?;
    let mut now = options.clock.unwrap_or_else(unix_nanos);
    // `replayed.clock` is the leader's time at its last expiry request in the log, and so about
    // when etcd stopped. Without it, the TTLs depend on `now`, which is reported to the caller.
    let assumed_clock = (replayed.clock.is_none() && replayed.store.has_deadlines()).then_some(now);
    if options.pauses_ttls {
        now = replayed.clock.unwrap_or(now) / MINUTE_NANOS * MINUTE_NANOS;
    }
    let v2_keys = v2_records::count_keys(&replayed.store);
    let (store, left_out) = match options.stores {
        Stores::Both if options.omits_v2_keys && v2_keys > 0 => {
            warnings.push(format!(
                "left out the v2 store, with its {v2_keys} key(s), because of --enable-v2=false"
            ));
            (Store::default(), 0)
        }
        Stores::Both => (replayed.store, 0),
        Stores::V2 => (replayed.store, std::mem::take(&mut v3).keys.len()),
        Stores::V3 => (Store::default(), v2_keys),
    };
    let cluster_id = replayed.metadata.cluster_id;
    let has_v3_keys = !v3.keys.is_empty();
    let (revision, auth_revision) = (v3.revision, v3.accounts.revision);
    let v2 =
        v2_records::convert(store, cluster_id, now).map_err(|error| with_path(data_dir, error))?;
    let mut contents =
        merge(v2.header, v2.records, v3).map_err(|error| with_path(data_dir, error))?;
    if left_out > 0 {
        let finding = format!("--only leaves out the {left_out} key(s) of the other store");
        if contents.header.keys == 0 {
            return Err(with_path(
                data_dir,
                finding + ", and no key would be imported",
            ));
        }
        warnings.push(finding);
    }
    contents.warnings = [replayed.warnings, v2.warnings, warnings, contents.warnings].concat();
    Ok(DataDir {
        contents,
        cluster_id,
        member_id: replayed.metadata.member_id,
        members: replayed.members,
        last_entry: (replayed.last.term, replayed.last.index),
        committed: replayed.committed,
        is_unused_restore: replayed.is_unused_restore,
        assumed_clock,
        has_v2_keys: v2_keys > 0,
        has_v3_keys,
        revision,
        auth_revision,
    })
}

fn replay_files(
    data_dir: &Path,
    options: &ReadOptions,
    progress: impl Fn(u64),
) -> Result<(Replayed, V3Store, Vec<String>), String> {
    fs::read_dir(data_dir).map_err(|error| with_path(data_dir, error))?;
    let member = member_directory(data_dir);
    let wal_dir = (options.wal_dir.clone()).unwrap_or_else(|| member.join("wal"));
    let segments = list(&wal_dir, ".wal")?;
    let Some((_, last_segment)) = segments.last() else {
        let advice = "no etcd WAL found; name etcd's --data-dir, and its --wal-dir if it had one";
        return Err(with_path(&wal_dir, advice));
    };
    // The files of a running etcd could look corrupt, so this check comes first.
    open_unlocked(last_segment)?;
    let mut warnings = Vec::new();
    let snapshot = newest_snapshot(&member.join("snap"), &mut warnings, &progress)?;
    let v3 = load_v3(&member.join("snap"), snapshot.last.index);
    // If only v2 is wanted, the database serves only to count the keys that are left out, so it may
    // be unreadable.
    let (mut v3, reads_v3) = match (v3, options.stores) {
        (v3, Stores::V2) => {
            let unknown = "the v3 database is unreadable, so it is unknown what --only leaves out";
            if v3.is_err() {
                warnings.push(unknown.to_owned());
            }
            (v3.unwrap_or_default(), false)
        }
        (v3, Stores::Both | Stores::V3) => (v3?, true),
    };
    progress(v3.totals.bytes);

    let mut log = Log::for_database_at(v3.applied);
    // Start with the last segment that begins at or before the snapshot.
    let first = segments
        .iter()
        .rposition(|(start, _)| *start <= snapshot.last.index);
    for (_, path) in &segments[first.unwrap_or(0)..] {
        let mut segment = Vec::new();
        let read = open_unlocked(path)?.read_to_end(&mut segment);
        read.map_err(|error| with_path(path, error))?;
        log.read_segment(&segment)
            .map_err(|error| with_path(path, error + "; import another member's directory"))?;
        progress(segment.len() as u64);
    }
    // `load_v3` accepts a `db` that is behind the snapshot only if it is empty. That is normal for
    // an old cluster that never used v3. Otherwise the database was lost, and the replay cannot
    // rebuild it, because it starts only at the snapshot.
    if reads_v3
        && v3.applied < snapshot.last.index
        && (requires_database(&snapshot.store) || replay::has_v3_write(&log))
    {
        let problem = format!(
            "the database is missing or empty, so the v3 data up to log entry {} would be lost; \
             {DATABASE_ADVICE}",
            snapshot.last.index
        );
        return Err(with_path(&member.join("snap/db"), problem));
    }
    let replayed = replay::run(snapshot, log, reads_v3.then_some(&mut v3));
    let replayed = replayed.map_err(|error| {
        warnings.insert(0, with_path(data_dir, error));
        warnings.join("; ")
    })?;
    Ok((replayed, v3, warnings))
}

fn unix_nanos() -> i64 {
    let now = OffsetDateTime::now_utc().unix_timestamp_nanos();
    now.try_into().unwrap_or(i64::MAX)
}

fn requires_database(store: &Store) -> bool {
    let parse = || -> Option<(u32, u32)> {
        let version = store.get(b"/0/version")?.value.as_ref()?;
        let mut parts = str::from_utf8(version).ok()?.split('.');
        Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    };
    parse().is_some_and(|version| version >= (3, 5))
}

/// A number that changes whenever etcd starts on the directory, if it has a database.
pub fn last_transaction(data_dir: &Path) -> Result<Option<u64>, String> {
    let path = data_dir.join("member/snap/db");
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| with_path(&path, error))?,
    };
    let database = Database::open(file).map_err(|error| with_path(&path, error))?;
    Ok(Some(database.transaction()))
}

/// The file that every start of etcd changes: the database, or else the last WAL segment.
pub fn main_file(data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let (database, wal) = (data_dir.join("member/snap/db"), data_dir.join("member/wal"));
    if files::exists(&database)? {
        return Ok(Some(database));
    }
    if !files::exists(&wal)? {
        return Ok(None);
    }
    let mut segments = list(&wal, ".wal").map_err(io::Error::other)?;
    Ok(segments.pop().map(|(_, path)| path))
}

/// Whether the database comes from a snapshot that quorate wrote.
pub fn is_own_snapshot(data_dir: &Path) -> bool {
    let buckets = || {
        let file = File::open(data_dir.join("member/snap/db")).ok()?;
        Database::open(file).ok()?.buckets().ok()
    };
    buckets().is_some_and(|all| all.iter().any(|it| it.0 == schema::EXTRAS.as_bytes()))
}

/// Whether the directory is the result of etcd's restore, on which no cluster has run yet.
pub fn is_unused_restore(data_dir: &Path, wal_dir: Option<&Path>) -> bool {
    let check = || {
        let member = data_dir.join("member");
        let segments = list(wal_dir.unwrap_or(&member.join("wal")), ".wal").ok()?;
        let snapshots = list(&member.join("snap"), ".snap").ok()?;
        let ([(_, segment)], [(_, snapshot)]) = (&segments[..], &snapshots[..]) else {
            return None;
        };
        let snapshot = Snapshot::decode(&fs::read(snapshot).ok()?).ok()?;
        let mut log = Log::default();
        log.read_segment(&fs::read(segment).ok()?).ok()?;
        Some(log.is_unused_restore(&snapshot.last))
    };
    check().unwrap_or(false)
}

/// Whether the v2 store has keys. etcd may be running. Returns `false` if the files are unreadable,
/// which [`read_data_dir`] reports.
pub fn has_v2_keys(data_dir: &Path, wal_dir: Option<&Path>) -> bool {
    let check = || {
        let member = member_directory(data_dir);
        let segments = list(wal_dir.unwrap_or(&member.join("wal")), ".wal").ok()?;
        let snapshot = newest_snapshot(&member.join("snap"), &mut Vec::new(), |_| {}).ok()?;
        let first = (segments.iter()).rposition(|(start, _)| *start <= snapshot.last.index);
        // No v3 request is needed.
        let mut log = Log::for_database_at(u64::MAX);
        for (_, path) in &segments[first.unwrap_or(0)..] {
            log.read_segment(&fs::read(path).ok()?).ok()?;
        }
        let replayed = replay::run(snapshot, log, None).ok()?;
        Some(v2_records::count_keys(&replayed.store) > 0)
    };
    check().unwrap_or(false)
}

/// The directory that holds `snap` and `wal`. Early etcd versions had them at the top level, and
/// users also name `member` itself.
fn member_directory(data_dir: &Path) -> PathBuf {
    match data_dir.join("snap").is_dir() {
        true => data_dir.to_owned(),
        false => data_dir.join("member"),
    }
}

/// Loads the database, which must be unused or reach the snapshot at which the log begins.
fn load_v3(directory: &Path, snapshot_index: u64) -> Result<V3Store, String> {
    let load = |path: &Path| {
        // etcd 2 has no database.
        if !path.try_exists().map_err(|error| with_path(path, error))? {
            return Ok(V3Store::default());
        }
        V3Store::load(open_unlocked(path)?).map_err(|error| match error {
            // Do not suggest another member's directory, which has the same version.
            LoadError::UnknownVersion(_) => with_path(path, error),
            LoadError::Unreadable(_) => with_path(path, format!("{error}; {DATABASE_ADVICE}")),
        })
    };
    let path = directory.join("db");
    let store = load(&path)?;
    // A database that the leader sent keeps this name until the member has installed it.
    let received = directory.join(format!("{snapshot_index:016x}.snap.db"));
    if store.applied < snapshot_index
        && fs::exists(&received).map_err(|error| with_path(&received, error))?
    {
        return load(&received);
    }
    let is_unused = store.applied == 0 && store.is_unused();
    if store.applied < snapshot_index && !is_unused {
        let problem = format!(
            "it ends at log entry {}, before the snapshot at {snapshot_index}; {DATABASE_ADVICE}",
            store.applied
        );
        return Err(with_path(&path, problem));
    }
    Ok(store)
}

/// The newest intact snapshot. An older one works too if the WAL reaches back to it, which the
/// replay checks.
fn newest_snapshot(
    directory: &Path,
    warnings: &mut Vec<String>,
    progress: impl Fn(u64),
) -> Result<Snapshot, String> {
    for (_, path) in list(directory, ".snap")?.iter().rev() {
        let file = fs::read(path).map_err(|error| with_path(path, error))?;
        progress(file.len() as u64);
        match Snapshot::decode(&file) {
            Ok(snapshot) => return Ok(snapshot),
            Err(error) => warnings.push(format!("skipped the snapshot {}", with_path(path, error))),
        }
    }
    Ok(Snapshot::default())
}

/// The files named `<sequence or term>-<log index><suffix>`, oldest first, with their index.
fn list(directory: &Path, suffix: &str) -> Result<Vec<(u64, PathBuf)>, String> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| with_path(directory, error))?,
    };
    let index_of = |path: &Path| {
        let (first, index) = path
            .file_name()?
            .to_str()?
            .strip_suffix(suffix)?
            .split_once('-')?;
        u64::from_str_radix(first, 16)
            .and(u64::from_str_radix(index, 16))
            .ok()
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| with_path(directory, error))?.path();
        files.extend(index_of(&path).map(|index| (index, path)));
    }
    files.sort_by(|a, b| a.1.cmp(&b.1));
    Ok(files)
}

/// Opens a file unless etcd has locked it, by `flock` or `fcntl` depending on its version.
fn open_unlocked(path: &Path) -> Result<File, String> {
    let file = File::open(path).map_err(|error| with_path(path, error))?;
    let record_lock = fcntl_lock(&file, FlockOperation::NonBlockingLockShared);
    if matches!(record_lock, Err(Errno::AGAIN | Errno::ACCESS))
        || matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
    {
        return Err(with_path(
            path,
            "etcd is still running; stop it first, or import with --from-v3 URL or --from URL",
        ));
    }
    Ok(file)
}

fn with_path(path: &Path, error: impl Display) -> String {
    format!("{}: {error}", path.display())
}
