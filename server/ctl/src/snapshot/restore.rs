//! `snapshot restore`: creates one member's data directory from a backup.
//!
//! A restore raises the index and the v3 revision by the same *bump*, so that the new cluster
//! reuses no number that clients may have seen after the backup was taken.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use quorate_backup::archive::Point;
use quorate_backup::etcd::{MoveStart, SnapshotFile};
use quorate_backup::format::{Contents, stored_checksum};
use quorate_config::{self as config, Invocation};
use quorate_core::store::backup::{Record, safe_index};
use quorate_runtime::internal::RestoreOptions;
use quorate_util::text::counted;
use serde_json::json;

use super::configuration::Configuration;
use super::input::Input;
use super::ownership::Owner;
use super::stdin;
use crate::archive_flags::ReadOptions;
use crate::atomic_file::{check_local, in_file};
use crate::error::{Error, Result};
use crate::options::{Options, path_or_empty};
use crate::output::{self, errln, outln};
use crate::program::program_name;

#[derive(Args)]
pub(crate) struct Restore {
    /// A quorate backup or an etcd snapshot
    #[arg(value_name = "FILE", required_unless_present = "from")]
    #[arg(conflicts_with_all = ["from", "at", "identity", "timeline"])]
    file: Option<PathBuf>,
    /// Accept a copy of etcd's member/snap/db, which has no checksum. One that is present is
    /// always verified
    #[arg(long)]
    skip_hash_check: bool,
    /// Restore from this continuous backup instead: s3://BUCKET/PREFIX or a directory
    #[arg(long, value_name = "URL", requires = "at")]
    from: Option<String>,
    /// A revision, a time such as 2026-03-01T14:30:00Z, a duration before now such as 10m,
    /// index:N for a v2 index, or latest
    #[arg(long, value_name = "POINT", requires = "from")]
    at: Option<Point>,
    #[command(flatten)]
    read: ReadOptions,
    /// Take the data directory, its owner and the members from this member's configuration, such
    /// as /etc/quorate/quorate.yaml
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["name", "initial_cluster", "initial_advertise_peer_urls"])]
    config_file: Option<PathBuf>,
    /// The directory to create; it must be empty or missing [default: NAME.quorate, or NAME.etcd
    /// under the name etcdutl]
    #[arg(long, value_name = "DIR", value_parser = path_or_empty())]
    data_dir: Option<PathBuf>,
    /// This member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the new cluster [default: as the server's flags say at its first start]
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// This member's peer URLs, which must match --initial-cluster
    #[arg(long, value_name = "URLS")]
    initial_advertise_peer_urls: Option<String>,
    /// The token of the new cluster [default: as the server's flags say]
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,
    /// Raise the index by exactly this much [default: beyond any index issued since the backup]
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Restore an etcd snapshot as the copy for `move run`, at the revision of etcd's last
    /// compaction, or at the latest one
    #[arg(long, value_name = "START", value_parser = ["compacted", "latest"])]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "compacted")]
    #[arg(conflicts_with_all = ["from", "bump_revision"])]
    for_move: Option<String>,
    /// Accepted for compatibility; a restored cluster never has older history
    #[arg(long)]
    mark_compacted: bool,
    /// Accepted for compatibility; the restored WAL is in the data directory
    #[arg(long, value_name = "DIR", value_parser = path_or_empty())]
    wal_dir: Option<PathBuf>,
    #[arg(long = "initial-memory-map-size", hide = true)]
    _map_size: Option<u64>,
}

impl Restore {
    pub(crate) async fn run(mut self, options: &Options) -> Result<()> {
        // Scripts pass unset variables, which etcd takes as the default.
        for path in [&mut self.data_dir, &mut self.wal_dir] {
            path.take_if(|it| it.as_os_str().is_empty());
        }
        if let Some(data_dir) = &self.data_dir {
            check_local("--data-dir", data_dir)?;
        }
        let cluster = self.members()?.map(|members| (self.name.clone(), members));
        if self.wal_dir.is_some() {
            errln!("Warning: ignoring --wal-dir; the server moves the WAL to its own --wal-dir");
        }
        let configuration = self
            .config_file
            .as_deref()
            .map(|file| Configuration::read(file, self.data_dir.is_some()))
            .transpose()?;
        if let Some(configuration) = &configuration {
            check_unused(self.data_dir.get_or_insert(configuration.data_dir.clone()))?;
        }
        let data_dir = self.data_dir()?;
        if config::ambiguous::purged_with_etcd(&data_dir).is_some() {
            return Err(in_file(&data_dir)(
                "purging Debian's package etcd-server deletes /var/lib/etcd, and the restored \
                 data with it; restore to another directory, such as /var/lib/quorate, and make \
                 that the member's --data-dir",
            ));
        }

        let source = self.file.clone().or(self.from.clone().map(PathBuf::from));
        let source = source.unwrap_or_default();
        let spooled = match self.from.as_ref().zip(self.at) {
            Some((url, point)) => {
                let file = stdin::temporary_file(&data_dir)?;
                self.read.extract(url, point, file.reopen()?).await?;
                Some(file)
            }
            None if source.as_os_str() == "-" => Some(stdin::spool(&data_dir)?),
            None => None,
        };
        let (contents, checksum) = self.read(spooled.as_ref().map_or(&source, |it| it.path()))?;
        // The reader keeps the file open. Deleted now, it cannot outlive the process.
        drop(spooled);
        let header = contents.header;
        let index = match self.bump_revision {
            Some(bump) => header.index.saturating_add(bump),
            None if self.for_move.is_some() => header.index,
            None => {
                let taken_at = Duration::from_secs(header.taken_at.try_into().unwrap_or(0));
                safe_index(
                    header.index,
                    taken_at,
                    UNIX_EPOCH.elapsed().unwrap_or_default(),
                )
            }
        };
        let restore = RestoreOptions {
            format_max: None,
            index: header.index,
            new_index: index,
            token: self.initial_cluster_token.clone(),
            cluster,
        };
        let owner =
            Owner::before_restore(&data_dir, configuration.as_ref().and_then(|it| it.user))?;
        let mut highest = header.index;
        let restored = contents.consume(|records| {
            let records = output::count_progress("Restoring", Some(header.keys)).wrap_iter(records);
            let records = records.inspect(|record| {
                if let Ok(Record::Revision(revision)) = record {
                    highest = highest.max(revision.unsigned_abs());
                }
            });
            quorate_runtime::internal::restore(&data_dir, restore, records, || checksum)
                .map_err(|error| error.to_string())
        });
        restored
            .map_err(|error| Error::new(format!("cannot restore {}: {error}", source.display())))?;
        if program_name() != "quoratectl" {
            lock_out_etcd(&data_dir)?;
        }
        owner.map(Owner::take_over).transpose()?;
        warn_beyond_32_bits(highest, index - header.index);

        let (keys, data_dir) = (header.keys, data_dir.to_string_lossy());
        if options.is_json() {
            output::json(&json!({ "dataDir": data_dir, "keys": keys, "index": index }));
        } else {
            let keys = counted(keys, "key");
            if self.for_move.is_some() {
                outln!(
                    "Restored {keys} to {data_dir}, as a read-only copy of etcd at revision \
                     {index}; `quoratectl move run` replays the rest"
                );
            } else {
                outln!("Restored {keys} to {data_dir}; the index continues above {index}");
            }
            if let Some(Configuration { members, .. }) = configuration
                && members.len() > 1
            {
                let members = output::printable(&members.join(", "));
                outln!("The cluster serves once each of {members} is restored and started.");
            }
        }
        Ok(())
    }

    fn data_dir(&self) -> Result<PathBuf> {
        if let Some(data_dir) = &self.data_dir {
            return Ok(data_dir.clone());
        }
        let [own, etcd] = ["quorate", "etcd"].map(|suffix| format!("{}.{suffix}", self.name));
        if program_name() != "etcdutl" {
            return Ok(own.into());
        }
        if quorate_runtime::internal::is_formatted(Path::new(&own)) {
            return Err(Error::new(format!(
                "{own} holds data, which a server without --data-dir would use instead of a \
                 restore in {etcd}; move it away, or pass --data-dir"
            )));
        }
        Ok(etcd.into())
    }

    fn read(&self, path: &Path) -> Result<(Contents, String)> {
        if path.exists() && !path.is_file() {
            return Err(Error::new(format!(
                "{} is not a regular file; to read standard input, pass -",
                path.display()
            )));
        }
        match self.for_move.as_deref() {
            Some("latest") => return self.read_for_move(path, MoveStart::Latest),
            Some(_) => return self.read_for_move(path, MoveStart::Compacted),
            None => {}
        }
        let mut reader = match Input::open(path, !self.skip_hash_check)? {
            Input::Etcd(snapshot) => return Ok(etcd_state(snapshot)),
            Input::Backup(reader) => reader,
        };
        let file = File::open(path).map_err(in_file(path))?;
        let checksum = stored_checksum(file).map_err(in_file(path))?;
        let (header, expected) = (reader.header(), checksum.clone());
        let mut has_ended = false;
        let records = std::iter::from_fn(move || {
            let record = match reader.next() {
                _ if has_ended => return None,
                Some(record) => record.map_err(|error| error.to_string()),
                None if reader.checksum() == expected => return None,
                None => Err("the file was replaced during the restore".to_owned()),
            };
            has_ended = record.is_err();
            Some(record)
        });
        Ok((Contents::new(header, records), checksum))
    }

    fn read_for_move(&self, path: &Path, start: MoveStart) -> Result<(Contents, String)> {
        let mut file = BufReader::new(File::open(path).map_err(in_file(path))?);
        if !SnapshotFile::is_start(file.fill_buf().map_err(in_file(path))?) {
            return Err(in_file(path)("--for-move needs a snapshot of etcd"));
        }
        let snapshot = SnapshotFile::open_for_move(file.into_inner(), !self.skip_hash_check, start);
        let (contents, checksum) = etcd_state(snapshot.map_err(in_file(path))?);
        output::warn_all(&contents.warnings);
        // Members form a cluster only if their checksums are equal, and so must their states be.
        let checksum = format!("{checksum}+move@{}", contents.header.index);
        let records = contents.records.chain([Ok(Record::for_move())]);
        Ok((Contents::new(contents.header, records), checksum))
    }

    fn members(&self) -> Result<Option<BTreeMap<String, Vec<String>>>> {
        let Some(cluster) = &self.initial_cluster else {
            return match self.initial_advertise_peer_urls.as_deref() {
                // These agree with etcd's default for `--initial-cluster`.
                None | Some("http://localhost:2380" | "http://127.0.0.1:2380") => Ok(None),
                Some(_) => Err(Error::new(
                    "--initial-advertise-peer-urls needs --initial-cluster",
                )),
            };
        };
        let mut flags = vec![
            format!("--name={}", self.name),
            format!("--initial-cluster={cluster}"),
        ];
        let advertised = self.initial_advertise_peer_urls.as_ref();
        flags.extend(advertised.map(|urls| format!("--initial-advertise-peer-urls={urls}")));
        // The server's parser refuses https peers without TLS flags, so supply some.
        if cluster.contains("=https:") {
            flags.extend([
                "--peer-auto-tls".into(),
                "--listen-peer-urls=https://[::]:2380".into(),
            ]);
        }
        let parsed = config::parse(flags.into_iter().map(Into::into), []).map_err(Error::new)?;
        let Invocation::Serve(server) = parsed else {
            unreachable!("these flags describe a member");
        };
        let mut cluster = server.cluster;
        if let (None, Some(listed)) = (advertised, cluster.members.get(&self.name)) {
            cluster.peer_urls.clone_from(listed);
        }
        cluster.check_initial_members().map_err(Error::new)?;
        Ok(Some(cluster.members))
    }
}

/// The data of a snapshot, and the checksum by which members compare their restores. Release 0.6.0
/// leaves out the auth revision, so a member that it restored must not match.
fn etcd_state(snapshot: SnapshotFile) -> (Contents, String) {
    let checksum = match snapshot.auth_revision {
        0 | 1 => snapshot.checksum,
        revision => format!("{}+auth@{revision}", snapshot.checksum),
    };
    (snapshot.contents, checksum)
}

/// Fails before the backup is read. The restore checks again, while it holds the directory's lock.
fn check_unused(data_dir: &Path) -> Result<()> {
    if quorate_runtime::internal::is_formatted(data_dir) {
        return Err(in_file(data_dir)(
            "it holds a member's data or identity, which a restore never overwrites; stop the \
             member and its service, and move the files in this directory away",
        ));
    }
    Ok(())
}

/// `from` is the higher of the backup's index and revision.
fn warn_beyond_32_bits(from: u64, bump: u64) {
    let to = from.saturating_add(bump);
    if i32::try_from(from).is_ok() && i32::try_from(to).is_err() {
        errln!(
            "Warning: the revision jumps to about {to}, which needs more than 32 bits. If a client \
             cannot handle that, restore again before any member starts, with --bump-revision N, \
             where N exceeds the number of writes since the backup"
        );
    }
}

/// Makes etcd refuse a directory that the user may believe to be etcd's. It would otherwise ignore
/// quorate's files, and start a healthy, empty cluster.
///
/// etcd takes a directory with an entry `proxy` for a v2 proxy's. 3.6 refuses that, and earlier
/// versions fail because the entry is a file. quorate ignores it beside a member's data.
fn lock_out_etcd(data_dir: &Path) -> Result<()> {
    const NOTE: &str = "this data directory is for quorate, and etcd refuses to start on it. To go \
        back to etcd, restore the snapshot with etcd's own etcdutl";
    let (path, mut options) = (data_dir.join("proxy"), File::options());
    let file = options.write(true).create_new(true).mode(0o600).open(&path);
    let written = file.and_then(|mut file| {
        writeln!(file, "Note: {NOTE}.")?;
        file.sync_all()?;
        File::open(data_dir)?.sync_all()
    });
    written.map_err(in_file(&path))?;
    errln!("Note: {NOTE}");
    Ok(())
}
