//! Checks that members use the right Raft configuration (R12), that configurations change safely
//! (R13), and that a membership request takes effect at most once and never after a refusal (L5).
//!
//! The quorum arithmetic here is independent of core's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_core::membership::{Membership, MembershipChange};
use quorate_core::raft::{Configuration, Payload};
use quorate_core::{Index, LogId, NodeId, Term};

use crate::check::hooks::rule::{Commit, Rules, Step};
use crate::check::{Checks, Verdict, ensure};

pub(in crate::check) const RULES: Rules = Rules {
    step: &[changes_are_safe, latest_configuration_is_active],
    commit: &[committed_members_are_consistent],
    ..Rules::NONE
};

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Changes {
    /// Every configuration that was ever appended, committed or not.
    appended: BTreeMap<LogId, Configuration>,
    committed: Option<Arc<Membership>>,
    /// URLs that were refused or replaced. Each request adds a unique URL, so if one of these
    /// appears again, its request has taken effect wrongly.
    retired_urls: BTreeSet<String>,
    /// Other members' URLs that a request has listed to provoke a conflict. These may reappear.
    borrowed_urls: BTreeSet<String>,
}

/// Whether `includes` selects a majority of the voters, and of any outgoing voters.
pub(crate) fn is_quorum(configuration: &Configuration, includes: impl Fn(NodeId) -> bool) -> bool {
    let is_majority = |voters: &BTreeSet<NodeId>| {
        2 * voters.iter().filter(|&&id| includes(id)).count() > voters.len()
    };
    let outgoing = &configuration.outgoing;
    is_majority(&configuration.voters) && (outgoing.is_empty() || is_majority(outgoing))
}

/// R13: `new` has a voter, and each of its quorums intersects each quorum of `old`.
fn check_quorums_intersect(node_index: usize, old: &Configuration, new: &Configuration) -> Verdict {
    let voters: Vec<_> = old.voters.union(&old.outgoing).copied().collect();
    // Try each subset of the old voters, as a bit mask.
    let can_split = (0..1_u32 << voters.len()).any(|subset| {
        let includes = |id| {
            voters
                .binary_search(&id)
                .is_ok_and(|bit| (subset >> bit) & 1 == 1)
        };
        is_quorum(old, includes) && is_quorum(new, |id| !includes(id))
    });
    let is_safe = !can_split && !new.voters.is_empty();
    ensure(is_safe, "R13", &[node_index], || {
        format!("n{node_index} goes from {old:?} to {new:?}, whose quorums do not intersect")
    })
}

/// R13: a change is appended only after the `previous` one is committed. One that `changes_voters`
/// also needs a commit in the leader's own term.
fn check_change_order(
    node_index: usize,
    entry: LogId,
    previous: Index,
    committed: LogId,
    changes_voters: bool,
) -> Verdict {
    ensure(previous <= committed.index, "R13", &[node_index], || {
        format!(
            "n{node_index} appends configuration {entry} while the one at {previous} is uncommitted"
        )
    })?;
    let may_change = !changes_voters || committed.term >= entry.term;
    ensure(may_change, "R13", &[node_index], || {
        format!("n{node_index} changes the voters at {entry} before committing in its term")
    })
}

fn urls(membership: &Membership) -> impl Iterator<Item = &String> {
    membership
        .members()
        .values()
        .flat_map(|info| &info.peer_urls)
}

impl Changes {
    pub(in crate::check) fn on_request(&mut self, change: &MembershipChange) {
        if let MembershipChange::Add { peer_urls, .. }
        | MembershipChange::UpdateUrls { peer_urls, .. } = change
        {
            self.borrowed_urls.extend(peer_urls.iter().skip(1).cloned());
        }
    }

    fn commit(&mut self, new: &Arc<Membership>) -> Verdict {
        let reused = urls(new)
            .find(|url| self.retired_urls.contains(*url) && !self.borrowed_urls.contains(*url));
        ensure(reused.is_none(), "L5", &[], || {
            format!("the request for {reused:?} took effect twice, or after its refusal")
        })?;
        let Some(old) = self.committed.replace(new.clone()) else {
            return Ok(());
        };
        let replaced = urls(&old).filter(|url| urls(new).all(|kept| kept != *url));
        self.retired_urls.extend(replaced.cloned());
        for (id, info) in new.members() {
            let claimed = old.members().get(id).and_then(|old| old.identity.as_ref());
            let is_same = claimed.is_none() || claimed == info.identity.as_ref();
            ensure(is_same && !old.is_removed(*id), "R13", &[], || {
                format!("member ID {id} is reused by {info:?}")
            })?;
        }
        Ok(())
    }
}

impl Checks {
    pub(in crate::check) fn is_quorum(
        &self,
        configuration: &Configuration,
        node_indexes: &[usize],
    ) -> bool {
        is_quorum(configuration, |id| {
            node_indexes
                .iter()
                .any(|&node_index| self.ids[node_index] == id)
        })
    }

    /// The latest configuration, and its index, in a log that was compacted through `start`.
    pub(in crate::check) fn configuration_of(
        &self,
        start: Index,
        term_at: &dyn Fn(Index) -> Option<Term>,
    ) -> (Index, &Configuration) {
        let is_in_log = |id: LogId| {
            if id.index <= start {
                self.ledger
                    .get(id.index)
                    .is_some_and(|entry| entry.id == id)
            } else {
                term_at(id.index) == Some(id.term)
            }
        };
        let latest = self
            .membership
            .appended
            .iter()
            .rfind(|(id, _)| is_in_log(**id));
        latest.map_or((Index::ZERO, &self.initial_members), |(id, found)| {
            (id.index, found)
        })
    }

    /// L5: checks that a `change` that `node_index` has refused is not committed, now or later.
    pub(crate) fn on_change_refused(
        &mut self,
        node_index: usize,
        change: &MembershipChange,
    ) -> Verdict {
        let (MembershipChange::Add { peer_urls, .. }
        | MembershipChange::UpdateUrls { peer_urls, .. }) = change
        else {
            return Ok(());
        };
        let mut current = self.membership.committed.iter().flat_map(|it| urls(it));
        // The first URL is unique to this request. Retiring it makes a later commit fail the check.
        let is_unused = match peer_urls.first() {
            None => true,
            Some(own) => {
                let is_current = current.any(|url| url == own);
                !is_current && self.membership.retired_urls.insert(own.clone())
            }
        };
        ensure(is_unused, "L5", &[node_index], || {
            format!("n{node_index} refuses {change:?}, which is committed")
        })
    }
}

/// L3: an acknowledged `change` is part of the `committed` membership, or was superseded. A member
/// that `has_changed_role` since the request has been both a voter and a learner in that time.
pub(crate) fn check_acknowledged(
    node_index: usize,
    change: &MembershipChange,
    committed: &Membership,
    has_changed_role: impl Fn(NodeId) -> bool,
) -> Verdict {
    let members = committed.members();
    let (id, is_visible) = match change {
        MembershipChange::Add { id, .. } | MembershipChange::UpdateUrls { id, .. } => {
            (id, members.contains_key(id))
        }
        MembershipChange::Claim { id, identity } => {
            (id, committed.find_by_disk(identity.disk) == Some(*id))
        }
        MembershipChange::Promote { id } => (
            id,
            committed.configuration().is_voter(*id) || has_changed_role(*id),
        ),
        MembershipChange::Demote { id } => (id, committed.is_learner(*id) || has_changed_role(*id)),
        MembershipChange::Remove { id } => (id, false),
        _ => unreachable!("the simulator never requests {change:?}"),
    };
    let has_effect = is_visible || committed.is_removed(*id);
    ensure(has_effect, "L3", &[node_index], || {
        format!("n{node_index} acknowledges {change:?}, but the membership is {committed:?}")
    })
}

fn changes_are_safe(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    for entry in checks.records[node_index].new_entries(raft) {
        let Some(new) = entry.payload.configuration() else {
            continue;
        };
        if checks.membership.appended.contains_key(&entry.id) {
            continue;
        }
        let term_at = |index| raft.entry(index).map(|entry| entry.id.term);
        let (previous, old) = checks.configuration_of(raft.log_start().index, &term_at);
        let mut committed = checks
            .ledger
            .iter()
            .next_back()
            .map_or(LogId::ZERO, |it| it.id);
        // An entry that only raises the format may be appended in the step that commits the
        // previous change, which the ledger does not show yet. The leader's commit index is safe to
        // use, because the entry changes no quorum.
        if old == new {
            committed.index = committed.index.max(raft.committed());
        }
        check_change_order(
            node_index,
            entry.id,
            previous,
            committed,
            old.voters != new.voters,
        )?;
        check_quorums_intersect(node_index, old, new)?;
        checks.membership.appended.insert(entry.id, new.clone());
    }
    Ok(())
}

fn latest_configuration_is_active(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    let (start, last) = (raft.log_start().index, raft.last());
    let record = &mut checks.records[node_index];
    let previous_bounds = record.checked_log_bounds.replace((start, last));
    if previous_bounds == Some((start, last)) {
        return Ok(());
    }
    let term_at = |index| raft.entry(index).map(|entry| entry.id.term);
    let (_, expected) = checks.configuration_of(start, &term_at);
    let active = raft.configuration();
    ensure(active == expected, "R12", &[node_index], || {
        format!("at {last}, n{node_index} uses {active:?} instead of {expected:?}")
    })
}

fn committed_members_are_consistent(checks: &mut Checks, commit: &Commit) -> Verdict {
    if let Payload::Membership(membership) = &commit.entry(&checks.ledger).payload {
        checks.membership.commit(membership)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::{id_of, log_id};

    fn joint(outgoing: &[u64], voters: &[u64]) -> Configuration {
        Configuration {
            outgoing: outgoing.iter().copied().map(NodeId).collect(),
            ..Configuration::of(voters.iter().copied().map(NodeId))
        }
    }

    #[test]
    fn a_joint_quorum_needs_both_majorities() {
        let both = joint(&[1, 2, 3], &[3, 4, 5]);
        assert!(is_quorum(&both, |id| (2..=4).contains(&id.0)));
        assert!(!is_quorum(&both, |id| id.0 <= 3));
        assert!(!is_quorum(&both, |id| id.0 >= 3));
    }

    #[test]
    fn r13_removing_two_voters_needs_a_joint_step() {
        let (old, new) = (joint(&[], &[1, 2, 3]), joint(&[], &[1]));
        let both = joint(&[1, 2, 3], &[1]);
        assert_eq!(check_quorums_intersect(0, &old, &both), Ok(()));
        assert_eq!(check_quorums_intersect(0, &both, &new), Ok(()));
        assert_eq!(id_of(&check_quorums_intersect(0, &old, &new)), "R13");
        let result = check_quorums_intersect(0, &new, &joint(&[], &[]));
        assert_eq!(id_of(&result), "R13");
    }

    #[test]
    fn r13_changes_wait_for_commits() {
        let id = log_id;
        let after =
            |committed, voters| check_change_order(0, id(2, 9), Index(5), committed, voters);
        assert_eq!(after(id(2, 5), true), Ok(()));
        assert_eq!(after(id(1, 5), false), Ok(()));
        assert_eq!(id_of(&after(id(2, 4), false)), "R13");
        assert_eq!(id_of(&after(id(1, 5), true)), "R13");
    }
}
