//! Finds the slowest WAL sync of a period, to tell a slow disk from a stalled member.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_benches::server::Server;
use quorate_harness::blocking;

const BUCKET: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"";

/// The syncs that the members have counted so far, in each bucket of their histograms.
pub(crate) struct Syncs(BTreeMap<Bucket, u64>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Bucket {
    process: u32,
    upper_bound: Duration,
}

impl Syncs {
    /// Leaves out a member that does not respond, such as one that is still starting.
    pub(crate) fn count<'a>(members: impl Iterator<Item = &'a Server>) -> Self {
        let mut counts = BTreeMap::new();
        for member in members {
            let Ok(metrics) = blocking::ask(member.address, "GET", "/metrics", "") else {
                continue;
            };
            // Prometheus' buckets are cumulative.
            let mut faster = 0;
            for (upper_bound, total) in metrics.body.lines().filter_map(parse_bucket) {
                let bucket = Bucket {
                    process: member.process(),
                    upper_bound,
                };
                counts.insert(bucket, total.saturating_sub(faster));
                faster = total;
            }
        }
        Self(counts)
    }

    /// The duration of the slowest sync after `earlier`, rounded up to its bucket's bound.
    pub(crate) fn slowest_since(&self, earlier: &Self) -> Duration {
        self.0
            .iter()
            .filter(|&(bucket, count)| count > earlier.0.get(bucket).unwrap_or(&0))
            .map(|(bucket, _)| bucket.upper_bound)
            .max()
            .unwrap_or_default()
    }
}

/// A bucket's upper bound and count. `None` for other lines, and for the bucket without a bound.
fn parse_bucket(line: &str) -> Option<(Duration, u64)> {
    let (seconds, count) = line.strip_prefix(BUCKET)?.split_once("\"} ")?;
    let upper_bound = Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?;
    Some((upper_bound, count.parse().ok()?))
}
