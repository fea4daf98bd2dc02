//! Checks for leaks: a member releases the resources of each request that has ended, and lifts the
//! restrictions of each fault that is over (B11).

use quorate_core::Replica;

use crate::check::{Checks, Verdict, ensure};

#[derive(Clone, Copy, Debug)]
pub(in crate::check) struct PendingCounts {
    pub writes: usize,
    pub keepalives: usize,
    pub changes: usize,
}

impl Checks {
    /// An idle member holds resources only for pending requests. Keepalives count as writes too.
    pub(in crate::check) fn check_no_leaks(
        &self,
        node_index: usize,
        replica: &Replica,
        PendingCounts {
            writes,
            keepalives,
            changes,
        }: PendingCounts,
    ) -> Verdict {
        let (record, held) = (&self.records[node_index], replica.holdings());
        let has_applied_all = replica.store().applied().index >= replica.raft().committed();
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
                held.full_disk_bytes > 0 && record.has_written_with_space,
            ),
            (
                "its throttle",
                held.is_throttled && !record.decisions.may_throttle() && has_applied_all,
            ),
            (
                "disk pressure",
                held.is_saving_space && !record.is_under_pressure,
            ),
        ];
        let leak = leaks
            .into_iter()
            .find_map(|(name, leaks)| leaks.then_some(name));
        ensure(leak.is_none(), "B11", &[node_index], || {
            let resource = leak.unwrap_or_default();
            format!("n{node_index} has not released {resource}: {held:?}")
        })
    }
}

/// Once all faults and requests have ended, a member has no reason left to refuse any.
pub(crate) fn check_recovered(node_index: usize, replica: &Replica, is_disk_full: bool) -> Verdict {
    let (impairment, held) = (replica.impairment(), replica.holdings());
    let lacks_space = is_disk_full || replica.is_quorum_full();
    let is_recovered = impairment.is_none() && !lacks_space && !held.is_throttled;
    ensure(is_recovered, "B11", &[node_index], || {
        format!(
            "n{node_index} is not healthy after all faults ended: {impairment:?}, {held:?}, \
             lacks_space={lacks_space}"
        )
    })
}
