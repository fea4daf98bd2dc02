//! Decides which member's etcd data a new quorate cluster starts with. Does no I/O.
//!
//! Each member converts its whole etcd log, including the entries that it does not know to be
//! committed. The result is that member's copy. Each member then adopts (downloads) the copy with
//! the highest last term and index, as a Raft election would choose it.
//!
//! No acknowledged write is lost. A committed entry is in the logs of a majority of etcd's voters,
//! and every such majority includes an *initial member* (a member of the new cluster). So the
//! newest of the initial members' logs has all committed entries (Raft §5.4.1). A member only ever
//! exchanges its copy for a newer one, and bootstrap needs all initial members to have the same
//! checksum.

use std::collections::BTreeMap;

use quorate_backup::etcd::Peer;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EtcdCopy {
    pub(super) cluster_id: u64,
    /// The etcd member that wrote it, and that can send it.
    pub(super) origin: u64,
    /// The term and index of the last log entry.
    pub(super) last_entry: (u64, u64),
    /// The highest index that the member knew to be committed.
    pub(super) committed: u64,
    /// Whether it is a restored snapshot, whose log position says nothing about its data.
    pub(super) is_unused_restore: bool,
    /// The clock reading from which v2 TTLs were counted, if the log has none. Two conversions of
    /// the same data can then differ.
    pub(super) assumed_clock: Option<i64>,
    pub(super) revision: i64,
    pub(super) v2_index: u64,
    pub(super) auth_revision: u64,
    /// Whether etcd's v2 keys were converted, if it had any.
    #[serde(default)]
    pub(super) keeps_v2_keys: Option<bool>,
    /// A hash of all records, without password hashes.
    pub(super) hash: String,
    /// The size that counts toward the quota.
    pub(super) live_bytes: u64,
    pub(super) members: Members,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Members {
    /// By their ID in etcd.
    pub(super) initial: BTreeMap<u64, InitialMember>,
    /// Descriptions of the etcd members that are not initial members, for warnings.
    pub(super) left_out: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InitialMember {
    pub(super) name: String,
    pub(super) urls: Vec<String>,
}

/// The state that another member reports on its peer URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Report {
    Holds(EtcdCopy),
    /// The member has begun to bootstrap with the copy that has this checksum.
    Bootstrapping(String),
    /// The member belongs to a running cluster.
    Initialized,
}

/// The latest reports, by etcd's member ID. Unreachable members are missing.
pub(super) type Reports = BTreeMap<u64, Report>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Await(Vec<u64>),
    AwaitAdoption(Vec<u64>),
    Adopt(EtcdCopy),
    Bootstrap,
    /// The operator must act, because the data of this member cannot be reconciled.
    Conflict(u64, &'static str),
    /// The cluster forms without this member.
    LeftOut,
    /// This other member is in a running cluster, which has formed without the copy here.
    TooLate(u64),
}

impl EtcdCopy {
    /// Part of the cluster token, so that bootstrap admits only members with the same data.
    pub(super) fn checksum(&self) -> String {
        let (revision, index, auth) = (self.revision, self.v2_index, self.auth_revision);
        format!("etcd:{revision}:{index}:{auth}:{}", self.hash)
    }

    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id
            && self.checksum() == other.checksum()
            && self.members.initial == other.members.initial
    }

    /// Raft's order of logs. The origin breaks ties, so that all members choose alike.
    const fn rank(&self) -> ((u64, u64), u64) {
        (self.last_entry, self.origin)
    }

    /// Why this cannot be an earlier state of the cluster that wrote `newest`.
    fn conflict_with(&self, newest: &Self) -> Option<&'static str> {
        let is_comparable = self.assumed_clock.is_none() && newest.assumed_clock.is_none();
        if self.cluster_id != newest.cluster_id {
            Some("they belong to different etcd clusters")
        } else if self.is_unused_restore != newest.is_unused_restore {
            Some("only one of them was restored from a snapshot")
        } else if (self.keeps_v2_keys.zip(newest.keeps_v2_keys)).is_some_and(|(a, b)| a != b) {
            Some("only one of them has the v2 keys, so set the same --enable-v2 on all")
        } else if self.committed > newest.last_entry.1 {
            Some("the newer log lacks entries that the older one has committed")
        } else if self.last_entry == newest.last_entry && is_comparable && self.hash != newest.hash
        {
            Some("their logs end alike but their data differs, as with two different snapshots")
        } else {
            None
        }
    }
}

impl Members {
    /// Makes etcd's voters the initial members. They come from etcd's data, because a member's
    /// `--initial-cluster` lists only those that existed when it joined.
    ///
    /// Voters that never started are left out, provided that the started ones have every committed
    /// entry and that no second cluster can form. For that, the started ones must be a majority, or
    /// exactly half if the others were added after bootstrap: one started voter is enough after a
    /// `member add` whose member never came up. Otherwise all voters are needed, as after a
    /// restore, when none has started.
    pub(super) fn of(peers: &[Peer]) -> Self {
        let voters = || peers.iter().filter(|peer| !peer.is_learner);
        let started = voters().filter(|peer| peer.has_started).count();
        // In etcd, a member from `member add` has no name until it starts.
        let were_added = voters().all(|peer| peer.has_started || peer.name.is_empty());
        let started_are_enough = 2 * started + usize::from(were_added) > voters().count();
        let (initial, left_out): (Vec<&Peer>, Vec<&Peer>) = (peers.iter())
            .partition(|peer| !peer.is_learner && (peer.has_started || !started_are_enough));
        let have_unique_names = initial.iter().all(|peer| {
            let same_name = initial.iter().filter(|other| other.name == peer.name);
            !peer.name.is_empty() && same_name.count() == 1
        });
        let member = |peer: &Peer| {
            let id = || format!("{:x}", peer.id);
            let name = if have_unique_names {
                peer.name.clone()
            } else {
                id()
            };
            let urls = peer.urls.clone();
            (peer.id, InitialMember { name, urls })
        };
        let describe = |peer: &Peer| {
            let state = if peer.is_learner {
                "is a learner"
            } else {
                "has never started"
            };
            format!("{:x} at {} {state}", peer.id, peer.urls.join(","))
        };
        Self {
            initial: initial.into_iter().map(member).collect(),
            left_out: left_out.into_iter().map(describe).collect(),
        }
    }
}

/// The members whose reports [`decide`] needs. Newer copies in `reports` can add to them.
pub(super) fn members_to_query(
    me: u64,
    held: &EtcdCopy,
    reports: &Reports,
) -> BTreeMap<u64, InitialMember> {
    let copies = newer_copies(held, reports).into_iter();
    let members = copies.flat_map(|copy| copy.members.initial.clone());
    members.filter(|&(id, _)| id != me).collect()
}

/// Decides for a member without a bootstrap record. `me` is its ID in etcd, and `held` its copy.
pub(super) fn decide(me: u64, held: &EtcdCopy, reports: &Reports) -> Next {
    let newest = newer_copies(held, reports).pop().unwrap_or(held);
    let is_initial = |copy: &EtcdCopy| copy.members.initial.contains_key(&me);
    let others = newest.members.initial.keys().filter(|&&id| id != me);
    let (mut unreachable_ids, mut behind, mut conflict) = (Vec::new(), Vec::new(), None);
    let mut is_peer_bootstrapping = false;
    for &id in others {
        match reports.get(&id) {
            None => unreachable_ids.push(id),
            // Had this member taken part in that cluster, it would have a bootstrap record.
            Some(Report::Initialized) => return Next::TooLate(id),
            Some(Report::Bootstrapping(checksum)) => {
                if *checksum == held.checksum() {
                    is_peer_bootstrapping = true;
                } else {
                    let reason = "that member is already bootstrapping with other data";
                    conflict = Some(Next::Conflict(id, reason));
                }
            }
            Some(Report::Holds(copy)) => {
                if let Some(reason) = copy.conflict_with(newest) {
                    conflict = Some(Next::Conflict(id, reason));
                } else if !copy.is_equivalent(newest) {
                    behind.push(id);
                }
            }
        }
    }
    let own_conflict = held.conflict_with(newest).or_else(|| {
        let reason = "most members lack entries that it has committed, so it may be from before a \
                      restore";
        is_abandoned(newest, (me, held), reports).then_some(reason)
    });
    if is_peer_bootstrapping && is_initial(held) {
        // The peer began to bootstrap only after it saw the same copy on all members, so there is
        // no need to wait for their reports. Bootstrap compares the checksums again.
        Next::Bootstrap
    } else if !is_initial(newest) && (behind.is_empty() || newest.origin != me) {
        // The origin of the newest copy stays until the others have downloaded it.
        Next::LeftOut
    } else if let Some(reason) = own_conflict {
        Next::Conflict(newest.origin, reason)
    } else if let Some(conflict) = conflict {
        conflict
    } else if !unreachable_ids.is_empty() {
        Next::Await(unreachable_ids)
    } else if !held.is_equivalent(newest) {
        Next::Adopt(newest.clone())
    } else if !behind.is_empty() {
        Next::AwaitAdoption(behind)
    } else {
        Next::Bootstrap
    }
}

/// Whether `newest` only looks newest, because it comes from before a restore of etcd. A restore
/// restarts the log and keeps all IDs, so a disk that missed it can have a longer log than the
/// members that hold the current data. The sign is that most members lack entries that `newest` has
/// as committed, which is impossible within one history.
fn is_abandoned(newest: &EtcdCopy, (me, held): (u64, &EtcdCopy), reports: &Reports) -> bool {
    let copy_at = |id| match reports.get(&id) {
        _ if id == me => Some(held),
        Some(Report::Holds(copy)) => Some(copy),
        Some(Report::Bootstrapping(_) | Report::Initialized) | None => None,
    };
    let copies = newest.members.initial.keys().filter_map(|&id| copy_at(id));
    let lacking = copies.filter(|copy| copy.last_entry.1 < newest.committed);
    2 * lacking.count() > newest.members.initial.len()
}

/// `held`, then the newest copy among its members, then the newest among the members of that copy,
/// and so on. A copy that missed a membership change thus leads to the current members.
fn newer_copies<'a>(held: &'a EtcdCopy, reports: &'a Reports) -> Vec<&'a EtcdCopy> {
    let successor = |current: &&'a EtcdCopy| {
        let reported = current
            .members
            .initial
            .keys()
            .filter_map(|id| match reports.get(id)? {
                Report::Holds(copy) => Some(copy),
                Report::Bootstrapping(_) | Report::Initialized => None,
            });
        reported
            .filter(|copy| copy.cluster_id == held.cluster_id && copy.rank() > current.rank())
            .max_by_key(|copy| copy.rank())
    };
    std::iter::successors(Some(held), successor).collect()
}

#[cfg(test)]
mod tests;
