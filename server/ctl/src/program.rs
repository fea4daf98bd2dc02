//! Tells which of etcd's tools the program stands in for.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, iter};

use quorate_config::{ETCD_3_5_VERSION, ETCD_VERSION};

use crate::error::{Error, Result};
use crate::options::variable;
use crate::output::outln;

pub(crate) fn program_name() -> &'static str {
    let path = env::args_os().next().unwrap_or_default();
    let mut names = ["etcdctl", "etcdutl"].into_iter();
    let name = names.find(|name| Path::new(&path).ends_with(name));
    name.unwrap_or("quoratectl")
}

/// Whether the program stands in for the tools of etcd 3.7: it is `etcdutl`, or an `etcdctl` that
/// is installed beside such an `etcdutl`. A lone `etcdctl` may serve scripts that expect v2.
pub(crate) fn is_drop_in() -> bool {
    static IS_DROP_IN: LazyLock<bool> = LazyLock::new(|| match program_name() {
        "etcdctl" => is_beside_etcdutl(),
        name => name == "etcdutl",
    });
    *IS_DROP_IN
}

fn is_beside_etcdutl() -> bool {
    /// Linux's limit for a chain of symbolic links.
    const LINKS_MAX: usize = 40;

    // `current_exe` would resolve the link, and needs /proc.
    let given = PathBuf::from(env::args_os().next().unwrap_or_default());
    let path = if given.as_os_str() == "etcdctl" {
        let directories = env::var_os("PATH").unwrap_or_default();
        let mut candidates = env::split_paths(&directories).map(|it| it.join(&given));
        candidates.find(|it| it.is_file())
    } else {
        Some(given)
    };
    let follow = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    iter::successors(path, follow)
        .take(LINKS_MAX)
        .filter(|it| it.ends_with("etcdctl"))
        .any(|it| is_same_program(&it, &it.with_file_name("etcdutl")).unwrap_or(false))
}

/// Whether the paths lead to one file, or to copies of it, as an installer makes them.
fn is_same_program(first: &Path, second: &Path) -> io::Result<bool> {
    let (one, other) = (first.metadata()?, second.metadata()?);
    if (one.dev(), one.ino()) == (other.dev(), other.ino()) {
        return Ok(true);
    }
    if one.len() != other.len() {
        return Ok(false);
    }
    let mut first = BufReader::with_capacity(64 << 10, File::open(first)?);
    let (mut second, mut buffer) = (File::open(second)?, Vec::new());
    while let chunk @ [_, ..] = first.fill_buf()? {
        buffer.resize(chunk.len(), 0);
        second.read_exact(&mut buffer)?;
        if chunk != buffer {
            return Ok(false);
        }
        first.consume(buffer.len());
    }
    Ok(true)
}

/// The release of etcd's tools whose output the v3 commands print.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputVersion {
    V3_5,
    V3_7,
}

impl OutputVersion {
    /// `QUORATECTL_OUTPUT_VERSION`, or else 3.7 for a drop-in and 3.5 otherwise. The container
    /// image sets the variable, because its released `etcdctl` printed as 3.5.
    pub(crate) fn current() -> Result<Self> {
        match variable("OUTPUT_VERSION").as_deref() {
            Some("3.7") => Ok(Self::V3_7),
            None if is_drop_in() => Ok(Self::V3_7),
            Some("3.5") | None => Ok(Self::V3_5),
            Some(other) => Err(Error::new(format!(
                "invalid QUORATECTL_OUTPUT_VERSION {other:?}: use 3.5 or 3.7"
            ))),
        }
    }

    /// Prints the program's version, and `api` or else this release's. Under etcd's names, the
    /// first line has etcd's version, because installers compare it with the one that they want.
    pub(crate) fn print(self, api: Option<&str>) {
        let (name, own) = (program_name(), env!("CARGO_PKG_VERSION"));
        let (etcd, own_api) = match self {
            Self::V3_5 => (ETCD_3_5_VERSION, "3.5"),
            Self::V3_7 => (ETCD_VERSION, "3.7"),
        };
        let api = api.unwrap_or(own_api);
        if name == "quoratectl" {
            outln!("{name} version: {own}\nAPI version: {api}");
        } else {
            outln!("{name} version: {etcd}\nAPI version: {api}\nquorate: {own}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_copy_is_the_same_program_but_a_file_of_equal_size_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, last: u8| {
            let path = directory.path().join(name);
            fs::write(&path, [vec![0; 100_000], vec![last]].concat()).unwrap();
            path
        };
        let original = write("original", 1);
        assert!(is_same_program(&original, &write("copy", 1)).unwrap());
        assert!(!is_same_program(&original, &write("other", 2)).unwrap());
    }
}
