//! Finds etcd's data directory, and prevents starting with an empty store while the data is in
//! another directory. etcd ignores flags and variables when it has a configuration file, its
//! default directory is `NAME.etcd`, and its image has another working directory.

use std::fs;
use std::io::ErrorKind;
use std::path::{self, Path, PathBuf};

use quorate_runtime::is_formatted;
use tracing::warn;

use super::UsageError;
use super::flags::{Flags, Layer};
use super::warnings::Warnings;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bypassed {
    path: PathBuf,
    reason: String,
    /// Whether the command line overrides this directory. Several members share one configuration
    /// file that way, so quorate's data in the directory does not indicate a mistake.
    is_deliberate: bool,
    /// Whether it is in `--etcd-working-dir`, where an unreadable directory counts as holding data.
    is_in_volume: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcdData {
    pub(crate) converts: bool,
    /// The directory that etcd would have used, if that is not the data directory.
    pub(crate) default_dir: Option<PathBuf>,
    pub(crate) wal_dir: Option<PathBuf>,
}

impl EtcdData {
    pub(super) fn new(flags: &Flags, warnings: &mut Warnings) -> Self {
        let mut data = Self {
            converts: flags.is_on("import-etcd-data"),
            default_dir: default_dir(flags),
            wal_dir: flags.path("wal-dir"),
        };
        let Some(working_dir) = working_dir(flags) else {
            return data;
        };
        let (etcd_dir, own_dir) = (working_dir.join(etcd_path(flags)), flags.path("data-dir"));
        let is_used = |path: &Path| {
            // The operator may have deleted etcd's files since `--import-etcd-data` created
            // `quorate`.
            holds_etcd_data(path) || is_formatted(path) || path.join("quorate").is_dir()
        };
        if !is_used(&etcd_dir) {
            return data;
        }
        if let Some(used) = own_dir
            .iter()
            .chain(&data.default_dir)
            .find(|it| is_used(it))
        {
            warnings.doubt(format!(
                "using the data in {}, and not that in {}, where etcd keeps it; set --data-dir to \
                 an absolute path to choose",
                used.display(),
                etcd_dir.display()
            ));
            // A member that has its own data uses `default_dir` only to look for a restore that it
            // would ignore. Unless `default_dir` holds etcd's data, look in etcd's directory
            // instead.
            let has_own_data = own_dir.as_deref().is_some_and(is_formatted);
            if !has_own_data || data.default_dir.as_deref().is_some_and(holds_etcd_data) {
                return data;
            }
        }
        data.wal_dir = data.wal_dir.map(|path| working_dir.join(path));
        data.default_dir = Some(etcd_dir);
        data
    }
}

/// The data directory. Without `--data-dir` it is `NAME.quorate`, unless only etcd's default holds
/// quorate's data, as after `etcdutl snapshot restore`.
pub(super) fn resolve(flags: &Flags, name: &str) -> PathBuf {
    flags.path("data-dir").unwrap_or_else(|| {
        let (own, etcd) = (PathBuf::from(format!("{name}.quorate")), etcd_path(flags));
        if is_formatted(&etcd) && !is_formatted(&own) {
            etcd
        } else {
            own
        }
    })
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
            is_in_volume: false,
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
    found.extend(candidates.map(|path| Bypassed {
        is_in_volume: working_dir.as_ref().is_some_and(|it| path.starts_with(it)),
        path,
        reason: "where etcd keeps it".to_owned(),
        is_deliberate: false,
    }));
    found.extend(relocated);
    found
}

pub(super) fn check(data_dir: &Path, bypassed: &[Bypassed]) -> Result<(), UsageError> {
    // etcd's data in our own directory is refused when the directory is opened.
    if is_formatted(data_dir) || holds_etcd_data(data_dir) {
        return Ok(());
    }
    for Bypassed {
        path,
        reason,
        is_deliberate,
        is_in_volume,
    } in bypassed
    {
        let (owner, fix) = if holds_etcd_data(path) {
            (
                "etcd",
                "import it first: make it the data directory, and pass --import-etcd-data",
            )
        } else if is_formatted(path) && !is_deliberate {
            ("quorate", "make it the data directory")
        } else {
            match fs::read_dir(path).map_err(|error| error.kind()) {
                Err(ErrorKind::PermissionDenied) if *is_in_volume => {
                    ("unreadable", "run as the user that owns it")
                }
                Ok(_)
                | Err(
                    ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied,
                ) => continue,
                Err(_) => ("unreadable", "repair the disk, the mount or the link"),
            }
        };
        return Err(UsageError::new(format!(
            "refusing to start with an empty store in {}: {} holds {owner} data ({reason}). To \
             keep that data, {fix}. To start empty, move it away, or set data-dir to the new \
             directory in every place, including any configuration file",
            data_dir.display(),
            path.display()
        )));
    }
    if let Some(Bypassed { path, .. }) = bypassed.iter().find(|it| it.is_in_volume) {
        warn!(
            "the data directory {} is outside the volume that etcd would use; to keep the data \
             there, set --data-dir to {}",
            data_dir.display(),
            path.display()
        );
    }
    Ok(())
}

/// Early versions had `snap` and `wal` at the top level instead of below `member`.
fn holds_etcd_data(path: &Path) -> bool {
    path.join("member").is_dir() || path.join("snap").is_dir() && path.join("wal").is_dir()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_bypassed_directory_is_not_treated_as_absent() {
        let root = tempfile::tempdir().unwrap();
        let bypassed = [Bypassed {
            path: root.path().join("default.etcd"),
            reason: String::new(),
            is_deliberate: false,
            is_in_volume: false,
        }];
        let check = || check(&root.path().join("new"), &bypassed);
        check().unwrap();
        std::os::unix::fs::symlink(&bypassed[0].path, &bypassed[0].path).unwrap();
        assert!(check().unwrap_err().to_string().contains("unreadable"));
    }
}
