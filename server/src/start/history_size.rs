//! Finds the history limits that this member proposes. A new cluster's history is sized by the free
//! disk space, unless `--history-bytes` is given.
//!
//! That limit is replicated, and the members' disks may differ. It is therefore chosen only once,
//! before any member has published its attributes. Restarts, elections and new members keep it.

use quorate_core::RequestError;
use quorate_core::store;
use quorate_runtime::{Node, View};

use crate::config::Settings;

/// The largest automatic limit. It holds five minutes of overwrites at 50 MB/s, because history
/// keeps the old and the new value of each.
const BYTES_MAX: u64 = 32 << 30;

/// The settings to propose, if the cluster lacks those that the flags and the disk call for.
pub(super) async fn settings(
    node: &Node,
    view: &View,
    settings: &Settings,
    files: usize,
) -> Result<Option<store::Settings>, RequestError> {
    let is_new = |view: &View| {
        view.members.is_empty()
            && view.settings.history_bytes == store::Settings::default().history_bytes
    };
    let mut share = None;
    if settings.history_bytes.is_none() && is_new(view) {
        let available = node.diagnostics().await?.disk.available_bytes;
        share = Some(share_of(available.unwrap_or(0), files));
    }
    let changed = |view: &View| {
        let mut limits = settings.history_limits(&view.settings);
        limits.history_bytes = (share.filter(|_| is_new(view))).unwrap_or(limits.history_bytes);
        (limits != view.settings).then_some(limits)
    };
    if changed(view).is_none() {
        return Ok(None);
    }
    // A proposal replaces all limits, and the store of a member that joins or restarts has earlier
    // ones until it has caught up.
    node.catch_up().await?;
    Ok(changed(&node.view().await?))
}

/// A quarter of the `available` bytes, in whole slices. A snapshot transfer keeps each slice open,
/// so their number is also limited to a quarter of `files`, the limit on open files.
fn share_of(available: u64, files: usize) -> u64 {
    let initial = store::Settings::default();
    let slices = (available / initial.slice_bytes).min(files as u64) / 4;
    (slices * initial.slice_bytes).clamp(initial.history_bytes, BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_gets_a_quarter_of_the_disk_within_bounds() {
        // In MiB.
        for (available, files, expected) in [
            (0, 65_536, 512),
            (8 << 10, 65_536, 2 << 10),
            (100 << 10, 65_536, 25 << 10),
            (100 << 10, 1024, 2 << 10),
            (4 << 20, usize::MAX, 32 << 10),
        ] {
            assert_eq!(share_of(available << 20, files) >> 20, expected);
        }
    }
}
