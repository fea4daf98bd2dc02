//! Measures this process: the standard Prometheus process metrics, free disk space and CPU time.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_storage::metrics;
use quorate_util::memory::memory_limit;
use rustix::fs::statvfs;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, Timespec, clock_gettime};

use super::scrape::Scraper;

/// The process metrics.
#[derive(Debug)]
pub(crate) struct ProcessMetrics {
    pub(crate) scraper: Scraper,
    pub(crate) data_dir: PathBuf,
    /// Refreshed at each scrape. A value that cannot be read stays as it was.
    values: Values,
}

metrics! {
    struct Values {
        cpu_seconds: Counter<f64, AtomicU64>
            => "process_cpu_seconds", "User and system CPU time, in seconds";
        resident: Gauge => "process_resident_memory_bytes", "Resident memory, in bytes";
        virtual_memory: Gauge => "process_virtual_memory_bytes", "Virtual memory, in bytes";
        memory_limit: Gauge => "quorate_memory_limit_bytes",
            "The memory of the machine, or the cgroup's limit if that is less";
        open_files: Gauge => "process_open_fds", "Open file descriptors";
        files_max: Gauge => "process_max_fds", "Limit on open file descriptors";
        disk_free: Gauge => "quorate_disk_free_bytes",
            "Free space on the data directory's file system, in bytes";
        started: Gauge<f64, AtomicU64>
            => "process_start_time_seconds", "Process start time, in seconds since the Unix epoch";
    }
}

impl ProcessMetrics {
    /// Registers the metrics. Free disk space is reported for `data_dir`.
    pub(crate) fn registered(registry: &mut Registry, data_dir: PathBuf) -> Self {
        let metrics = Self {
            scraper: Scraper::default(),
            data_dir,
            values: Values::registered(registry),
        };
        if let Some(since) = started_at() {
            metrics.values.started.set(since.as_secs_f64());
        }
        metrics
    }

    /// Reads the current values of the metrics from the operating system. Blocks, for longer with
    /// thousands of open files.
    pub(crate) fn look(&self) {
        self.look_at_process();
        let disk = statvfs(&self.data_dir).ok();
        self.set_disk_free(disk.map(|it| it.f_bavail.saturating_mul(it.f_frsize)));
    }

    pub(crate) fn set_disk_free(&self, bytes: Option<u64>) {
        if let Some(bytes) = bytes {
            set(&self.values.disk_free, bytes);
        }
    }

    /// Like [`Self::look`], but does not touch the disk, which may hang.
    pub(crate) fn look_at_process(&self) {
        let cpu = cpu_time().as_secs_f64();
        // A counter has no setter, so store the float's bits in its atomic.
        let bits = self.values.cpu_seconds.inner();
        bits.store(cpu.to_bits(), Ordering::Relaxed);
        if let Ok(status) = fs::read_to_string("/proc/self/status") {
            for (field, gauge) in [
                ("VmRSS:", &self.values.resident),
                ("VmSize:", &self.values.virtual_memory),
            ] {
                if let Some(bytes) = status_field_bytes(&status, field) {
                    gauge.set(bytes);
                }
            }
        }
        set(&self.values.memory_limit, memory_limit().unwrap_or(0));
        if let Ok(files) = fs::read_dir("/proc/self/fd") {
            // Exclude the descriptor that is used to read this directory.
            set(
                &self.values.open_files,
                files.count().saturating_sub(1) as u64,
            );
        }
        set(
            &self.values.files_max,
            getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        );
    }
}

pub(crate) fn cpu_time() -> Duration {
    to_duration(clock_gettime(ClockId::ProcessCPUTime))
}

/// How long each thread has run or waited for a CPU. Empty without Linux's `schedstat`. Blocks.
pub(crate) fn busy_times() -> BTreeMap<PathBuf, Duration> {
    let busy_time = |thread: fs::DirEntry| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        // The first two fields are the nanoseconds on a CPU and in its run queue.
        let nanos = text.split(' ').take(2).map(|it| it.parse::<u64>().ok());
        Some((
            thread.path(),
            Duration::from_nanos(nanos.sum::<Option<_>>()?),
        ))
    };
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten();
    threads.flatten().filter_map(busy_time).collect()
}

fn set(gauge: &Gauge, number: u64) {
    gauge.set(i64::try_from(number).unwrap_or(i64::MAX));
}

fn status_field_bytes(status: &str, field: &str) -> Option<i64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let number: i64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    number.checked_mul(1024)
}

/// The start time of this process since the Unix epoch, approximated by the current time.
#[cfg(not(target_os = "linux"))]
fn started_at() -> Option<Duration> {
    std::time::UNIX_EPOCH.elapsed().ok()
}

/// The start time of this process since the Unix epoch. The kernel counts it from boot.
#[cfg(target_os = "linux")]
fn started_at() -> Option<Duration> {
    use std::time::SystemTime;

    use rustix::param::clock_ticks_per_second;

    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The program's name may contain any character, so search for its end from the right.
    let (_, fields) = stat.rsplit_once(") ")?;
    // `starttime` is field 22 in proc(5), and `fields` begins with field 3.
    let ticks: u64 = fields.split(' ').nth(19)?.parse().ok()?;
    let began = Duration::from_millis(ticks * 1000 / clock_ticks_per_second().max(1));
    let age = to_duration(clock_gettime(ClockId::Boottime)).checked_sub(began)?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.ok()?.checked_sub(age)
}

fn to_duration(time: Timespec) -> Duration {
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_metrics_describe_this_process() {
        let process = ProcessMetrics::registered(&mut Registry::default(), "/".into());
        process.look();
        assert!(process.values.cpu_seconds.get() > 0.0);
        assert!(process.values.resident.get() > 1 << 20);
        assert!(process.values.virtual_memory.get() >= process.values.resident.get());
        let files = process.values.open_files.get();
        assert!(
            files >= 3 && files <= process.values.files_max.get(),
            "{files}"
        );
        assert!(process.values.disk_free.get() > 0);
        let began =
            SystemTime::UNIX_EPOCH + started_at().expect("the system reports the start time");
        let age = SystemTime::now()
            .duration_since(began)
            .expect("the start is in the past");
        // The process is as old as the whole test run.
        assert!(age < Duration::from_secs(24 * 3600), "{age:?}");
    }
}
