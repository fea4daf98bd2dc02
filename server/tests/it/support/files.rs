//! Fixtures, and copies of directories.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::process::run;
use crate::support::programs::server_directory;

pub(crate) fn testdata(name: &str) -> PathBuf {
    server_directory().join("testdata").join(name)
}

/// The path of a file made by `testdata/tls/generate`. The default extension is `pem`.
pub(crate) fn tls_fixture(name: &str) -> String {
    let extension = if name.contains('.') { "" } else { ".pem" };
    format!("{}/{name}{extension}", testdata("tls").display())
}

pub(crate) fn unpack(archive: &str, to: &Path) {
    let archive = testdata("data-dirs").join(archive);
    run(Command::new("tar").arg("-xzf").arg(archive).current_dir(to));
}

/// The contents of all files below a directory, by relative path.
pub(crate) fn files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let (mut found, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            pending.extend(entries.map(|entry| entry.expect("an entry").path()));
        } else {
            let name = path.strip_prefix(root).expect("below the root").to_owned();
            found.insert(name, fs::read(&path).expect("a file"));
        }
    }
    found
}

pub(crate) fn copy(from: &Path, to: PathBuf) -> PathBuf {
    for (path, bytes) in files(from) {
        fs::create_dir_all(to.join(&path).parent().expect("a parent")).expect("created");
        fs::write(to.join(path), bytes).expect("written");
    }
    to
}
