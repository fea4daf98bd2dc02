//! Decides for a directory that has not been part of a cluster.

use super::{Decision, Facts, Force, Need, OtherData, OtherKind, PeerState, Permit, Stage};

pub(super) fn decide(facts: &Facts) -> Result<Decision, Need> {
    let (flags, directory) = (&facts.flags, &facts.directory);
    let is_restored = directory.stage == Stage::Restored;
    if !is_restored && ignored_data(facts).is_some() {
        return Ok(Decision::DataElsewhere);
    }
    // A forced restore needs no other member, so it skips discovery too.
    let is_forced_restore = is_restored && flags.force == Force::Here;
    let may_become_proxy = flags.may_become_proxy && !is_forced_restore;
    if may_become_proxy && directory.has_proxy_state {
        return Ok(Decision::StillProxy);
    }
    // A proxy needs no usable directory. If discovery makes this a member, it decides again.
    if directory.obstacle.is_some() && !may_become_proxy {
        return Ok(Decision::Unusable);
    }
    if facts.purged_path.is_some() {
        return Ok(Decision::PurgedWithEtcd);
    }
    if is_restored && flags.replaces.is_some() {
        return Ok(Decision::NothingToReplace);
    }
    Ok(if flags.awaits_pods {
        Decision::AwaitPods
    } else if is_forced_restore {
        Decision::ForceRestored
    } else if is_restored {
        Decision::Restore
    } else if is_joining(facts) && !is_first_start(facts)? {
        join(facts)?
    } else {
        bootstrap(facts)
    })
}

/// The data that an empty member would ignore. Joining is how replaced data is meant to be left.
pub(super) fn ignored_data(facts: &Facts) -> Option<&OtherData> {
    let may_join = is_joining(facts) || facts.flags.awaits_pods;
    let mut found = facts.other_data.iter();
    found.find(|it| it.kind != OtherKind::Replaced || !may_join)
}

/// Other members may rely on a stored bootstrap record, so a member that has one continues its
/// bootstrap instead of joining.
fn is_joining(facts: &Facts) -> bool {
    facts.flags.is_existing && facts.directory.stage == Stage::Empty
}

/// A copy of a member's original folder has an unused permit, also if the member is a replacement.
/// So any evidence of an earlier cluster voids it. If that cluster is only down, the bootstrap
/// waits for its members, which then refuse it.
fn is_first_start(facts: &Facts) -> Result<bool, Need> {
    if facts.flags.permit != Permit::Granted || !facts.other_data.is_empty() {
        return Ok(false);
    }
    let mut peers = facts.peers.as_ref().ok_or(Need::Peers)?.iter();
    Ok(peers.all(|it| matches!(it.state, PeerState::Absent | PeerState::Starting)))
}

fn join(facts: &Facts) -> Result<Decision, Need> {
    let flags = &facts.flags;
    // A survivor that once joined still says `existing`, and may have the wrong directory. But if
    // a later cluster runs, the flags are only left in the unit of a member that was erased.
    if flags.force == Force::Here && flags.replaces.is_some() {
        let mut peers = facts.peers.as_ref().ok_or(Need::Peers)?.iter();
        if !peers.any(|it| it.cluster_id.is_some() && it.cluster_id != flags.replaces) {
            return Ok(Decision::NothingToRecover);
        }
    }
    Ok(if flags.lists_others {
        Decision::Join
    } else if flags.permit == Permit::Missing {
        Decision::MissingPermit
    } else {
        Decision::NothingToJoin
    })
}

fn bootstrap(facts: &Facts) -> Decision {
    if facts.flags.replaces.is_some() || facts.flags.bumps_revision {
        return Decision::NothingToRecover;
    }
    // The peers are not needed, because a bootstrap asks all of them anyway, and comes to the same
    // result. A dry run has to ask them beforehand.
    let mut peers = facts.peers.iter().flatten();
    if facts.directory.stage == Stage::Empty && peers.any(|it| it.state == PeerState::SameCluster) {
        return Decision::AlreadyBootstrapped;
    }
    Decision::Bootstrap
}
