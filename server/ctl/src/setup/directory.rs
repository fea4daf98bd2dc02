//! The directory that `init` creates. Its files are its only state.
//!
//! | Path | Holds |
//! |---|---|
//! | `ca/1`, `ca/2`, … | A *generation* of the two CAs. All are trusted, and the last renews |
//! | `ca/1.retired` | One that is no longer trusted |
//! | `ca/issued/NAME`, `ca/revoked` | Copies of the certificates; see [`super::issued`] |
//! | `ca/settings.yaml` | The options of `init` and `cert update` |
//! | `deploy.sh`, `access.yaml` | See [`super::templates`] |
//! | A member's name | `quorate.yaml`, `server.*`, `peer.*`, the CAs' files, `first-start` |
//! | A client's name | `env`, `client.*` and the certificates of the client CA |
//!
//! A command collects its changes in memory, so that an error changes nothing. Each file then
//! appears whole and in order, so that `cert update` can finish an interrupted command.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use quorate_tls::PemFile;
use quorate_util::files;

use super::authority::{self, CLIENT_CA, Certificate, PEER_CA};
use super::folders::CONFIGURATION;
use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result};

pub(super) const AUTHORITIES: &str = "ca";
const PRIVATE: u32 = 0o700;

/// Its methods name a file by the path below the directory.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// The names and contents of the files that are yet to be written. Reads see them.
    changes: Vec<(String, String)>,
    /// Keeps two commands from mixing their CAs or keys.
    _lock: File,
}

impl Directory {
    pub(super) fn create(path: &Path) -> Result<Self> {
        create_folders(path)?;
        let created = DirBuilder::new()
            .mode(PRIVATE)
            .create(path.join(AUTHORITIES));
        created.map_err(in_file(path))?;
        Self::open(path)
    }

    pub(super) fn open(path: &Path) -> Result<Self> {
        let lock = File::open(path.join(AUTHORITIES)).map_err(|error| {
            in_file(path)(format!(
                "expected a directory from `quoratectl init`: {error}"
            ))
        })?;
        lock.lock().map_err(in_file(path))?;
        Ok(Self {
            path: path.to_owned(),
            changes: Vec::new(),
            _lock: lock,
        })
    }

    pub(super) fn error(&self, file: &str, problem: impl std::fmt::Display) -> Error {
        in_file(&self.path.join(file))(problem)
    }

    /// Returns `None` for a missing file.
    pub(super) fn read(&self, file: &str) -> Result<Option<String>> {
        if let Some((_, text)) = self.changes.iter().find(|(it, _)| it == file) {
            return Ok(Some(text.clone()));
        }
        let path = self.path.join(file);
        let text = match path.ends_with(CONFIGURATION) {
            true => quorate_config::read_text(&path),
            false => files::read_text(&path, PemFile::BYTES_MAX),
        };
        match text {
            Ok(text) => Ok(Some(text)),
            Err(error) if is_missing(error.kind()) => Ok(None),
            Err(error) => Err(self.error(file, error)),
        }
    }

    pub(super) fn certificate(&self, file: &str) -> Result<Certificate> {
        let text = self
            .read(file)?
            .ok_or_else(|| self.error(file, "no such file"))?;
        Certificate::parse(&text).ok_or_else(|| self.error(file, "not a certificate in PEM"))
    }

    /// The names in a folder, without the hidden ones that an interrupted command leaves.
    pub(super) fn names_in(&self, folder: &str) -> Result<BTreeSet<String>> {
        let changed = self.changes.iter().filter_map(|(file, _)| {
            let name = Path::new(file).strip_prefix(folder).ok()?.iter().next()?;
            Some(name.to_str()?.to_owned())
        });
        let mut names = BTreeSet::from_iter(changed);
        let entries = match fs::read_dir(self.path.join(folder)) {
            Err(error) if is_missing(error.kind()) => return Ok(names),
            entries => entries.map_err(|error| self.error(folder, error))?,
        };
        for entry in entries {
            names.extend(entry?.file_name().into_string());
        }
        names.retain(|name| !name.starts_with('.'));
        Ok(names)
    }

    /// Plans to write a file, unless it already has this text.
    pub(super) fn write(&mut self, file: &str, text: String) -> Result<()> {
        if let Some((_, planned)) = self.changes.iter_mut().find(|(it, _)| it == file) {
            *planned = text;
        } else if self.read(file)?.as_ref() != Some(&text) {
            self.changes.push((file.to_owned(), text));
        }
        Ok(())
    }

    /// Whether the planned files include one that replaces this file.
    pub(super) fn will_replace(&self, file: &str) -> bool {
        self.changes.iter().any(|(it, _)| it == file) && self.path.join(file).exists()
    }

    /// Writes the planned files, and returns the names of those outside `ca`.
    pub(super) fn commit(&mut self) -> Result<BTreeSet<String>> {
        for (file, text) in &self.changes {
            write_file(&self.path.join(file), text)?;
        }
        let files = self.changes.drain(..).map(|(file, _)| file);
        Ok(files
            .filter(|it| !Path::new(it).starts_with(AUTHORITIES))
            .collect())
    }

    /// The folders of the trusted generations, in order. There is at least one.
    pub(super) fn generations(&self) -> Result<Vec<String>> {
        let folder = |number| format!("{AUTHORITIES}/{number}");
        Ok(self.generation_numbers()?.into_iter().map(folder).collect())
    }

    /// Creates a generation, unless a change of the CAs is already under way.
    pub(super) fn begin_ca_change(&self) -> Result<()> {
        match self.generation_numbers()?[..] {
            [only] => self.add_generation(only.saturating_add(1)),
            _ => Ok(()),
        }
    }

    pub(super) fn retire(&self, generation: &str) -> Result<()> {
        let path = self.path.join(generation);
        fs::rename(&path, path.with_extension("retired")).map_err(in_file(&path))
    }

    fn generation_numbers(&self) -> Result<Vec<u32>> {
        let names = self.names_in(AUTHORITIES)?;
        let mut numbers = Vec::from_iter(names.iter().flat_map(|it| it.parse::<u32>()));
        numbers.sort_unstable();
        if numbers.is_empty() {
            return Err(self.error(AUTHORITIES, "no CA from `quoratectl init` is here"));
        }
        Ok(numbers)
    }

    /// The folder appears with all of its files.
    pub(super) fn add_generation(&self, number: u32) -> Result<()> {
        let parent = self.path.join(AUTHORITIES);
        let temporary = tempfile::Builder::new()
            .permissions(Permissions::from_mode(PRIVATE))
            .tempdir_in(&parent)
            .map_err(in_file(&parent))?;
        for name in [CLIENT_CA, PEER_CA] {
            let (key, path) = (authority::new_key()?, temporary.path().join(name));
            write_file(&path.with_extension("crt"), &authority::create(name, &key)?)?;
            write_file(&path.with_extension("key"), &key.serialize_pem())?;
        }
        fs::rename(temporary.path(), parent.join(number.to_string())).map_err(in_file(&parent))?;
        File::open(parent)?.sync_all().map_err(Error::from)
    }
}

fn is_missing(kind: ErrorKind) -> bool {
    [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&kind)
}

fn create_folders(path: &Path) -> Result<()> {
    if path.is_dir() || path.as_os_str().is_empty() {
        return Ok(());
    }
    path.parent().map(create_folders).transpose()?;
    let created = DirBuilder::new().mode(PRIVATE).recursive(true).create(path);
    let synced = created.and_then(|()| File::open(path.join(".."))?.sync_all());
    synced.map_err(in_file(path))
}

/// A new file is private to the owner of its folder, and executable if it is a script. A replaced
/// one keeps its owner and mode.
fn write_file(path: &Path, text: &str) -> Result<()> {
    path.parent().map(create_folders).transpose()?;
    let file = AtomicFile::create(path)?;
    let mut new = file.temporary.as_file();
    new.write_all(text.as_bytes()).map_err(in_file(path))?;
    if let Ok(model) = path
        .metadata()
        .or_else(|_| path.with_file_name(".").metadata())
    {
        // Only root may give a file away. For other users, it stays their own.
        let _ = fchown(new, Some(model.uid()), Some(model.gid()));
    }
    if let Ok(old) = path.metadata() {
        new.set_permissions(old.permissions())
            .map_err(in_file(path))?;
    } else if text.starts_with("#!") {
        new.set_permissions(Permissions::from_mode(PRIVATE))
            .map_err(in_file(path))?;
    }
    file.commit()
}
