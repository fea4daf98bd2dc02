//! Recognizes ambiguous settings: numbers that lack a unit, and paths that were meant as something
//! else. Each function returns the cause and the fix, for a refusal. This module is public only for
//! `quoratectl`, and may change in any release.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path};

use quorate_runtime::internal::is_formatted;
use quorate_util::endpoint::has_scheme;

use super::flags::Flags;
pub use super::hints::closest;
use super::warnings::Warnings;
use super::{UsageError, hints, values};

const DAY_SECONDS: u64 = 86_400;

/// A smaller size without a unit was probably meant in MiB or GiB.
const BARE_BYTES_MIN: u64 = 65_536;

/// The directory that Debian's `etcd-server` removes with `rm -rf` when it is purged.
const PURGED_DIRECTORY: &str = "var/lib/etcd";

/// dpkg keeps this script from the installation until the purge, also after `apt remove`.
const PURGE_SCRIPT: &str = "var/lib/dpkg/info/etcd-server.postrm";

/// The error for a retention without a unit that is below a day. Other tools read such a number as
/// hours, days or snapshots.
#[must_use]
pub fn bare_retention(setting: &str, text: &str) -> Option<String> {
    let number = bare_number(text, DAY_SECONDS)?;
    Some(format!(
        "{setting}={text} has no unit, and would mean {number} seconds; write {number}d for days, \
         {number}h for hours or {number}s for seconds"
    ))
}

/// The error for a path to write to, if it was meant as something other than a local path.
#[must_use]
pub fn path(setting: &str, path: &Path) -> Option<String> {
    let text = path.to_str()?;
    let cause = hints::quoting_mistake(text, true).or_else(|| {
        let cause = "it is not on another machine; mount that storage and name the mount point, or \
                     start a local path with ./ or a single /";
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

/// The warning about a key or prefix that is written like a glob or a regular expression.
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

/// The error for a directory that purging Debian's `etcd-server` would delete.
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

/// Refuses amounts whose unit is unclear.
pub(super) fn check_amounts(flags: &Flags, warnings: &mut Warnings) {
    let mut found = Vec::from_iter(bare_retention("--history-age", flags.text("history-age")));
    for name in [
        "history-bytes",
        "backup-log-bytes",
        "quota-backend-bytes",
        "disk-reserve-bytes",
    ] {
        found.extend(bare_number(flags.text(name), BARE_BYTES_MIN).map(|number| {
            format!(
                "--{name}={number} has no unit, and would mean {number} bytes; write {number}MiB, \
                 {number}GiB or {number}B"
            )
        }));
    }
    // For other flags, zero means no limit.
    for (name, none) in [("history-age", "0s"), ("history-bytes", "0B")] {
        if values::count(flags.text(name)) == Ok(0) {
            found.push(format!(
                "--{name}=0 would erase the history, and not lift the limit; set a high limit, or \
                 write {none} to keep no history"
            ));
        }
    }
    let amount = flags.text("auto-compaction-retention");
    let is_time =
        values::count(amount).is_err() && values::duration(amount).is_ok_and(|it| !it.is_zero());
    if flags.text("auto-compaction-mode") == "revision" && is_time {
        found.push(format!(
            "--auto-compaction-retention={amount} is a time, but --auto-compaction-mode=revision \
             counts revisions; write a number, or set the mode to periodic"
        ));
    }
    let errors = found.into_iter().map(UsageError::new);
    (warnings.refusals.errors).extend(errors.map(|it| flags.origins().name(it)));
}

/// Refuses paths to write to that were meant as another machine, or as a stream.
pub(super) fn check_paths(flags: &Flags, warnings: &mut Warnings) {
    for setting in flags.given() {
        let (name, value) = (setting.flag.name, setting.value.to_string_lossy());
        let (paths, is_log) = match name {
            "data-dir" | "wal-dir" => (vec![&*value], false),
            "audit-log-file" => (vec![&*value], true),
            "log-outputs" | "log-output" => {
                let is_stream = |it: &str| matches!(it, "default" | "stderr" | "stdout");
                let items = values::items(&value);
                let files = items.filter(|it| !is_stream(it) && !has_scheme(it));
                (files.collect(), true)
            }
            _ => continue,
        };
        // The validation of every value reports this mistake.
        if hints::quoting_mistake(&value, setting.flag.is_path()).is_some() {
            continue;
        }
        let flag = format!("--{name}");
        for text in paths {
            let as_stream = || stream_name(&flag, text).filter(|_| is_log);
            if let Some(error) = path(&flag, text.as_ref()).or_else(as_stream) {
                warnings.refuse(setting.flag, flags.origins().name(UsageError::new(error)).0);
            }
        }
    }
}

/// Refuses a data directory that also has the cluster that a swap from etcd has created.
pub(super) fn check_one_cluster(data_dir: &Path, warnings: &mut Warnings) {
    let swapped = data_dir.join("quorate");
    if is_formatted(data_dir) && is_formatted(&swapped) {
        warnings.refuse_input(UsageError::new(format!(
            "{data_dir:?} holds two clusters, its own and one in {swapped:?}; move {swapped:?} out \
             of it, and set --data-dir to the one that you want to serve"
        )));
    }
}

fn stream_name(flag: &str, name: &str) -> Option<String> {
    const NAMES: &str = "- stdout stderr default journal journald systemd syslog console json none \
                         off on true false";
    let is_listed = NAMES.split(' ').any(|it| it.eq_ignore_ascii_case(name));
    is_listed.then(|| {
        format!(
            "{flag}={name} would write a file of that name in the working directory; give a path, \
             such as ./{name} or /dev/stderr"
        )
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn remote_and_unexpanded_paths_are_refused() {
        let remote = r"user@nas:/path nas:backups nas1:/b s3:/bucket 10.0.0.1:9000/b //nas/share
                         \\nas\share ~/backups $HOME/backups";
        let local = "archive /mnt/nas:1 ./nas:/path backup-2026-03-01T14:30:00Z.db a@b/c";
        for (paths, expected) in [(remote, true), (local, false)] {
            for text in paths.split_whitespace() {
                assert_eq!(path("--to", text.as_ref()).is_some(), expected, "{text}");
            }
        }
    }

    #[test]
    fn a_pattern_is_recognized_and_its_prefix_is_named() {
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
