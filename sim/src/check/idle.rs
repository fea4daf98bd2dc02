//! B11: a member holds nothing for a request that has ended, or for a fault that is over.

use quorate_core::Replica;

use super::{Checks, Verdict, ensure};

impl Checks {
    /// Checks a member at rest against the numbers of its open writes, keepalives and membership
    /// changes. Keepalives count as writes too.
    pub(super) fn check_holdings(
        &self,
        node_index: usize,
        replica: &Replica,
        [writes, keepalives, changes]: [usize; 3],
    ) -> Verdict {
        let (state, held) = (&self.records[node_index], replica.holdings());
        let leaks = [
            ("quota", held.quota_bytes > 0 && writes == 0),
            ("the cost of a write", held.write_cost > 0 && writes == 0),
            ("keepalives", held.keepalives != keepalives),
            (
                "snapshots",
                held.cached_views > replica.policy().thresholds.views_max,
            ),
            ("membership changes", held.membership_changes != changes),
            (
                "reserved disk space",
                held.full_disk_bytes > 0 && state.has_written_with_space,
            ),
            (
                "its throttle",
                held.is_throttled && !state.decisions.may_throttle(),
            ),
            (
                "disk pressure",
                held.is_saving_space && !state.is_under_pressure,
            ),
        ];
        let leak = leaks
            .into_iter()
            .find_map(|(name, leaks)| leaks.then_some(name));
        ensure(leak.is_none(), "B11", &[node_index], || {
            format!(
                "n{node_index} keeps {} without cause: {held:?}",
                leak.unwrap_or_default()
            )
        })
    }
}

/// Once all faults and requests have ended, a member refuses nothing.
pub(crate) fn is_restored(node_index: usize, replica: &Replica, is_disk_full: bool) -> Verdict {
    let (impairment, held) = (replica.impairment(), replica.holdings());
    let lacks_space = is_disk_full || replica.is_quorum_full();
    let is_restored = impairment.is_none() && !lacks_space && !held.is_throttled;
    ensure(is_restored, "B11", &[node_index], || {
        format!("n{node_index} ends with {impairment:?} and {held:?}; lacks space: {lacks_space}")
    })
}
