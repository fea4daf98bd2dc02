//! Recognizes doubtful settings. A release has accepted them, so none is refused. Each gets a
//! warning with the cause and the fix, on stderr and in `quoratectl doctor`. A doubtful retention
//! deletes nothing. This module is public only for `quoratectl`, and may change in any release.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path, PathBuf};

use quorate_runtime::is_formatted;

use super::flags::Flags;
pub use super::hints::closest;
use super::warnings::Warnings;
use super::{LogOutput, Settings, hints, values};

const DAY_SECONDS: u64 = 86_400;

/// A smaller size without a unit was probably meant in MiB or GiB.
const BARE_BYTES_MIN: u64 = 65_536;

/// The directory that Debian's `etcd-server` removes with `rm -rf` when it is purged.
const PURGED_DIRECTORY: &str = "var/lib/etcd";

/// dpkg keeps this script from the installation until the purge, also after `apt remove`.
const PURGE_SCRIPT: &str = "var/lib/dpkg/info/etcd-server.postrm";

/// The doubt about a retention without a unit that is below a day. Other tools read such a number
/// as hours, days or snapshots. The caller must delete nothing by age.
#[must_use]
pub fn bare_retention(setting: &str, text: &str) -> Option<String> {
    let number = bare_number(text, DAY_SECONDS)?;
    Some(format!(
        "{setting}={text} has no unit, and would mean {number} seconds, so nothing is deleted by \
         age; write {number}d for days, {number}h for hours or {number}s for seconds"
    ))
}

/// The doubt about a path to write to, if it was meant as something other than a local path.
#[must_use]
pub fn path(setting: &str, path: &Path) -> Option<String> {
    let text = path.to_str()?;
    let cause = hints::quoting_mistake(text, true).or_else(|| {
        let cause = "it is not on another machine; mount that storage and name the mount point, or \
                     start a local path with ./";
        looks_remote(text).then(|| cause.to_owned())
    })?;
    let local = path::absolute(path).ok()?;
    Some(format!(
        "{setting} {text:?} is the local path {local:?}: {cause}"
    ))
}

/// Whether a path has the form `host:path` of scp and rclone, or `//host/share`.
fn looks_remote(text: &str) -> bool {
    let is_share = text.starts_with("//") || text.starts_with(r"\\");
    let has_host = text.split_once(':').is_some_and(|(host, rest)| {
        // As in `backup-14:30.db`.
        let is_time = host.ends_with(|c: char| c.is_ascii_digit())
            && rest.starts_with(|c: char| c.is_ascii_digit())
            && host.parse::<IpAddr>().is_err();
        !host.contains('/') && !is_time
    });
    is_share || has_host
}

/// The doubt about a key or prefix that is written like a glob or a regular expression.
#[must_use]
pub fn pattern(key: &str) -> Option<String> {
    let is_wildcard = |&(at, character): &(usize, char)| {
        let rest = &key[at..];
        match character {
            '*' => true,
            // Not the query of a URL.
            '?' => !rest.contains(['=', '#']),
            '%' => rest == "%",
            // Not an IPv6 address, and not a placeholder such as `{id}`.
            '[' => (rest.split_once(']')).is_some_and(|(set, _)| !set.contains(':')),
            '{' => (rest.split_once('}')).is_some_and(|(list, _)| list.contains(',')),
            _ => rest.starts_with(".*"),
        }
    };
    let (at, _) = key.char_indices().find(is_wildcard)?;
    let prefix = key[..at].trim_start_matches('^');
    Some(format!(
        "\"{key}\" is not a pattern here, and every character stands for itself; to select the \
         keys that start with \"{prefix}\", give that as the prefix"
    ))
}

/// The doubt about a directory that purging Debian's `etcd-server` would delete.
#[must_use]
pub fn purged_with_etcd(directory: &Path) -> Option<String> {
    is_purged(Path::new("/"), directory).then(|| {
        format!(
            "purging Debian's package etcd-server deletes /{PURGED_DIRECTORY}, and with it {}; \
             move that directory out of there first",
            directory.display()
        )
    })
}

fn is_purged(root: &Path, directory: &Path) -> bool {
    let script = fs::read_to_string(root.join(PURGE_SCRIPT)).unwrap_or_default();
    if !script.contains(PURGED_DIRECTORY) {
        return false;
    }
    // `rm` follows no link, but enters mount points. Comparing inodes also finds a bind mount of
    // the purged directory or of a subdirectory, such as `default`.
    let inode = |path: &Path| {
        let metadata = path.symlink_metadata().ok().filter(fs::Metadata::is_dir)?;
        Some((metadata.dev(), metadata.ino()))
    };
    let top = root.join(PURGED_DIRECTORY);
    let Some(top_inode) = inode(&top) else {
        return false;
    };
    let entries = fs::read_dir(top).into_iter().flatten().flatten();
    let mut purged = Vec::from_iter(entries.filter_map(|entry| inode(&entry.path())));
    purged.push(top_inode);
    // The directory may not exist yet.
    let directory = path::absolute(directory).unwrap_or_default();
    let real = directory.ancestors().find_map(|it| it.canonicalize().ok());
    let real = real.unwrap_or_default();
    (real.ancestors().filter_map(inode)).any(|it| purged.contains(&it))
}

fn bare_number(text: &str, limit: u64) -> Option<u64> {
    text.parse().ok().filter(|it| (1..limit).contains(it))
}

/// Checks a member's amounts, and replaces those that would delete its history or its log.
pub(super) fn check_amounts(flags: &mut Flags, warnings: &mut Warnings) {
    // Ignoring a history flag is not enough: a release may have made it the cluster's limit.
    if let Some(doubt) = bare_retention("--history-age", flags.text("history-age")) {
        warnings.doubt(doubt);
        flags.replace("history-age", Some("3650d"));
    }
    for name in [
        "history-bytes",
        "backup-log-bytes",
        "quota-backend-bytes",
        "disk-reserve-bytes",
    ] {
        let Some(number) = bare_number(flags.text(name), BARE_BYTES_MIN) else {
            continue;
        };
        let effect = match name {
            "history-bytes" => {
                flags.replace(name, Some(&format!("{number}GiB")));
                format!("would mean {number} bytes, so it counts as GiB")
            }
            "backup-log-bytes" => {
                flags.replace(name, None);
                format!("would mean {number} bytes, so it is ignored")
            }
            _ => format!("means {number} bytes"),
        };
        warnings.doubt(format!(
            "--{name}={number} has no unit, and {effect}; write {number}MiB, {number}GiB or \
             {number}B"
        ));
    }
    for (name, none) in [("history-age", "0s"), ("history-bytes", "0B")] {
        if flags.text(name) == "0" {
            warnings.doubt(format!(
                "--{name}=0 keeps no history, and does not lift the limit; set a high limit, or \
                 write {none} to keep none"
            ));
        }
    }
    let amount = flags.text("auto-compaction-retention");
    let is_time = values::count(amount).is_err();
    if flags.text("auto-compaction-mode") == "revision" && is_time {
        warnings.doubt(format!(
            "--auto-compaction-retention={amount} counts revisions, as in etcd; for a time, set \
             --auto-compaction-mode=periodic"
        ));
    }
}

pub(super) fn check_paths(settings: &Settings, warnings: &mut Warnings) {
    let mut found = Vec::new();
    // The default directory comes from `--name`, which may have a colon.
    if settings.data_dir.extension() != Some("quorate".as_ref()) {
        found.extend(path("--data-dir", &settings.data_dir));
    }
    let (used, swapped) = (&settings.data_dir, settings.data_dir.join("quorate"));
    if is_formatted(used) && is_formatted(&swapped) {
        found.push(format!(
            "{used:?} holds two clusters, and the one in {swapped:?} is not served; move away the \
             files of the one that you do not need"
        ));
    }
    found.extend((settings.wal_dir.as_ref()).and_then(|it| path("--wal-dir", it)));
    let logs = settings.logs.outputs.iter().filter_map(|it| match it {
        LogOutput::File(file) => Some(("--log-outputs", file)),
        LogOutput::Stderr | LogOutput::Stdout => None,
    });
    let audit = settings.audit_log_file.iter();
    for (flag, file) in logs.chain(audit.map(|file| ("--audit-log-file", file))) {
        found.extend(path(flag, file).or_else(|| stream_name(flag, file)));
    }
    if !settings.proxy.is_wanted {
        let mut places = vec![settings.data_dir.clone()];
        // A swap from etcd keeps the data in the subdirectory `quorate` of etcd's directory.
        for parent in settings
            .etcd_data
            .default_dir
            .iter()
            .chain([&settings.data_dir])
        {
            places.extend(Some(parent.join("quorate")).filter(|it| it.is_dir()));
        }
        // Without the flag, the log stays wherever the link `wal` points.
        let linked = |place: &PathBuf| place.join("wal").canonicalize().ok();
        let log = settings.wal_dir.clone();
        places.extend(log.or_else(|| places.iter().find_map(linked)));
        found.extend(places.iter().find_map(|it| purged_with_etcd(it)));
    }
    for doubt in found {
        warnings.doubt(doubt);
    }
}

fn stream_name(flag: &str, file: &Path) -> Option<String> {
    const NAMES: &str = "- stdout stderr default journal journald systemd syslog console json none \
                         off on true false";
    let name = file.to_str()?;
    let is_listed = NAMES.split(' ').any(|it| it.eq_ignore_ascii_case(name));
    is_listed.then(|| {
        format!("{flag}={name} writes a file of that name in the working directory; give a path")
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn remote_and_unexpanded_paths_are_doubtful() {
        let doubtful = r"user@nas:/path nas:backups nas1:/b s3:/bucket 10.0.0.1:9000/b //nas/share
                         \\nas\share ~/backups $HOME/backups";
        let local = "archive /mnt/nas:1 ./nas:/path backup-2026-03-01T14:30:00Z.db a@b/c";
        for (paths, expected) in [(doubtful, true), (local, false)] {
            for text in paths.split_whitespace() {
                assert_eq!(path("--to", text.as_ref()).is_some(), expected, "{text}");
            }
        }
    }

    #[test]
    fn a_pattern_is_doubtful_and_its_prefix_is_named() {
        for key in "/a/* /a/** /a/*/b /a/? /a/[0-9] /a/{b,c} ^/a/.* /a/%".split(' ') {
            assert!(pattern(key).expect(key).contains("with \"/a/\""), "{key}");
        }
        for key in [
            "",
            "/a/",
            "/a/[::1]:80",
            "/a/{id}",
            "/a%2F",
            "/a?b=c",
            "/a.b",
        ] {
            assert_eq!(pattern(key), None);
        }
    }

    #[test]
    fn only_what_an_installed_package_would_delete_counts_as_purged() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        for directory in ["var/lib/dpkg/info", "var/lib/etcd/default", "srv"] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        symlink(at("var/lib/etcd/default"), at("inward")).unwrap();
        symlink(at("srv"), at("var/lib/etcd/outward")).unwrap();
        let is_purged = |path| is_purged(root.path(), &at(path));
        assert!(!is_purged("var/lib/etcd/default"));
        fs::write(at(PURGE_SCRIPT), "rm -rf /var/lib/etcd || true").unwrap();
        for (path, expected) in [
            ("var/lib/etcd", true),
            ("var/lib/etcd/default/new", true),
            ("inward/new", true),
            ("var/lib/etcd/outward/new", false),
            ("var/lib/etcd2", false),
        ] {
            assert_eq!(is_purged(path), expected, "{path}");
        }
        fs::rename(at("var/lib/etcd"), at("srv/etcd")).unwrap();
        symlink(at("srv/etcd"), at("var/lib/etcd")).unwrap();
        assert!(!is_purged("var/lib/etcd/default"), "only the link goes");
    }
}
