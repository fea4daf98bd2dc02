//! Measures the resident memory of the process, for the backstop.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_runtime::Node;
use quorate_util::memory::memory_limit;

use super::lock;

/// A member's memory for its log, history and snapshots, besides what grows with its data.
const WORKING_BYTES: u64 = 1 << 30;

/// How often the memory limit is read. An operator can change that of a running container.
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Resident {
    /// Kept open, so that a measurement works without a free file descriptor.
    statm: File,
    /// `None` in a proxy.
    node: Option<Node>,
    /// The memory limit of the process, beyond which it is killed, and when that was read.
    limit: Mutex<(Option<u64>, Instant)>,
}

impl Resident {
    /// `None` on a system without Linux's `/proc`.
    pub(super) fn open(node: Option<Node>) -> Option<Self> {
        Some(Self {
            statm: File::open("/proc/self/statm").ok()?,
            node,
            limit: Mutex::new((memory_limit(), Instant::now())),
        })
    }

    /// The resident memory, without the pages that are backed by files.
    pub(super) fn bytes(&self) -> Option<usize> {
        let mut text = [0; 128];
        let length = self.statm.read_at(&mut text, 0).ok()?;
        let mut fields = str::from_utf8(&text[..length]).ok()?.split(' ');
        // The second and third field of `statm`, both in pages.
        let (resident, in_files) = (fields.nth(1)?, fields.next()?);
        let pages = resident.parse::<usize>().ok()?;
        Some(pages.saturating_sub(in_files.parse().ok()?) * rustix::param::page_size())
    }

    /// The most memory that the process should need with a client budget of `budget` bytes: twice
    /// its data, `WORKING_BYTES` and the budget (at least 64 MiB), plus a quarter. A proxy counts
    /// only the budget. The result is at most 95% of the memory limit. See
    /// docs/guarantees.md#eviction.
    pub(super) fn needed_max(&self, budget: usize) -> usize {
        let data = (self.node.as_ref()).map_or(0, |it| 2 * it.live_bytes() + WORKING_BYTES);
        let needed = (data + (budget as u64).max(64 << 20)) / 4 * 5;
        let (limit, read_at) = &mut *lock(&self.limit);
        if read_at.elapsed() >= LIMIT_INTERVAL {
            (*limit, *read_at) = (memory_limit(), Instant::now());
        }
        usize::try_from(needed.min(limit.unwrap_or(u64::MAX) / 20 * 19)).unwrap_or(usize::MAX)
    }
}
