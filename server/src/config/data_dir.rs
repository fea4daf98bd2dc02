//! Prevents starting with an empty store while the data is in another directory.
//!
//! That can happen when quorate replaces etcd: etcd ignores flags and variables when it has a
//! configuration file, and its default directory is `NAME.etcd`.

use std::path::{Path, PathBuf};

use quorate_runtime::is_formatted;

use super::UsageError;
use super::flags::{Flags, Layer};

/// A directory that the configuration suggests but that this member does not use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bypassed {
    path: PathBuf,
    /// Why the operator may expect the data there.
    reason: String,
    /// Overriding on the command line is how several members share one file, so quorate's data in
    /// the directory is then no sign of a mistake.
    is_deliberate: bool,
}

/// Where to look for etcd's data, and whether to convert it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcdData {
    pub(crate) converts: bool,
    /// etcd's default directory, unless `--data-dir` is given.
    pub(crate) default_dir: Option<PathBuf>,
    pub(crate) wal_dir: Option<PathBuf>,
}

impl EtcdData {
    pub(super) fn new(flags: &Flags) -> Self {
        let default_dir = || format!("{}.etcd", flags.text("name")).into();
        Self {
            converts: flags.is_on("import-etcd-data"),
            default_dir: (!flags.is_given("data-dir")).then(default_dir),
            wal_dir: flags
                .path("wal-dir")
                .filter(|it| !it.as_os_str().is_empty()),
        }
    }
}

/// Lists the directories that etcd, or a different precedence, would have chosen.
pub(super) fn bypassed(flags: &Flags) -> Vec<Bypassed> {
    let mut found = Vec::new();
    let mut add = |path: PathBuf, reason: String, flag| {
        let is_deliberate = flags.in_layer(flag, Layer::Line).is_some();
        found.push(Bypassed {
            path,
            reason,
            is_deliberate,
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
    found
}

/// Refuses a new `data_dir` if one of `bypassed` holds data.
pub(super) fn check(data_dir: &Path, bypassed: &[Bypassed]) -> Result<(), UsageError> {
    // etcd's data in our own directory is refused when the directory is opened.
    if is_formatted(data_dir) || holds_etcd_data(data_dir) {
        return Ok(());
    }
    for Bypassed {
        path,
        reason,
        is_deliberate,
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
            continue;
        };
        return Err(UsageError::new(format!(
            "refusing to start with an empty store in {}: {} holds {owner} data ({reason}). To \
             keep that data, {fix}. To start empty, move it away, or set data-dir to the new \
             directory in every place, including any configuration file",
            data_dir.display(),
            path.display()
        )));
    }
    Ok(())
}

/// Early etcd versions had `snap` at the top level instead of below `member`.
fn holds_etcd_data(path: &Path) -> bool {
    path.join("member").is_dir() || path.join("snap").is_dir() && path.join("wal").is_dir()
}
