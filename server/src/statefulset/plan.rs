//! Chooses what a pod without a member does, and which membership changes the leader requests.
//!
//! These choices affect availability only. Core still decides whether a bootstrap completes and
//! whether a change keeps the quorum.
//!
//! A `disk` is the ID of a data directory, and a *view* is the member list as one pod reports it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The pods that are members, by ordinal, each with the ID of its data directory. That is `None`
/// for a member that was added and has not joined yet.
pub(super) type Members = BTreeMap<u32, Option<String>>;

pub(super) type Pods = BTreeMap<u32, State>;

/// The contents of a pod's volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum State {
    /// A data directory with this ID, which has never been part of a cluster.
    Empty(String),
    /// Like `Empty`, but the volume also holds other data, such as that of a removed member.
    Removed(String),
    Restored,
    /// A member with this view of the cluster. The view is empty until the member has started.
    Member(Members),
}

impl State {
    fn joining_disk(&self) -> Option<&String> {
        match self {
            Self::Empty(disk) | Self::Removed(disk) => Some(disk),
            Self::Restored | Self::Member(_) => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Bootstrap(Vec<u32>),
    /// Join the cluster of these pods, whose leader has added this one.
    Join(Vec<u32>),
    /// Finish an interrupted bootstrap or join: the cluster already lists this data directory.
    Resume(Vec<u32>),
    Wait(String),
}

/// Decides for pod `me`, which is in the state `own`.
///
/// A new cluster needs proof that there is no old one, so every pod must report an empty volume. An
/// unreachable pod may hold the only copy of the data.
pub(super) fn decide(me: u32, own: &State, replicas: u32, others: &Pods) -> Next {
    if me >= replicas {
        return Next::Wait("the StatefulSet was scaled down below this pod".to_owned());
    }
    let views = others.values().filter_map(|state| match state {
        State::Member(members) => Some(members),
        State::Empty(_) | State::Removed(_) | State::Restored => None,
    });
    if let Some(disk) = own.joining_disk() {
        // The pods in the first view that lists this pod with the data directory `entry`. `None`
        // looks for a member that was added and has not joined yet.
        let members_if_listed_as = |entry: Option<&String>| {
            let mut views = views.clone();
            let view = views.find(|view| view.get(&me).map(Option::as_ref) == Some(entry));
            view.map(|view| view.keys().copied().collect())
        };
        // A lagging member may not know yet that this data directory has joined, so a view that
        // lists the directory wins.
        let resume = members_if_listed_as(Some(disk)).map(Next::Resume);
        if let Some(next) = resume.or_else(|| members_if_listed_as(None).map(Next::Join)) {
            return next;
        }
    }
    // No cluster lists this pod. It may bootstrap one only if all other pods are empty.
    let has_cluster = views.count() > 0;
    let obstacle = |ordinal| match others.get(&ordinal) {
        Some(State::Empty(_)) => None,
        None => Some(format!("pod {ordinal} does not respond, and may hold data")),
        Some(State::Restored) => Some(format!("pod {ordinal} holds a restored backup")),
        Some(State::Removed(_) | State::Member(_)) => {
            Some(format!("pod {ordinal} holds the data of a former member"))
        }
    };
    let obstacle = (0..replicas).filter(|&it| it != me).find_map(obstacle);
    let reason = match (own, obstacle) {
        (State::Restored, _) if has_cluster => {
            "this pod holds a restored backup, but other pods hold a cluster; delete their volumes"
        }
        _ if has_cluster => "the cluster has not added this pod yet, which needs a quorum",
        (_, Some(obstacle)) => return Next::Wait(obstacle),
        (State::Empty(_), None) => return Next::Bootstrap((0..replicas).collect()),
        // A restored pod bootstraps alone. The other pods then join, and receive its data.
        (State::Restored, None) => return Next::Bootstrap(vec![me]),
        (State::Removed(_) | State::Member(_), None) => {
            "this pod holds the data of a former member"
        }
    };
    Next::Wait(reason.to_owned())
}

/// Whether pod `me` may force a new cluster, or `None` until all other pods have responded. If
/// another pod holds a member, two clusters could serve behind one Service.
pub(super) fn may_force(me: u32, replicas: u32, others: &Pods) -> Option<bool> {
    if others.values().any(|it| matches!(it, State::Member(_))) {
        return Some(false);
    }
    let is_known = |ordinal| ordinal == me || others.contains_key(&ordinal);
    (0..replicas).all(is_known).then_some(true)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Add(u32),
    Remove(u32, &'static str),
}

/// The changes that would make the members match the pods, most urgent first.
///
/// A member that is merely down is never removed. `members` must have been read before `pods`, or a
/// pod that has just joined would seem to have lost its data directory.
pub(super) fn changes(leader: u32, replicas: u32, members: &Members, pods: &Pods) -> Vec<Change> {
    // Scaling to zero pauses the cluster.
    if replicas == 0 {
        return Vec::new();
    }
    let joining = |ordinal: u32| pods.get(&ordinal).and_then(State::joining_disk);
    let mut changes = Vec::new();
    for (&ordinal, disk) in members.range(..replicas) {
        if disk.is_some() && joining(ordinal).is_some_and(|found| Some(found) != disk.as_ref()) {
            changes.push(Change::Remove(ordinal, "its pod has lost the data"));
        }
    }
    let new = (0..replicas).find(|it| joining(*it).is_some() && !members.contains_key(it));
    let unstarted = members.iter().find(|(_, disk)| disk.is_none());
    // Add a new pod. The cluster accepts only one member at a time that has not joined yet, so if
    // such a member's pod does not respond, remove it to make way.
    match (new, unstarted) {
        (Some(new), None) => changes.push(Change::Add(new)),
        (Some(_), Some((&ordinal, _))) if ordinal < replicas && !pods.contains_key(&ordinal) => {
            changes.push(Change::Remove(ordinal, "its pod has not joined"));
        }
        _ => {}
    }
    let mut surplus: Vec<_> = members.range(replicas..).map(|(&it, _)| it).collect();
    // The leader goes last, which saves elections.
    surplus.sort_by_key(|&ordinal| ordinal == leader);
    let remove = |ordinal| Change::Remove(ordinal, "the StatefulSet was scaled down");
    changes.extend(surplus.into_iter().map(remove));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character per ordinal: the ID of its data directory, `?` if unstarted, `-` if absent.
    fn members(text: &str) -> Members {
        let present = (0..).zip(text.chars()).filter(|&(_, disk)| disk != '-');
        present
            .map(|(ordinal, disk)| (ordinal, (disk != '?').then(|| disk.to_string())))
            .collect()
    }

    /// One character per ordinal: `M` for a member that sees `view`, `R` for a restored backup, `X`
    /// for a removed member, `-` if unreachable, or the ID of an empty data directory.
    fn pods(text: &str, view: &str) -> Pods {
        let state = |letter| match letter {
            '-' => None,
            'M' => Some(State::Member(members(view))),
            'R' => Some(State::Restored),
            'X' => Some(State::Removed("x".to_owned())),
            disk => Some(State::Empty(String::from(disk))),
        };
        let states = (0..).zip(text.chars());
        states
            .filter_map(|(ordinal, letter)| Some((ordinal, state(letter)?)))
            .collect()
    }

    fn next(text: &str, view: &str) -> Option<Next> {
        let mut others = pods(text, view);
        let own = others.remove(&0).expect("pod 0");
        Some(decide(0, &own, 3, &others)).filter(|next| !matches!(next, Next::Wait(_)))
    }

    fn plan(replicas: u32, view: &str, text: &str) -> String {
        let changes = changes(1, replicas, &members(view), &pods(text, view));
        let word = |change| match change {
            Change::Add(ordinal) => format!("+{ordinal}"),
            Change::Remove(ordinal, _) => format!("-{ordinal}"),
        };
        Vec::from_iter(changes.into_iter().map(word)).join(" ")
    }

    #[test]
    fn a_new_cluster_needs_every_volume_to_be_empty() {
        assert_eq!(next("abc", ""), Some(Next::Bootstrap(vec![0, 1, 2])));
        for text in ["ab-", "a--", "abM", "abX", "abR", "Xbc", "abcM"] {
            assert_eq!(next(text, ""), None, "{text}");
        }
    }

    #[test]
    fn a_single_restored_backup_starts_the_cluster() {
        assert_eq!(next("Rbc", ""), Some(Next::Bootstrap(vec![0])));
        for text in ["Rb-", "RbR", "RbX", "RMM"] {
            assert_eq!(next(text, "?bc"), None, "{text}");
        }
    }

    #[test]
    fn a_pod_joins_only_once_it_was_added() {
        assert_eq!(next("nMM", "abc"), None);
        assert_eq!(next("nMM", "-bc"), None);
        assert_eq!(next("nM-", "?bc"), Some(Next::Join(vec![0, 1, 2])));
        assert_eq!(next("XM-", "?b"), Some(Next::Join(vec![0, 1])));
        assert_eq!(next("nMM", "nbc"), Some(Next::Resume(vec![0, 1, 2])));
    }

    #[test]
    fn a_view_that_lists_the_directory_overrides_a_lagging_one() {
        let mut others = pods("-M", "?bc");
        others.extend(pods("--M", "nbc"));
        let next = decide(0, &State::Empty("n".to_owned()), 3, &others);
        assert_eq!(next, Next::Resume(vec![0, 1, 2]));
    }

    #[test]
    fn a_new_cluster_is_forced_only_if_no_other_pod_holds_a_member() {
        for (text, expected) in [("-bX", Some(true)), ("-b-", None), ("--M", Some(false))] {
            assert_eq!(may_force(0, 3, &pods(text, "abc")), expected, "{text}");
        }
    }

    #[test]
    fn a_surplus_pod_waits() {
        let next = decide(1, &State::Empty("b".to_owned()), 1, &pods("a", ""));
        assert!(matches!(next, Next::Wait(_)), "{next:?}");
    }

    #[test]
    fn restarts_and_pauses_remove_no_member() {
        assert_eq!(plan(3, "abc", "-M-"), "");
        assert_eq!(plan(3, "abc", "aMR"), "");
        assert_eq!(plan(0, "abc", "nM-"), "");
    }

    #[test]
    fn lost_volumes_are_removed_before_their_pods_are_added() {
        assert_eq!(plan(5, "abcde", "nMMMo"), "-0 -4");
        assert_eq!(plan(5, "-bcde", "nMMMo"), "-4 +0");
    }

    #[test]
    fn pods_are_added_one_at_a_time() {
        assert_eq!(plan(5, "abc", "MMM--"), "");
        assert_eq!(plan(5, "abc", "MMMdX"), "+3");
        assert_eq!(plan(5, "abc?", "MMMdX"), "");
        assert_eq!(plan(5, "abcd", "MMMdX"), "+4");
        // A pod that has disappeared must not block the next one.
        assert_eq!(plan(5, "abc?", "MMM-X"), "-3");
        assert_eq!(plan(5, "abc?", "MMM--"), "");
        // This pod has joined since the members were read.
        assert_eq!(plan(5, "abc?", "MMMMX"), "");
    }

    #[test]
    fn scaling_down_removes_the_leader_last() {
        assert_eq!(plan(3, "abcd?", "MMM"), "-3 -4");
        assert_eq!(plan(1, "abc", "MMM"), "-2 -1");
    }
}
