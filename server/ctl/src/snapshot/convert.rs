//! `snapshot convert`: rewrites a quorate backup as an etcd snapshot, or the reverse.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_backup::etcd;
use quorate_backup::format::{self, Contents};
use quorate_backup::spill::Spill;
use quorate_core::store::Value;
use quorate_core::store::backup::{self, Record};

use super::input::{Input, InputFile};
use super::summary::Summary;
use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output;

#[derive(Args)]
pub(crate) struct Convert {
    #[command(flatten)]
    input: InputFile,
    /// The file to write
    #[arg(id = "destination", value_name = "NEW_FILE")]
    destination: PathBuf,
    /// The format to write [default: the other one]
    #[arg(long, value_name = "FORMAT", value_parser = ["etcd", "quorate"])]
    to: Option<String>,
    /// Give this user a password that etcd can verify; prompts if it is left out (repeatable)
    #[arg(long, value_name = "USER[:PASSWORD]")]
    set_password: Vec<String>,
    /// Replace an existing NEW_FILE
    #[arg(long)]
    overwrite: bool,
}

impl Convert {
    pub(super) fn run(self, options: &Options) -> Result<()> {
        if !self.overwrite && self.destination.exists() {
            return Err(in_file(&self.destination)(
                "already exists; pass --overwrite",
            ));
        }
        let input = self.input.open()?;
        let is_backup = matches!(input, Input::Backup(_));
        let contents = set_passwords(input.into_contents(), self.hashes(options)?);
        let mut file = AtomicFile::create(&self.destination)?;
        let (mut limitations, source) = (Vec::new(), &self.input.file);
        if self
            .to
            .as_ref()
            .map_or(is_backup, |format| format == "etcd")
        {
            let (header, mut outcome) = (contents.header, Ok(()));
            let spill = Spill::new(file.temporary.path().parent().unwrap_or(Path::new(".")));
            let store = spill.load_backup(header.index, until_error(contents, &mut outcome));
            outcome.map_err(in_file(source))?;
            let snapshot = store.map_err(in_file(source))?.snapshot();
            limitations = etcd::limitations(&snapshot);
            etcd::encode(header, &snapshot)
                .try_for_each(|chunk| {
                    file.temporary
                        .write_all(&chunk.map_err(std::io::Error::other)?)
                })
                .map_err(in_file(&self.destination))?;
        } else {
            write_backup(contents, source, &mut file)?;
        }
        let summary = Summary::of_file(file.temporary.path())?;
        file.commit()?;
        output::warn_all(limitations);
        summary.print(options.is_json());
        Ok(())
    }

    fn hashes(&self, options: &Options) -> Result<BTreeMap<String, String>> {
        let hash = |argument: &String| {
            let prompt = format!("New password for {}: ", output::printable(argument));
            let (user, password) = options.user_and_password(argument, &prompt)?;
            // bcrypt ignores everything after the 72nd byte.
            if !(1..=72).contains(&password.len()) {
                let problem = format!("the password of {user:?} must have 1 to 72 bytes");
                return Err(Error::new(problem));
            }
            Ok((
                user,
                etcd::bcrypt_hash(password.as_bytes()).map_err(Error::new)?,
            ))
        };
        self.set_password.iter().map(hash).collect()
    }
}

/// The records end with an error for each name in `hashes` that is not a user's.
fn set_passwords(contents: Contents, mut hashes: BTreeMap<String, String>) -> Contents {
    let mut records = contents.records;
    let changed = std::iter::from_fn(move || {
        let Some(mut record) = records.next() else {
            let (name, _) = hashes.pop_first()?;
            return Some(Err(format!(
                "--set-password names {name:?}, who is not a user"
            )));
        };
        if let Ok(Record::User(name, user)) = &mut record
            && let Some(hash) = hashes.remove(name)
        {
            user.password = hash;
        }
        Some(record)
    });
    Contents::new(contents.header, changed)
}

/// Writes a quorate backup, and checks that it can be restored. Values are not kept in memory.
pub(crate) fn write_backup(contents: Contents, source: &Path, file: &mut AtomicFile) -> Result<()> {
    let (header, mut outcome, mut without_values) = (contents.header, Ok(()), Vec::new());
    let blank = Value::default();
    let records = until_error(contents, &mut outcome).inspect(|record| {
        let mut record = record.clone();
        if let Record::Kv { kv, .. } = &mut record {
            kv.value = blank.clone();
        }
        without_values.push(record);
    });
    format::encode(header, records)
        .try_for_each(|chunk| file.temporary.write_all(&chunk))
        .map_err(in_file(file.temporary.path()))?;
    outcome.map_err(in_file(source))?;
    backup::load(header.index, without_values).map_err(in_file(source))?;
    Ok(())
}

/// The records before the first error, which is left in `outcome`.
fn until_error(
    contents: Contents,
    outcome: &mut std::result::Result<(), String>,
) -> impl Iterator<Item = Record> {
    let progress = output::count_progress("Converting", Some(contents.header.keys));
    let records = progress.wrap_iter(contents.records);
    records
        .map_while(|record| record.map_err(|error| *outcome = Err(error)).ok())
        .fuse()
}
