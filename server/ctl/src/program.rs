//! Tells under which name the program was started.

use std::path::{Path, PathBuf};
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
    /// Linux's limit for a chain of symbolic links.
    const LINKS_MAX: usize = 40;

    if program_name() != "etcdctl" {
        return program_name() == "etcdutl";
    }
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
    // Sizes are compared instead of inodes, so that copies of the two files count too.
    let size = |path: &Path| path.metadata().ok().map(|it| it.len());
    iter::successors(path, follow)
        .take(LINKS_MAX)
        .filter(|it| it.ends_with("etcdctl"))
        .any(|it| size(&it).is_some() && size(&it) == size(&it.with_file_name("etcdutl")))
}

/// The v3 API version that `version` prints.
pub(crate) fn api_version() -> &'static str {
    if is_drop_in() { "3.7" } else { "3.5" }
}
