//! Chooses the data directory, and lists the other places where the member's data may be.
//!
//! etcd ignores flags and variables when it has a configuration file, its default directory is
//! `NAME.etcd`, and its image has another working directory. And a configuration file may be used
//! from several working directories, or by hand as well as by a service.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path, PathBuf};

use quorate_runtime::internal::{DirectoryState, is_formatted};

use super::UsageError;
use super::flags::{Flags, Layer};

/// The name of the configuration file in a folder from `quoratectl init`.
const INIT_FILE: &str = "quorate.yaml";

/// Where the manual installs that file for the packaged unit, and that unit's data directory.
const SERVICE_FILE: &str = "/etc/quorate/quorate.yaml";
const SERVICE_DATA_DIR: &str = "/var/lib/quorate";

/// The subdirectory of etcd's data directory into which `--import-etcd-data` converts it.
const CONVERTED: &str = "quorate";

/// A directory that the member does not use, but might have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bypassed {
    /// The directory.
    pub path: PathBuf,
    /// Why the member might have used it.
    pub reason: String,
    /// Whether the command line overrides this directory. Several members share one configuration
    /// file that way, so quorate's data in the directory does not indicate a mistake.
    pub is_deliberate: bool,
    /// Whether it counts as holding data if this user may not read it.
    pub is_likely: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdData {
    pub converts: bool,
    /// `--enable-v2`, if it is given. It says whether etcd's v2 keys are still in use.
    pub keeps_v2_keys: Option<bool>,
    /// The directory that etcd would have used, if that is not the data directory.
    pub default_dir: Option<PathBuf>,
    pub wal_dir: Option<PathBuf>,
}

impl EtcdData {
    pub(super) fn new(flags: &Flags) -> Result<Self, UsageError> {
        let mut data = Self {
            converts: flags.is_on("import-etcd-data"),
            keeps_v2_keys: (flags.is_given("enable-v2")).then(|| flags.is_on("enable-v2")),
            default_dir: default_dir(flags),
            wal_dir: flags.path("wal-dir"),
        };
        let Some(working_dir) = working_dir(flags) else {
            return Ok(data);
        };
        let (etcd_dir, own_dir) = (working_dir.join(etcd_path(flags)), own_dir(flags));
        if !is_used(&etcd_dir) {
            return Ok(data);
        }
        let mut others = [own_dir.clone()].into_iter().chain(default_dir(flags));
        if holds_member(&own_dir) {
            // A member that has its own data uses `default_dir` only to look for a restore that it
            // would ignore. Unless `default_dir` holds etcd's data, look in etcd's directory
            // instead.
            if data.default_dir.as_deref().is_some_and(holds_etcd_data) {
                return Ok(data);
            }
        } else if holds_member(&own_dir.join(CONVERTED)) {
            return Ok(data);
        } else if let Some(other) = others.find(|it| is_used(it)) {
            return Err(UsageError::new(format!(
                "both {} and {}, where etcd keeps it, hold data; set --data-dir to the absolute \
                 path of the right one",
                other.display(),
                etcd_dir.display()
            )));
        }
        data.wal_dir = data.wal_dir.map(|path| working_dir.join(path));
        data.default_dir = Some(etcd_dir);
        Ok(data)
    }
}

/// The data directory.
pub(super) fn resolve(flags: &Flags) -> PathBuf {
    volume(flags).map_or_else(|| own_dir(flags), |it| it.join(etcd_path(flags)))
}

/// `--wal-dir`. A relative one follows the data into the volume, or the next container would lack
/// the log.
pub(super) fn wal_dir(flags: &Flags) -> Option<PathBuf> {
    let path = flags.path("wal-dir")?;
    Some(volume(flags).unwrap_or_default().join(path))
}

/// `--etcd-working-dir`, if the member keeps its own data in there, as etcd would. etcd's data and
/// its conversion are found through [`EtcdData`] instead.
fn volume(flags: &Flags) -> Option<PathBuf> {
    let working_dir = working_dir(flags)?;
    let (etcd_dir, own_dir) = (working_dir.join(etcd_path(flags)), own_dir(flags));
    if is_used(&own_dir) || default_dir(flags).is_some_and(|it| is_used(&it)) {
        return None;
    }
    // A mount of other files below the working directory creates that too, but not on a volume.
    let is_only_a_parent = !is_on_volume(&etcd_dir) && is_on_volume(&own_dir);
    (is_formatted(&etcd_dir) || !is_used(&etcd_dir) && !is_only_a_parent).then_some(working_dir)
}

/// Whether a directory is or would be on another file system than the root.
fn is_on_volume(path: &Path) -> bool {
    let device = |path: &Path| Some(fs::metadata(path).ok()?.dev());
    let path = path::absolute(path).unwrap_or_default();
    path.ancestors().find_map(device) != device(Path::new("/"))
}

/// The operator may have deleted etcd's files since their conversion.
fn is_used(path: &Path) -> bool {
    holds_etcd_data(path) || is_formatted(path) || path.join(CONVERTED).is_dir()
}

/// The data directory, apart from `--etcd-working-dir`. Without `--data-dir` it is `NAME.quorate`,
/// unless quorate's data is only in etcd's default, as after `etcdutl snapshot restore`, or only
/// beside the configuration file.
fn own_dir(flags: &Flags) -> PathBuf {
    flags.path("data-dir").unwrap_or_else(|| {
        let own = PathBuf::from(format!("{}.quorate", flags.text("name")));
        let etcd = etcd_path(flags);
        if is_formatted(&etcd) && !is_formatted(&own) {
            return etcd;
        }
        let beside = flags.path("config-file").map(|it| it.with_file_name(&own));
        // If etcd's directory exists, the member may be running on a conversion of it.
        let beside = beside.filter(|it| holds_member(it) && !holds_member(&own) && !etcd.exists());
        beside.map_or(own, |it| it.canonicalize().unwrap_or(it))
    })
}

/// Whether this runs in the container image, which alone sets that default.
pub(super) fn is_image(flags: &Flags) -> bool {
    flags.in_layer("etcd-working-dir", Layer::Default).is_some()
}

pub(super) fn init_file(flags: &Flags) -> Option<PathBuf> {
    flags
        .path("config-file")
        .filter(|it| it.ends_with(INIT_FILE))
}

/// The file that remembers the data directory of a member from `init`. Its configuration names
/// none, and works from every working directory.
pub(super) fn note(flags: &Flags) -> Option<PathBuf> {
    let file = init_file(flags).filter(|_| flags.in_layer("data-dir", Layer::File).is_none())?;
    Some(file.with_file_name(format!("{INIT_FILE}.{}.data-dir", flags.text("name"))))
}

/// `--data-dir`, unless it is only the default of an image or a service unit.
fn chosen_dir(flags: &Flags) -> Option<PathBuf> {
    let is_default = flags.in_layer("data-dir", Layer::Default).is_some()
        && flags.overridden("data-dir").next().is_none();
    flags.path("data-dir").filter(|_| !is_default)
}

fn etcd_path(flags: &Flags) -> PathBuf {
    chosen_dir(flags).unwrap_or_else(|| format!("{}.etcd", flags.text("name")).into())
}

fn default_dir(flags: &Flags) -> Option<PathBuf> {
    chosen_dir(flags).is_none().then(|| etcd_path(flags))
}

/// `--etcd-working-dir`, if it exists, etcd would keep its data inside it, and quorate's data
/// directory is outside it.
fn working_dir(flags: &Flags) -> Option<PathBuf> {
    let working_dir = flags.path("etcd-working-dir")?;
    let own_dir = flags
        .path("data-dir")
        .and_then(|it| path::absolute(it).ok());
    let is_inside = own_dir.is_some_and(|own_dir| own_dir.starts_with(&working_dir));
    (working_dir.is_dir() && etcd_path(flags).is_relative() && !is_inside).then_some(working_dir)
}

pub(super) fn bypassed(flags: &Flags) -> Vec<Bypassed> {
    let mut found = Vec::new();
    let mut add = |path: PathBuf, reason: String, flag| {
        let is_deliberate = flags.in_layer(flag, Layer::CommandLine).is_some();
        found.push(Bypassed {
            path,
            reason,
            is_deliberate,
            ..Bypassed::default()
        });
    };
    for setting in flags.overridden("data-dir") {
        let reason = format!("{}, but that is overridden", setting.origin);
        add(PathBuf::from(&setting.value), reason, "data-dir");
    }
    let default = || "etcd's default directory".to_owned();
    if !flags.is_given("data-dir") {
        add(
            format!("{}.etcd", flags.text("name")).into(),
            default(),
            "data-dir",
        );
        for setting in flags.overridden("name") {
            let reason = format!("{}, but that is overridden", setting.origin);
            add(
                format!("{}.quorate", setting.value.display()).into(),
                reason,
                "name",
            );
        }
    }
    if flags.is_given("config-file") && flags.in_layer("data-dir", Layer::File).is_none() {
        let name = flags.in_layer("name", Layer::File);
        let name = name
            .and_then(|name| name.value.to_str())
            .unwrap_or("default");
        add(format!("{name}.etcd").into(), default(), "data-dir");
    }
    // etcd would have resolved the relative ones against its own working directory.
    let mut relocated = Vec::new();
    if let Some(working_dir) = flags.path("etcd-working-dir") {
        let relative = found.iter().filter(|it| it.path.is_relative());
        relocated.extend(relative.map(|it| Bypassed {
            path: working_dir.join(&it.path),
            ..it.clone()
        }));
    }
    let working_dir = working_dir(flags);
    let candidates = working_dir.iter().map(|it| it.join(etcd_path(flags)));
    let candidates = candidates
        .chain(working_dir.clone())
        .chain(default_dir(flags));
    found.extend(candidates.map(|path| {
        let is_in_volume = working_dir.as_ref().is_some_and(|it| path.starts_with(it));
        Bypassed {
            path,
            reason: "where etcd keeps it".to_owned(),
            is_deliberate: false,
            is_likely: is_in_volume,
        }
    }));
    found.extend(relocated);
    found.extend(used_with_same_file(flags));
    found
}

/// Where other starts with this configuration file have kept their data, or would have.
fn used_with_same_file(flags: &Flags) -> Vec<Bypassed> {
    let is_deliberate = flags.in_layer("data-dir", Layer::CommandLine).is_some();
    let Some(file) = flags.path("config-file").filter(|_| !is_deliberate) else {
        return Vec::new();
    };
    let entry = |path, reason: &str, is_likely| Bypassed {
        path,
        reason: reason.to_owned(),
        is_likely,
        ..Bypassed::default()
    };
    let named = match flags.in_layer("data-dir", Layer::File) {
        Some(setting) => PathBuf::from(&setting.value),
        None => format!("{}.quorate", flags.text("name")).into(),
    };
    // The file may be a link into the folder in which the member was first started.
    let files = Vec::from_iter(file.canonicalize().into_iter().chain([file.clone()]));
    let mut found = Vec::from_iter(files.iter().map(|file| {
        // A service's user may not read what another user's start has created.
        let beside = file.with_file_name(&named);
        let exists = beside.exists();
        entry(beside, "beside the configuration file", exists)
    }));
    let Some(note) = note(flags) else {
        return found;
    };
    for file in &files {
        let note = file.with_file_name(note.file_name().unwrap_or_default());
        let reason = format!(
            "an earlier start has used it, says {}; delete that file if the data is gone",
            note.display()
        );
        let noted = fs::read(&note).unwrap_or_default();
        for line in noted.split(|&it| it == b'\n').filter(|it| !it.is_empty()) {
            found.push(entry(OsStr::from_bytes(line).into(), &reason, true));
        }
    }
    // The service may not write the note.
    if chosen_dir(flags).is_none()
        && path::absolute(file).is_ok_and(|it| it == *Path::new(SERVICE_FILE))
    {
        found.push(entry(
            SERVICE_DATA_DIR.into(),
            "where the service keeps it",
            true,
        ));
    }
    found
}

/// Whether it has more than the files that formatting creates. A corrupt directory may have.
pub fn holds_member(path: &Path) -> bool {
    let is_blank = |it: DirectoryState| it.bootstrap_token.is_none() && !it.is_restored;
    is_formatted(path) && !DirectoryState::read(path).is_ok_and(is_blank)
}

/// Early versions had `snap` and `wal` at the top level instead of below `member`.
pub fn holds_etcd_data(path: &Path) -> bool {
    path.join("member").is_dir() || path.join("snap").is_dir() && path.join("wal").is_dir()
}
