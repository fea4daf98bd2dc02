//! Tells under which name the program was started.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, iter};

/// `etcdctl` or `etcdutl` when started through a link of that name.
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

/// The v3 API version that `version` prints.
pub(crate) fn api_version() -> &'static str {
    if is_drop_in() { "3.7" } else { "3.5" }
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
