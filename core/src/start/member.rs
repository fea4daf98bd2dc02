//! Decides for a directory that has been part of a cluster.
//!
//! If the last start had `--force-new-cluster` too, either mistake does harm. Forcing again because
//! of a flag that was left in a unit splits the regrown cluster into two that both accept writes.
//! Ignoring the flag on a copy lets a rehearsal write to the real cluster. So each needs evidence,
//! and without it the start is refused.

use super::{Address, Decision, Facts, Files, Force, Need, Peer, PeerState, Stage};

/// Whether this process is the member that the directory describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Provenance {
    Original,
    /// The member has moved, or this is a copy.
    Unclear,
    /// The original is still in its place, and this one has another address.
    Copy,
    /// The original also runs.
    CopyOfRunning,
}

impl Provenance {
    fn of(facts: &Facts) -> Result<Self, Need> {
        let last = &facts.directory.last_start;
        let is_unchanged = last.files == Files::Same && !last.listens_elsewhere;
        if is_unchanged && !last.has_rebooted {
            return Ok(Self::Original);
        }
        if last.files == Files::Duplicate || last.listens_elsewhere {
            // Only the log knows of a `member update`.
            facts.log.ok_or(Need::Log)?;
        }
        Ok(match (facts.address.ok_or(Need::Address)?, last.files) {
            (Address::Original, _) => Self::CopyOfRunning,
            (Address::Other, Files::Duplicate) if last.listens_elsewhere => Self::Copy,
            (Address::Own, Files::Same | Files::Transferred) => Self::Original,
            // Behind NAT, a member never finds its URL among its own addresses.
            _ if is_unchanged => Self::Original,
            _ => Self::Unclear,
        })
    }

    const fn is_copy(self) -> bool {
        matches!(self, Self::Copy | Self::CopyOfRunning)
    }
}

pub(super) fn decide(facts: &Facts) -> Result<Decision, Need> {
    let (flags, directory) = (&facts.flags, &facts.directory);
    let is_interrupted = directory.stage == Stage::Forcing;
    // Also with `--force-new-cluster`, so that a second survivor cannot found a third cluster.
    if directory.replacement.is_some() && !is_interrupted && !is_going_back(facts) {
        return Ok(Decision::Replaced);
    }
    if directory.obstacle.is_some() {
        return Ok(Decision::Unusable);
    }
    if facts.purged_path.is_some() {
        return Ok(Decision::PurgedWithEtcd);
    }
    if flags.force == Force::Here && flags.awaits_pods {
        return Ok(Decision::AwaitPods);
    }
    if is_interrupted {
        // A half-changed directory must not rejoin its old cluster, whatever the flags.
        return Ok(other_survivor(facts)?.unwrap_or(Decision::FinishForce));
    }
    match flags.force {
        Force::Off | Force::Elsewhere => resume(facts),
        Force::Here if is_repeated(facts) && !is_going_back(facts) => repeated_force(facts),
        Force::Here => force(facts),
    }
}

/// Whether a replaced member is to replace its successor. No leftover flag can have that ID.
fn is_going_back(facts: &Facts) -> bool {
    let (flags, replacement) = (&facts.flags, facts.directory.replacement.as_ref());
    let successor = replacement.and_then(|it| it.cluster_id);
    flags.force == Force::Here && successor.is_some() && flags.replaces == successor
}

/// Whether the last start had `--force-new-cluster` too, and no new ID asks for another recovery.
fn is_repeated(facts: &Facts) -> bool {
    facts.directory.last_start.had_force && newly_named_cluster(facts).is_none()
}

/// `--replaces-cluster`, unless it belongs to a finished recovery or may be left in a unit.
fn newly_named_cluster(facts: &Facts) -> Option<u64> {
    let (named, directory) = (facts.flags.replaces, &facts.directory);
    let last = &directory.last_start;
    named.filter(|_| named != directory.origin && named != last.replaces && !last.is_estimated)
}

fn resume(facts: &Facts) -> Result<Decision, Need> {
    let directory = &facts.directory;
    match newly_named_cluster(facts).filter(|_| facts.flags.force == Force::Off) {
        Some(id) if id == directory.cluster_id => return Ok(Decision::MissingForce),
        Some(_) => return Ok(Decision::WrongCluster),
        None => {}
    }
    if Provenance::of(facts)?.is_copy() && !facts.log.ok_or(Need::Log)?.is_only_member {
        return Ok(Decision::CopiedDirectory);
    }
    Ok(Decision::Resume)
}

fn repeated_force(facts: &Facts) -> Result<Decision, Need> {
    let directory = &facts.directory;
    let provenance = Provenance::of(facts)?;
    if provenance == Provenance::Original {
        // Without a record, this ID may be new, or left from forcing a member that kept its IDs.
        let may_be_new =
            directory.last_start.is_estimated && facts.flags.replaces == Some(directory.cluster_id);
        if may_be_new && !reaches_quorum(facts)? {
            return Ok(Decision::AmbiguousForce);
        }
        return Ok(Decision::LeftoverForce);
    }
    // An only member has no cluster to join or to split.
    let is_alone = facts.log.ok_or(Need::Log)?.is_only_member;
    match provenance {
        Provenance::CopyOfRunning => force(facts),
        Provenance::Copy if is_alone => force(facts),
        Provenance::Unclear if is_alone => Ok(Decision::LeftoverForce),
        Provenance::Original | Provenance::Unclear | Provenance::Copy => {
            Ok(Decision::AmbiguousForce)
        }
    }
}

fn reaches_quorum(facts: &Facts) -> Result<bool, Need> {
    let own_vote = usize::from(facts.log.ok_or(Need::Log)?.is_voter);
    let voters = peers(facts)?.iter().filter(|it| it.is_voter);
    let is_up = |it: &&Peer| matches!(it.state, PeerState::SameCluster | PeerState::Starting);
    Ok(2 * (own_vote + voters.clone().filter(is_up).count()) > own_vote + voters.count())
}

fn force(facts: &Facts) -> Result<Decision, Need> {
    let (named, directory) = (facts.flags.replaces, &facts.directory);
    let log = facts.log.ok_or(Need::Log)?;
    // A lone member starts no further cluster, so its earlier notice stays valid.
    let keeps_ids = log.is_only_member && !is_going_back(facts);
    let is_matching = named.is_none_or(|id| id == directory.cluster_id)
        || keeps_ids && named == directory.origin
        || is_going_back(facts);
    Ok(if !is_matching {
        // With a wrong ID, the operator would rely on a notice that stops no member.
        Decision::WrongCluster
    } else if keeps_ids {
        Decision::ForceAlone
    } else if log.is_empty {
        Decision::EmptyLog
    } else if log.is_corrupt {
        Decision::CorruptLog
    } else if named.is_none() && Provenance::of(facts)?.is_copy() {
        Decision::ForceCopy
    } else if named.is_none() && !is_transferred_elsewhere(facts) && majority_runs(facts)? {
        Decision::MajorityRuns
    } else if named.is_none() && !is_transferred_elsewhere(facts) && peer_ahead(facts)?.is_some() {
        // A supervisor repeats a refused start, and the restart of one member ends the majority.
        Decision::PeerIsAhead
    } else {
        other_survivor(facts)?.unwrap_or(Decision::Force)
    })
}

/// Whether this may be a copy on another machine. The old members do not dial it, so it stops none.
fn is_transferred_elsewhere(facts: &Facts) -> bool {
    facts.directory.last_start.files == Files::Transferred && facts.address == Some(Address::Other)
}

/// Whether the other voters that respond are a majority. They then have a leader or are about to
/// elect one, so asking for the leader would only make the result depend on timing.
fn majority_runs(facts: &Facts) -> Result<bool, Need> {
    let own_vote = usize::from(facts.log.ok_or(Need::Log)?.is_voter);
    let voters = peers(facts)?.iter().filter(|it| it.is_voter);
    let running = voters.clone().filter(|it| runs_old_cluster(facts, it));
    Ok(2 * running.count() > own_vote + voters.count())
}

/// A running member that has, or may have, committed entries beyond the end of this member's log.
pub(super) fn peer_ahead(facts: &Facts) -> Result<Option<&Peer>, Need> {
    let last = facts.log.ok_or(Need::Log)?.last;
    let is_ahead =
        |it: &&Peer| runs_old_cluster(facts, it) && (it.is_position_unknown || it.committed > last);
    Ok(peers(facts)?.iter().find(is_ahead))
}

fn runs_old_cluster(facts: &Facts, peer: &Peer) -> bool {
    // Unrelated clusters can share a token. A peer of an incompatible version sends no ID.
    peer.state == PeerState::SameCluster
        && (peer.cluster_id).is_none_or(|id| id == facts.directory.cluster_id)
}

/// Keeps two survivors from both being forced, even at the same moment.
///
/// Each opens its peer port before it queries the others, and is seen as starting from then until
/// it serves. So of any two, at least one sees the other. If both do, the one with the higher ID
/// closes its port while it waits. This is Burns's mutual exclusion, with the port as the flag.
fn other_survivor(facts: &Facts) -> Result<Option<Decision>, Need> {
    let peers = peers(facts)?;
    let mut starting = peers.iter().filter(|it| it.state == PeerState::Starting);
    let directory = &facts.directory;
    let is_old_member = directory.stage == Stage::Initialized && directory.replacement.is_none();
    if is_old_member && peers.iter().any(|it| it.sends_notice) {
        return Ok(Some(Decision::NoticeReceived));
    }
    if peers.iter().any(|it| it.state == PeerState::ForcedCluster) {
        return Ok(Some(Decision::AlreadyForced));
    }
    if starting.clone().any(|it| it.has_lower_id) {
        return Ok(Some(Decision::YieldToPeer));
    }
    Ok(starting.next().map(|_| Decision::AwaitPeer))
}

/// The log lists them.
fn peers(facts: &Facts) -> Result<&[Peer], Need> {
    facts.log.ok_or(Need::Log)?;
    facts.peers.as_deref().ok_or(Need::Peers)
}
