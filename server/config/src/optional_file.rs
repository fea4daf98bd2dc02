//! The configuration file that a service unit offers. As in systemd, a `-` before the path in
//! `QUORATE_DEFAULT_CONFIG_FILE` makes the file optional.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::flags::{Layer, Setting};
use super::warnings::Warnings;

/// With any of these, the flags and variables describe a member of their own. The file would
/// contradict them or, if they are etcd's variables, silently take their place.
const MEMBER_FLAGS: [&str; 10] = [
    "name",
    "listen-client-urls",
    "listen-peer-urls",
    "advertise-client-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "discovery",
    "discovery-endpoints",
    "discovery-srv",
    "proxy",
];

/// Turns an optional file in `given` into an ordinary setting if it applies, or else removes it.
pub(super) fn resolve(given: &mut Vec<Setting>, warnings: &mut Warnings) {
    let is_optional = |it: &Setting| {
        it.layer == Layer::Default
            && it.flag.name == "config-file"
            && it.value.as_bytes().starts_with(b"-")
    };
    let Some(position) = given.iter().position(is_optional) else {
        return;
    };
    let mut file = given.remove(position);
    file.value = OsStr::from_bytes(&file.value.as_bytes()[1..]).into();
    let path = Path::new(&file.value);
    // An unreadable file or a broken link must fail the start, or the member would run without TLS.
    let is_missing = (path.symlink_metadata()).is_err_and(|it| it.kind() == ErrorKind::NotFound);
    let mut set = given.iter().filter(|it| !it.value.is_empty());
    if is_missing || set.clone().any(|it| it.flag.name == "config-file") {
        return;
    }
    match set.find(|it| MEMBER_FLAGS.contains(&it.flag.current_name())) {
        Some(other) => warnings.push(format!(
            "ignoring {}, because {} configures the member; remove one of the two",
            path.display(),
            other.source()
        )),
        None => given.push(file),
    }
}
