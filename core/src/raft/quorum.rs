//! Quorum calculations for simple and joint configurations (Raft §5.3, §6).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::ids::NodeId;
use crate::raft::Configuration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VoteResult {
    Pending,
    Won,
    Lost,
}

/// Returns the highest value that a quorum has reached. In a joint configuration, that takes a
/// majority of both the old and the new voters (Raft §6).
///
/// # Panics
/// If there are no voters. Such a configuration never takes effect.
pub(super) fn reached<T: Copy + Ord>(
    configuration: &Configuration,
    value: impl Fn(NodeId) -> T,
) -> T {
    let staying =
        majority_reached(&configuration.voters, &value).expect("a configuration has a voter");
    match majority_reached(&configuration.outgoing, &value) {
        Some(going) => staying.min(going),
        None => staying,
    }
}

/// Evaluates an election. `vote` returns each voter's reply, if any.
pub(super) fn vote_result(
    configuration: &Configuration,
    vote: impl Fn(NodeId) -> Option<bool>,
) -> VoteResult {
    if reached(configuration, |node| vote(node) == Some(true)) {
        VoteResult::Won
    } else if reached(configuration, |node| vote(node) != Some(false)) {
        VoteResult::Pending
    } else {
        VoteResult::Lost
    }
}

/// The highest value that more than half of `voters` have reached, or `None` without voters.
fn majority_reached<T: Copy + Ord>(
    voters: &BTreeSet<NodeId>,
    value: impl Fn(NodeId) -> T,
) -> Option<T> {
    let mut values: Vec<T> = voters.iter().map(|&voter| value(voter)).collect();
    values.sort_unstable();
    // Take the lower median: of four sorted values, three reach the second.
    values.get(values.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;
    use alloc::collections::BTreeMap;

    fn random_nodes(rng: &mut Rng, min: u64) -> BTreeSet<NodeId> {
        let count = min + rng.below(6 - min);
        (0..count).map(|_| NodeId(1 + rng.below(7))).collect()
    }

    fn random_configuration(rng: &mut Rng) -> Configuration {
        Configuration {
            voters: random_nodes(rng, 1),
            outgoing: random_nodes(rng, 0),
            learners: random_nodes(rng, 0),
        }
    }

    /// The definition of a quorum: a majority of each non-empty voter set.
    fn is_quorum(configuration: &Configuration, agrees: impl Fn(NodeId) -> bool) -> bool {
        [&configuration.voters, &configuration.outgoing]
            .into_iter()
            .filter(|voters| !voters.is_empty())
            .all(|voters| 2 * voters.iter().filter(|&&node| agrees(node)).count() > voters.len())
    }

    #[test]
    fn reached_is_the_highest_value_a_quorum_has() {
        let mut rng = Rng::new(1);
        for _ in 0..5000 {
            let configuration = random_configuration(&mut rng);
            let values: BTreeMap<_, _> = (0..10).map(|id| (NodeId(id), rng.below(6))).collect();
            let expected = (0..6)
                .rev()
                .find(|&min| is_quorum(&configuration, |node| values[&node] >= min));
            let found = reached(&configuration, |node| values[&node]);
            assert_eq!(Some(found), expected, "{configuration:?} {values:?}");
        }
    }

    #[test]
    fn a_vote_is_won_by_a_quorum_and_lost_when_no_quorum_is_possible() {
        let mut rng = Rng::new(2);
        for _ in 0..5000 {
            let configuration = random_configuration(&mut rng);
            let votes: BTreeMap<_, _> = (0..10)
                .map(|id| (NodeId(id), [None, Some(true), Some(false)]))
                .map(|(node, choices)| (node, choices[usize::try_from(rng.below(3)).unwrap()]))
                .collect();
            let expected = if is_quorum(&configuration, |node| votes[&node] == Some(true)) {
                VoteResult::Won
            } else if is_quorum(&configuration, |node| votes[&node] != Some(false)) {
                VoteResult::Pending
            } else {
                VoteResult::Lost
            };
            assert_eq!(vote_result(&configuration, |node| votes[&node]), expected);
        }
    }

    #[test]
    fn learners_do_not_count() {
        let mut configuration = Configuration::of([NodeId(1), NodeId(2), NodeId(3)]);
        configuration.learners = [NodeId(4), NodeId(5)].into();
        let value = |node: NodeId| if node.0 >= 3 { 9 } else { node.0 };
        assert_eq!(reached(&configuration, value), 2);
    }
}
