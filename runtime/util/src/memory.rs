//! The memory of the machine or cgroup, and the defaults that depend on it: the clients' budget and
//! the quota.

use std::fs;
use std::path::Path;

const DEFAULT_BYTES_MIN: u64 = 64 << 20;
const DEFAULT_BYTES_MAX: u64 = 4 << 30;

/// The default on a system that reports no memory size.
const FALLBACK_BYTES: u64 = 1 << 30;

/// The highest default quota, and the fixed one of the 0.1 releases.
pub const QUOTA_MAX: u64 = 8 << 30;

/// The most memory that the default quota leaves for the log, history and checkpoints.
const WORKING_BYTES_MAX: u64 = 1 << 30;

/// The files with the hard and the throttling limit of a version 2 cgroup.
const MAX: &str = "memory.max";
const HIGH: &str = "memory.high";

/// The machine's memory from a system call, which also works where systemd hides `/proc/meminfo`.
#[cfg(target_os = "linux")]
fn physical_bytes() -> Option<u64> {
    let machine = rustix::system::sysinfo();
    let bytes = u128::from(machine.totalram) * u128::from(machine.mem_unit);
    u64::try_from(bytes).ok().filter(|&bytes| bytes > 0)
}

#[cfg(not(target_os = "linux"))]
const fn physical_bytes() -> Option<u64> {
    None
}

/// The quota that fits in this process's memory beside the client budget.
#[must_use]
pub fn default_quota(client_bytes: u64) -> u64 {
    memory_limit().map_or(QUOTA_MAX, |limit| quota_within(limit, client_bytes))
}

/// Like [`default_quota`], but also stays below `memory.high`, where the kernel throttles.
#[must_use]
pub fn unthrottled_quota(client_bytes: u64) -> u64 {
    let limit = lowest_limit(physical_bytes(), &[MAX, HIGH], read_file);
    limit.map_or(QUOTA_MAX, |limit| quota_within(limit, client_bytes))
}

/// The live data that fits in `limit`, so that writes are refused before the process is killed.
#[must_use]
pub fn quota_within(limit: u64, client_bytes: u64) -> u64 {
    data_within(limit, client_bytes).min(QUOTA_MAX)
}

/// Like [`quota_within`], but not limited to [`QUOTA_MAX`].
#[must_use]
pub fn data_within(limit: u64, client_bytes: u64) -> u64 {
    let allocator_bytes = limit / 5;
    let working_bytes = (limit / 5).min(WORKING_BYTES_MAX);
    let usable = limit - allocator_bytes - working_bytes;
    // During a snapshot, the receiver holds two stores, and the leader as much log as data.
    let rest = usable.saturating_sub(client_bytes).min(usable / 2);
    // A client budget near the limit must not leave a member that refuses every key.
    rest.max(limit / 8)
}

/// The default memory budget for all clients, within `limit`.
#[must_use]
pub fn default_client_bytes(limit: Option<u64>) -> u64 {
    limit.map_or(FALLBACK_BYTES, |limit| {
        (limit / 4).clamp(DEFAULT_BYTES_MIN, DEFAULT_BYTES_MAX)
    })
}

/// The lowest of the machine's memory and this process's hard cgroup limits, if one is known.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    lowest_limit(physical_bytes(), &[MAX], read_file)
}

fn read_file(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

/// The lowest of the machine's memory and the limits of this process's cgroups.
fn lowest_limit(
    physical: Option<u64>,
    v2_files: &[&str],
    read: impl Fn(&Path) -> Option<String>,
) -> Option<u64> {
    let mut limits = Vec::from_iter(physical);
    // Some containers replace this file to show their own limit.
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let kibibytes = meminfo.lines().find_map(|line| {
        let size = line.strip_prefix("MemTotal:")?.split_whitespace().next()?;
        size.parse::<u64>().ok()
    });
    limits.extend(kibibytes.map(|size| size.saturating_mul(1024)));
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    for line in cgroups.lines() {
        let (root, group, files) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", group, v2_files),
            [_, controllers, group] if controllers.split(',').any(|it| it == "memory") => (
                "/sys/fs/cgroup/memory",
                group,
                &["memory.limit_in_bytes"][..],
            ),
            _ => continue,
        };
        // The limits of ancestors apply too, and a container may see its own group as the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let group = Path::new(root).join(group);
            let texts = files.iter().filter_map(|file| read(&group.join(file)));
            limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: (&str, &str) = ("/proc/meminfo", "MemTotal:  8388608 kB\nMemFree: 1 kB\n");

    fn limit(names: &[&str], files: &[(&str, &str)]) -> Option<u64> {
        let find = |path: &Path| files.iter().find(|file| Path::new(file.0) == path);
        lowest_limit(None, names, |path| find(path).map(|file| file.1.to_owned()))
    }

    fn default_mebibytes(files: &[(&str, &str)]) -> u64 {
        default_client_bytes(limit(&[MAX], files)) >> 20
    }

    #[test]
    fn the_default_is_a_quarter_of_the_lowest_limit() {
        assert_eq!(default_mebibytes(&[]), 1024);
        assert_eq!(default_mebibytes(&[MEMINFO]), 2048);
        let v2 = [
            MEMINFO,
            ("/proc/self/cgroup", "0::/pod/container\n"),
            ("/sys/fs/cgroup/pod/container/memory.max", "max\n"),
            ("/sys/fs/cgroup/pod/memory.max", "1073741824\n"),
            ("/sys/fs/cgroup/pod/container/memory.high", "4096\n"),
        ];
        assert_eq!(default_mebibytes(&v2), 256);
        assert_eq!(limit(&[MAX, HIGH], &v2), Some(4096));
        let v1 = [
            MEMINFO,
            ("/proc/self/cgroup", "3:cpu:/a\n2:memory:/docker/1f\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1000\n"),
        ];
        assert_eq!(default_mebibytes(&v1), 64);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_size_of_the_machine_is_known_without_any_file() {
        assert!(physical_bytes().is_some_and(|bytes| bytes > 64 << 20));
        assert_eq!(lowest_limit(Some(2 << 30), &[MAX], |_| None), Some(2 << 30));
    }

    #[test]
    fn the_default_quota_leaves_memory_for_clients_and_the_log() {
        // In MiB.
        for (limit, clients, expected) in [
            (512, 128, 153),
            (4096, 1024, 1228),
            (4096, 64, 1228),
            (4096, 1536, 921),
            (4096, 4096, 512),
            (16_384, 4096, 6041),
            (65_536, 4096, 8192),
        ] {
            assert_eq!(quota_within(limit << 20, clients << 20) >> 20, expected);
        }
    }
}
