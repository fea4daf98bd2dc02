//! `snapshot save`: writes a backup of a running cluster or of a member's data directory.

use std::fs::{self, File, Permissions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_backup::etcd::{CONVERTED, DIRECTORY_BACKUP};
use quorate_backup::format::{self, Reader};
use quorate_core::store::Unreadable;
use quorate_runtime::internal::{is_formatted, read_maybe_running, read_stopped};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::destination::{Destination, warn_unconfirmed};
use super::summary::Summary;
use super::{download, save_etcd};
use crate::atomic_file::{check_local, in_file};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::{Options, path_or_empty, variable};
use crate::output::errln;
use crate::program::program_name;
use crate::signals::Signals;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Quorate,
    Etcd,
}

#[derive(Args)]
pub(crate) struct Save {
    /// The file to write; `-` is standard output
    file: PathBuf,
    /// The file's format [default: QUORATECTL_SNAPSHOT_FORMAT, or else etcd under the name etcdctl
    /// and quorate otherwise]
    #[arg(long)]
    format: Option<Format>,
    /// If the member at --endpoints has no quorum, save what it holds, and report its age
    #[arg(long)]
    allow_stale: bool,
    /// Read the data directory of a stopped member instead, without changing it
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[arg(skip)]
    may_be_running: bool,
}

// The flags of `etcdctl backup` and `etcdutl backup`.
#[derive(Args)]
pub(crate) struct DirectoryBackup {
    /// As in etcd's tools: back up this data directory, whose member may be running
    #[arg(long, value_name = "DIR", value_parser = path_or_empty())]
    data_dir: Option<PathBuf>,
    /// The directory in which to write member/quorate.backup
    #[arg(long, value_name = "DIR", value_parser = path_or_empty())]
    backup_dir: Option<PathBuf>,
    // The data directory leads to its log, and the backup has the keys of both APIs.
    #[arg(long = "wal-dir", alias = "backup-wal-dir", hide = true)]
    _wal_dirs: Vec<String>,
    #[arg(long = "with-v3", hide = true)]
    _with_v3: bool,
}

impl DirectoryBackup {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let given = |flag: Option<PathBuf>| flag.filter(|it| !it.as_os_str().is_empty());
        let Some((data_dir, backup_dir)) = given(self.data_dir).zip(given(self.backup_dir)) else {
            return Err(Error::new(
                "use `quoratectl snapshot save FILE`, or `quoratectl backup run --to URL` for a \
                 continuous backup, or give both --data-dir and --backup-dir",
            ));
        };
        check_local("--backup-dir", &backup_dir)?;
        if is_formatted(&backup_dir) || is_formatted(&backup_dir.join(CONVERTED)) {
            return Err(in_file(&backup_dir)("--backup-dir is a data directory"));
        }
        let file = backup_dir.join(DIRECTORY_BACKUP);
        fs::create_dir_all(file.with_file_name("")).map_err(in_file(&backup_dir))?;
        let save = Save {
            file,
            format: Some(Format::Quorate),
            allow_stale: false,
            data_dir: Some(data_dir),
            may_be_running: true,
        };
        save.run(options).await
    }
}

impl Save {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let is_piped = Destination::is_stdout(&self.file);
        if is_piped && io::stdout().is_terminal() {
            return Err(Error::new(
                "a backup is binary; redirect standard output, or name a file",
            ));
        }
        let format = self.chosen_format()?;
        if self.data_dir.is_some() {
            if format == Some(Format::Etcd) {
                return Err(Error::new(
                    "--data-dir saves only quorate's format; pass --format quorate, and then run \
                     `quoratectl snapshot convert`",
                ));
            }
            return self.save_backup(None, options).await;
        }
        let mut connecting = options.clone();
        // The members' states differ, so only those that the user named may respond.
        connecting.no_sync |= self.allow_stale;
        // Connect first: Ctrl-C must still be able to end a prompt for the password.
        let client = match format {
            Some(Format::Quorate) => Some(Client::connect(&connecting).await?),
            Some(Format::Etcd) => None,
            None if program_name() == "etcdctl" => None,
            // An etcd that serves only gRPC has only its own format.
            None => Client::connect_unless_v3_only(&connecting).await?,
        };
        match client {
            Some(client) => {
                let download = self.request(&client).await?;
                self.save_backup(Some(download), options).await
            }
            None => save_etcd::save(&self.file, format.is_some(), options).await,
        }
    }

    fn chosen_format(&self) -> Result<Option<Format>> {
        let (None, Some(text)) = (self.format, variable("SNAPSHOT_FORMAT")) else {
            return Ok(self.format);
        };
        Format::from_str(&text, false).map(Some).map_err(|_| {
            Error::new(format!(
                "invalid QUORATECTL_SNAPSHOT_FORMAT {text:?}: use quorate or etcd"
            ))
        })
    }

    /// Writes quorate's format, from `download` or else from the data directory.
    async fn save_backup(
        &self,
        download: Option<download::Download>,
        options: &Options,
    ) -> Result<()> {
        let mut signals = Signals::new()?;
        let destination = Destination::create(&self.file)?;
        let output = destination.writer()?;
        let save = async {
            let Some(mut download) = download else {
                let data_dir = self.data_dir.clone().unwrap_or_default();
                let scratch = destination.scratch();
                return read_directory(data_dir, self.may_be_running, &scratch, output).await;
            };
            let age = download.age;
            download.copy = Some(output);
            let summary = download.process(|body| Summary::read(Reader::new(body)?, "Saving"));
            Ok((summary.await?, age))
        };
        let saved = tokio::select! {
            saved = save => saved,
            _ = signals.recv() => Err(Error::new("interrupted")),
        };
        let path = self.file.display();
        let failed = |error| Error::new(format!("cannot save {path}: {error}"));
        let (mut summary, age) = saved.map_err(failed)?;
        destination.commit()?;
        // A state that no quorum has confirmed is not reported to the members as a backup.
        match age {
            Some(age) => warn_unconfirmed(age),
            None => crate::client::confirm_save(options).await,
        }
        summary.age_seconds = age.map(|age| age.as_secs());
        if !Destination::is_stdout(&self.file) {
            errln!("Snapshot saved at {path}");
            summary.print(options.is_json());
        }
        Ok(())
    }

    async fn request(&self, client: &Client) -> Result<download::Download> {
        if self.allow_stale {
            return download::start_stale(client).await;
        }
        let download = download::start(client).await;
        download.map_err(|error| match error.is_transient() {
            true => Error::unavailable(format!(
                "{error}\nHint: without a quorum, --allow-stale saves what one member holds"
            )),
            false => error,
        })
    }
}

async fn read_directory(
    mut data_dir: PathBuf,
    may_be_running: bool,
    scratch: &Path,
    output: File,
) -> Result<(Summary, Option<Duration>)> {
    let scratch = TempDir::with_suffix_in(".part", scratch)?;
    // It holds values, and stays behind if this process is killed.
    fs::set_permissions(scratch.path(), Permissions::from_mode(0o700))?;
    let tables = scratch.path().to_owned();
    // If quorate has taken over an etcd directory, its own files are in a subdirectory.
    if !is_formatted(&data_dir) && is_formatted(&data_dir.join(CONVERTED)) {
        data_dir.push(CONVERTED);
    }
    let work = spawn_blocking(move || {
        let read = if may_be_running {
            read_maybe_running
        } else {
            read_stopped
        };
        let state = read(&data_dir, &tables).map_err(Error::new)?;
        if let Some(error) = &state.log_error {
            errln!(
                "Warning: cannot use the log ({error}), so this is the last checkpoint, and the \
                 last writes may be missing"
            );
        } else if state.is_truncated {
            errln!("Warning: the end of the log is corrupt, so the backup lacks the last writes");
        }
        let header = format::Header::of(&state.snapshot, state.cluster_id, state.age);
        let chunks = format::encode_snapshot(header, state.snapshot);
        let written = Tee {
            chunks,
            unread: io::Cursor::default(),
            output,
        };
        let summary = Reader::new(written).and_then(|reader| Summary::read(reader, "Saving"));
        Ok((summary.map_err(Error::new)?, Some(state.age)))
    });
    work.await.map_err(Error::new)?
}

struct Tee<I> {
    chunks: I,
    unread: io::Cursor<Vec<u8>>,
    output: File,
}

impl<I: Iterator<Item = std::result::Result<Vec<u8>, Unreadable>>> io::Read for Tee<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.unread.read(buffer)?;
        if count == 0
            && !buffer.is_empty()
            && let Some(chunk) = self.chunks.next()
        {
            let chunk = chunk.map_err(io::Error::other)?;
            self.output.write_all(&chunk)?;
            self.unread = io::Cursor::new(chunk);
            return self.unread.read(buffer);
        }
        Ok(count)
    }
}
