//! Looks for a member's earlier data outside its data directory.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf, absolute};

use quorate_core::start::{OtherData, OtherKind, Permit};
use quorate_runtime::internal::{is_replaced, log_owners, member_in};
use quorate_runtime::{Inspection, Options};
use quorate_util::files;
use tracing::debug;

use super::permit;
use crate::config::{Bypassed, Settings, holds_etcd_data, holds_member};

/// How many entries of the data directory's parent are searched.
const NEIGHBORS_MAX: usize = 10_000;

pub(super) fn find(settings: &Settings) -> Vec<OtherData> {
    let own = resolved(&settings.data_dir);
    // etcd's data in the member's own directory is an obstacle, which has advice of its own.
    if holds_etcd_data(&own) {
        return Vec::new();
    }
    let bypassed = settings.bypassed.iter();
    let bypassed = bypassed.filter(|it| resolved(&it.path) != own);
    let mut found = Vec::from_iter(bypassed.filter_map(|it| {
        let path = it.path.display().to_string();
        Some(OtherData::new(path, contents(it)?, it.reason.clone()))
    }));
    found.extend(replaced_neighbor(settings, &own).map(|path| {
        let (path, connection) = (path.display().to_string(), "next to the data directory");
        OtherData::new(path, OtherKind::Replaced, connection.to_owned())
    }));
    found.extend(log_owner(settings).map(|path| {
        let (path, connection) = (path.display().to_string(), "its log is in --wal-dir");
        OtherData::new(path, OtherKind::Quorate, connection.to_owned())
    }));
    found
}

/// Several members may share `--wal-dir`, and one that joins anew may leave its old log there.
fn log_owner(settings: &Settings) -> Option<PathBuf> {
    let cluster = &settings.cluster;
    let may_bootstrap = cluster.may_format || permit::find(settings) == Permit::Granted;
    let owners = log_owners(settings.wal_dir.as_ref().filter(|_| may_bootstrap)?);
    owners.into_iter().find(|path| {
        member_in(path)
            .is_some_and(|it| it.name == cluster.name && it.peer_urls == cluster.peer_urls)
    })
}

/// Notes the data directory beside the configuration file, if a start from another working
/// directory would not find it. Blocks.
pub(crate) fn note_data_dir(settings: &Settings) {
    let Some(note) = &settings.data_dir_note else {
        return;
    };
    let own = resolved(&settings.data_dir);
    let beside = note.with_file_name(format!("{}.quorate", settings.cluster.name));
    if own != resolved(&beside)
        && let Err(error) = add_line(note, own.as_os_str().as_bytes())
    {
        // A service's configuration is usually read-only.
        debug!(%error, "cannot write {}", note.display());
    }
}

/// Keeps the other lines, so that a rehearsal with the same file does not hide the real data.
fn add_line(path: &Path, line: &[u8]) -> io::Result<()> {
    let text = fs::read(path).unwrap_or_default();
    if text.split(|&it| it == b'\n').any(|it| it == line) {
        return Ok(());
    }
    let text = [line, b"\n", &text].concat();
    files::replace(path, 0o666, |file| file.write_all(&text))
}

fn contents(bypassed: &Bypassed) -> Option<OtherKind> {
    let path = &bypassed.path;
    if holds_etcd_data(path) {
        return Some(OtherKind::Etcd);
    }
    if holds_member(path) && !bypassed.is_deliberate {
        return Some(match is_replaced(path) {
            true => OtherKind::Replaced,
            false => OtherKind::Quorate,
        });
    }
    match fs::read_dir(path).map_err(|error| error.kind()) {
        Err(ErrorKind::PermissionDenied) => bypassed.is_likely.then_some(OtherKind::Forbidden),
        Ok(_) | Err(ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
        Err(_) => Some(OtherKind::Unreadable),
    }
}

/// Where an operator has moved this member's replaced data: to another name, or into a folder next
/// to the data directory. Data that was not replaced is moved away in order to start empty.
fn replaced_neighbor(settings: &Settings, own: &Path) -> Option<PathBuf> {
    let (cluster, name) = (&settings.cluster, own.file_name()?);
    let entries = fs::read_dir(own.parent()?).ok()?.flatten();
    let places = entries
        .take(NEIGHBORS_MAX)
        .flat_map(|it| [it.path(), it.path().join(name)]);
    let mut replaced = places.filter(|it| is_replaced(it) && may_have_moved(it));
    replaced.find(|path| {
        member_in(path).is_some_and(|it| {
            it.name == cluster.name
                || it
                    .peer_urls
                    .iter()
                    .any(|url| cluster.peer_urls.contains(url))
        })
    })
}

/// A directory that is still where it last ran was never the data directory, as when a test makes a
/// new one for each cluster.
fn may_have_moved(path: &Path) -> bool {
    let inspection = Inspection::new(Options::new(path));
    Path::new(&inspection.facts.directory.last_start.path) != resolved(path)
}

fn resolved(path: &Path) -> PathBuf {
    let found = path.canonicalize().or_else(|_| absolute(path));
    found.unwrap_or_else(|_| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_bypassed_directory_is_not_treated_as_absent() {
        let root = tempfile::tempdir().unwrap();
        let bypassed = Bypassed {
            path: root.path().join("default.etcd"),
            ..Bypassed::default()
        };
        assert_eq!(contents(&bypassed), None);
        std::os::unix::fs::symlink(&bypassed.path, &bypassed.path).unwrap();
        assert_eq!(contents(&bypassed), Some(OtherKind::Unreadable));
    }
}
