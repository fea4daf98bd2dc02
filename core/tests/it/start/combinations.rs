//! Checks the promises for every combination of facts. A slow fact takes all its values wherever
//! the decision asks for it.

use quorate_core::start::{
    Action, Address, Conversion, Decision, EtcdData, EtcdDirectory, Facts, Files, Force, Log, Need,
    OtherData, OtherKind, Peer, PeerState, Permit, Replacement, Stage, Standing, decide,
};

/// Cluster IDs.
const OWN: u64 = 1;
const ORIGIN: u64 = 2;
const SUCCESSOR: u64 = 3;
const UNRELATED: u64 = 4;

const BOTH: [bool; 2] = [false, true];
const STATES: [PeerState; 5] = [
    PeerState::Absent,
    PeerState::Starting,
    PeerState::SameCluster,
    PeerState::ForcedCluster,
    PeerState::OtherCluster,
];

/// One fact, as an edit for each of its values.
type Axis = Vec<Box<dyn Fn(&mut Facts)>>;

fn axis<T: Clone + 'static>(values: impl IntoIterator<Item = T>, set: fn(&mut Facts, T)) -> Axis {
    let edit = |value: T| Box::new(move |facts: &mut Facts| set(facts, value.clone())) as _;
    values.into_iter().map(edit).collect()
}

fn for_each(axes: &[Axis], facts: &mut Facts, visit: &mut dyn FnMut(&Facts)) {
    let Some((first, rest)) = axes.split_first() else {
        return visit(facts);
    };
    for edit in first {
        edit(facts);
        for_each(rest, facts, visit);
    }
}

fn recovery_flags() -> Vec<Axis> {
    let ids = [
        None,
        Some(OWN),
        Some(ORIGIN),
        Some(SUCCESSOR),
        Some(UNRELATED),
    ];
    vec![
        axis([Force::Off, Force::Here, Force::Elsewhere], |it, to| {
            it.flags.force = to
        }),
        axis(ids, |it, to| it.flags.replaces = to),
        axis(BOTH, |it, to| it.flags.awaits_pods = to),
    ]
}

/// The facts that must not matter once a directory is initialized.
fn first_start() -> Vec<Axis> {
    use OtherKind::{Etcd, Forbidden, Quorate, Replaced, Unreadable};

    let kinds: [&[OtherKind]; 7] = [
        &[],
        &[Quorate],
        &[Replaced],
        &[Etcd],
        &[Forbidden],
        &[Unreadable],
        &[Replaced, Quorate],
    ];
    vec![
        axis(kinds, |it, kinds| {
            let found = |&kind| OtherData::new(String::new(), kind, String::new());
            it.other_data = kinds.iter().map(found).collect();
        }),
        axis(BOTH, |it, to| it.flags.is_existing = to),
        axis(
            [Permit::Unneeded, Permit::Missing, Permit::Granted],
            |it, to| it.flags.permit = to,
        ),
        axis(BOTH, |it, to| it.flags.lists_others = to),
        axis(BOTH, |it, to| it.flags.bumps_revision = to),
        axis(BOTH, |it, to| it.flags.may_become_proxy = to),
        axis(BOTH, |it, to| it.directory.has_proxy_state = to),
    ]
}

fn directory(stages: &[Stage]) -> Vec<Axis> {
    vec![
        axis(stages.to_vec(), |it, to| it.directory.stage = to),
        axis([None, Some("obstacle".to_owned())], |it, to| {
            it.directory.obstacle = to
        }),
        axis([None, Some(String::new())], |it, to| it.purged_path = to),
    ]
}

fn past() -> Vec<Axis> {
    let readable = Replacement {
        cluster_id: Some(SUCCESSOR),
        ..Replacement::default()
    };
    let replacements = [None, Some(Replacement::default()), Some(readable)];
    let files = [Files::Same, Files::Transferred, Files::Duplicate];
    vec![
        axis([OWN], |it, to| it.directory.cluster_id = to),
        axis([None, Some(ORIGIN)], |it, to| it.directory.origin = to),
        axis(replacements, |it, to| it.directory.replacement = to),
        axis(files, |it, to| it.directory.last_start.files = to),
        axis(BOTH, |it, to| it.directory.last_start.had_force = to),
        axis(BOTH, |it, to| it.directory.last_start.is_estimated = to),
        axis(BOTH, |it, to| {
            it.directory.last_start.listens_elsewhere = to
        }),
        axis(BOTH, |it, to| it.directory.last_start.has_rebooted = to),
        axis(BOTH, |it, is_same| {
            it.directory.last_start.replaces = it.flags.replaces.filter(|_| is_same);
        }),
    ]
}

/// The values of the slow facts. There is a peer with a lower ID, and one with a higher.
struct SlowFacts {
    log: Vec<Axis>,
    address: Vec<Axis>,
    peers: Vec<Axis>,
}

impl SlowFacts {
    fn new() -> Self {
        fn log(facts: &mut Facts) -> &mut Log {
            facts.log.get_or_insert_default()
        }
        fn set_peer(facts: &mut Facts, position: usize, state: PeerState) {
            let peer = &mut facts.peers.get_or_insert_with(|| vec![Peer::default(); 2])[position];
            (peer.state, peer.is_voter, peer.has_lower_id) = (state, true, position == 0);
            let ids = [
                (PeerState::SameCluster, OWN),
                (PeerState::ForcedCluster, SUCCESSOR),
            ];
            peer.cluster_id = ids.iter().find(|it| it.0 == state).map(|&(_, id)| id);
        }
        let addresses = [Address::Own, Address::Original, Address::Other];
        Self {
            log: vec![
                axis(BOTH, |it, to| log(it).is_only_member = to),
                axis(BOTH, |it, to| log(it).is_voter = to),
                axis(BOTH, |it, to| log(it).is_empty = to),
                axis(BOTH, |it, to| log(it).is_corrupt = to),
            ],
            address: vec![axis(addresses, |it, to| it.address = Some(to))],
            peers: vec![
                axis(STATES, |it, to| set_peer(it, 0, to)),
                axis(STATES, |it, to| set_peer(it, 1, to)),
            ],
        }
    }

    fn complete(&self, facts: &Facts, check: Check, seen: &mut Vec<Decision>) {
        let axes = match decide(facts) {
            Ok(decision) => {
                if !seen.contains(&decision) {
                    assert_eq!(decision.explain(facts).lines().count(), 1, "{decision:?}");
                    seen.push(decision);
                }
                let broken = check(facts, decision);
                return assert!(broken.is_none(), "{broken:?}: {decision:?} for {facts:#?}");
            }
            Err(Need::Log) => &self.log,
            Err(Need::Address) => &self.address,
            Err(_) => &self.peers,
        };
        for_each(axes, &mut facts.clone(), &mut |it| {
            self.complete(it, check, seen)
        });
    }
}

/// Returns the promise that a decision breaks.
type Check = fn(&Facts, Decision) -> Option<&'static str>;

/// Returns how many different decisions there were.
fn check_all(axes: [Vec<Axis>; 3], check: Check) -> usize {
    let (axes, slow, mut seen) = (
        Vec::from_iter(axes.into_iter().flatten()),
        SlowFacts::new(),
        Vec::new(),
    );
    for_each(&axes, &mut Facts::default(), &mut |it| {
        slow.complete(it, check, &mut seen)
    });
    seen.len()
}

fn check_new_member(facts: &Facts, decision: Decision) -> Option<&'static str> {
    let (flags, directory, action) = (&facts.flags, &facts.directory, decision.action());
    let is_restored = directory.stage == Stage::Restored;
    let is_formed = |it: &Peer| !matches!(it.state, PeerState::Absent | PeerState::Starting);
    let is_first_start = flags.permit == Permit::Granted
        && (facts.peers.as_ref()).is_some_and(|it| !it.iter().any(is_formed));
    let needs_data = flags.replaces.is_some()
        || flags.bumps_revision
        || flags.is_existing && directory.stage == Stage::Empty && !is_first_start;
    let has_evidence = !facts.other_data.is_empty() || is_restored;
    let has_current_data = facts
        .other_data
        .iter()
        .any(|it| it.kind != OtherKind::Replaced);
    let is_innocent = is_restored && flags.replaces.is_none() || !needs_data && !has_evidence;
    let is_usable = directory.obstacle.is_none() && facts.purged_path.is_none();
    let starts_member = !matches!(action, Action::Proxy | Action::Wait | Action::Refuse);
    if action == Action::Bootstrap && (needs_data || has_evidence) {
        Some("an empty store")
    } else if action == Action::Join && (has_current_data || directory.stage != Stage::Empty) {
        Some("a join despite data")
    } else if action == Action::Join && is_first_start && !has_evidence {
        Some("a first start that waits forever")
    } else if action == Action::Restore && flags.force == Force::Here {
        Some("an ignored flag")
    } else if action == Action::Force && !(is_restored && flags.force == Force::Here) {
        Some("an unrequested recovery")
    } else if starts_member && is_restored && flags.replaces.is_some() {
        Some("an ignored ID")
    } else if starts_member && facts.purged_path.is_some() {
        Some("data that a purge deletes")
    } else if action == Action::Refuse && is_innocent && is_usable {
        Some("a needless refusal")
    } else {
        None
    }
}

fn check_member(facts: &Facts, decision: Decision) -> Option<&'static str> {
    let (flags, directory, action) = (&facts.flags, &facts.directory, decision.action());
    let (last, is_forced) = (&directory.last_start, flags.force == Force::Here);
    let is_in_place = last.files == Files::Same && !last.listens_elsewhere;
    let is_copy = facts.address == Some(Address::Original)
        || last.files == Files::Duplicate
            && last.listens_elsewhere
            && facts.address != Some(Address::Own);
    let is_original = !is_copy
        && (is_in_place || last.files != Files::Duplicate && facts.address == Some(Address::Own));
    let is_alone = facts.log.is_some_and(|it| it.is_only_member);
    let is_sound = directory.stage == Stage::Initialized
        && directory.replacement.is_none()
        && directory.obstacle.is_none()
        && facts.purged_path.is_none();
    let has_same_flags = flags.replaces == last.replaces && is_forced == last.had_force;
    let is_new_emergency = flags.replaces == Some(OWN)
        && last.replaces.is_none()
        && !last.is_estimated
        && flags.force != Force::Elsewhere;
    let is_rival = |it: &Peer| matches!(it.state, PeerState::Starting | PeerState::ForcedCluster);
    let may_have_rival = facts
        .peers
        .as_ref()
        .is_none_or(|it| it.iter().any(is_rival));
    let is_rehearsal = is_copy && flags.replaces.is_none();
    let replaceable = directory.replacement.as_ref().map_or(OWN, |_| SUCCESSOR);
    let is_fresh_force = action == Action::Force && directory.stage != Stage::Forcing;
    let leaves_cluster = matches!(decision, Decision::Force | Decision::ForceCopy);

    if !matches!(
        action,
        Action::Resume | Action::Force | Action::Wait | Action::Refuse
    ) {
        Some("ignored data")
    } else if action == Action::Resume && !is_sound {
        Some("a return to an obsolete cluster")
    } else if action == Action::Resume && is_copy && !is_alone {
        Some("a copy that joins")
    } else if action == Action::Resume
        && is_forced
        && !(last.had_force && (is_original || is_alone))
    {
        Some("an ignored flag")
    } else if action == Action::Resume && is_new_emergency {
        Some("an ignored emergency")
    } else if is_fresh_force && (!is_forced || is_sound && has_same_flags && !is_copy) {
        Some("an unrequested recovery")
    } else if leaves_cluster && flags.replaces.unwrap_or(OWN) != replaceable {
        Some("a recovery of the wrong cluster")
    } else if leaves_cluster && facts.log.is_none_or(|it| it.is_empty || it.is_corrupt) {
        Some("a recovery without data")
    } else if action == Action::Force && may_have_rival && !is_alone && !is_rehearsal {
        Some("a second forced survivor")
    } else if action == Action::Refuse
        && is_sound
        && is_original
        && has_same_flags
        && !last.is_estimated
    {
        Some("a needless refusal")
    } else {
        None
    }
}

/// The promises about the cluster that a start leaves or names.
fn check_old_cluster(facts: &Facts, decision: Decision) -> Option<&'static str> {
    let (flags, directory) = (&facts.flags, &facts.directory);
    let last = &directory.last_start;
    // The two other voters are a majority, whether or not this member votes.
    let may_have_majority =
        (facts.peers.iter().flatten()).all(|it| it.state == PeerState::SameCluster);
    let may_be_copy = facts.address == Some(Address::Original)
        || facts.address == Some(Address::Other) && last.files != Files::Same;
    let is_new_id = flags.replaces.is_some()
        && ![last.replaces, directory.origin].contains(&flags.replaces)
        && !last.is_estimated
        && flags.force != Force::Elsewhere;
    let is_unnamed = flags.replaces.is_none();
    if decision == Decision::Force && is_unnamed && may_have_majority && !may_be_copy {
        Some("a recovery beside a running majority")
    } else if decision == Decision::ForceCopy && !may_be_copy {
        Some("a survivor that ignores other survivors")
    } else if decision == Decision::MajorityRuns && !(is_unnamed && may_have_majority) {
        Some("a refused recovery")
    } else if decision.action() == Action::Resume && is_new_id {
        Some("an ignored ID")
    } else {
        None
    }
}

const NEW: [Stage; 3] = [Stage::Empty, Stage::Bootstrapping, Stage::Restored];
const INITIALIZED: [Stage; 2] = [Stage::Initialized, Stage::Forcing];

#[test]
fn every_start_of_a_new_member_keeps_the_promises() {
    let axes = [recovery_flags(), directory(&NEW), first_start()];
    assert_eq!(check_all(axes, check_new_member), 13);
}

#[test]
fn every_start_of_an_initialized_member_keeps_the_promises() {
    let axes = [recovery_flags(), directory(&INITIALIZED), past()];
    let check: Check = |facts, decision| {
        check_member(facts, decision).or_else(|| check_old_cluster(facts, decision))
    };
    assert_eq!(check_all(axes, check), 20);
}

#[test]
fn only_an_initialized_member_is_refused_for_lack_of_client_urls() {
    let axes = [
        recovery_flags(),
        directory(&[&NEW[..], &INITIALIZED].concat()),
        vec![axis(BOTH, |it, to| it.lacks_listen_urls = to)],
    ];
    check_all(axes, |facts, decision| {
        let is_due = facts.lacks_listen_urls && INITIALIZED.contains(&facts.directory.stage);
        (is_due != (decision == Decision::MissingListenUrls)).then_some("another decision")
    });
}

#[test]
fn an_initialized_member_ignores_what_concerns_a_first_start() {
    let axes = [
        recovery_flags(),
        directory(&[Stage::Initialized]),
        first_start(),
    ];
    check_all(axes, |facts, decision| {
        let mut plain = facts.clone();
        first_start()
            .iter()
            .for_each(|values| values[0](&mut plain));
        (decide(&plain) != Ok(decision)).then_some("another decision")
    });
}

#[test]
fn changed_data_of_etcd_is_never_ignored_and_a_used_conversion_never_replaced() {
    use Conversion::{Absent, Bootstrapping, Converted, Initialized, Joining, Unused};

    fn etcd(facts: &mut Facts) -> &mut EtcdDirectory {
        facts.etcd.get_or_insert_default()
    }
    let mut axes = recovery_flags();
    axes.extend(directory(&[&NEW[..], &INITIALIZED].concat()));
    axes.extend([
        axis(
            [
                Absent,
                Bootstrapping,
                Converted,
                Initialized,
                Joining,
                Unused,
            ],
            |it, to| etcd(it).conversion = to,
        ),
        axis(
            [EtcdData::Absent, EtcdData::Same, EtcdData::Changed],
            |it, to| etcd(it).data = to,
        ),
        axis(BOTH, |it, to| etcd(it).may_convert = to),
        axis(BOTH, |it, to| etcd(it).has_undecided_v2_keys = to),
        axis(BOTH, |it, to| it.flags.is_existing = to),
        axis(BOTH, |it, to| it.flags.is_proxy = to),
        axis([None, Some(String::new())], |it, to| {
            it.directory.backup_file = to
        }),
    ]);
    for_each(&axes, &mut Facts::default(), &mut |facts| {
        let (decision, mut without) = (decide(facts), facts.clone());
        let etcd = without.etcd.take().unwrap();
        let is_used = matches!(etcd.conversion, Initialized | Unused);
        let is_convertible = etcd.may_convert && !is_used && etcd.data != EtcdData::Same;
        let is_right = match decision {
            _ if facts.directory.backup_file.is_some() => {
                decision == Ok(Decision::UnrestoredBackup)
            }
            _ if facts.flags.is_proxy => decision == Ok(Decision::Proxy),
            Ok(Decision::Convert) => {
                let is_clear = !etcd.has_undecided_v2_keys
                    && facts.purged_path.is_none()
                    && facts.flags.replaces.is_none();
                is_clear && is_convertible
            }
            Ok(Decision::UndecidedV2Keys) => is_convertible && etcd.has_undecided_v2_keys,
            Ok(Decision::PurgedWithEtcd) if is_convertible => facts.purged_path.is_some(),
            Ok(Decision::NothingToReplace) if is_convertible => facts.flags.replaces.is_some(),
            Ok(Decision::FinishConversion) => etcd.conversion == Converted,
            Ok(Decision::EtcdIsNewer | Decision::EtcdDiverged) => etcd.data == EtcdData::Changed,
            Ok(Decision::AlreadyConverted) => !facts.flags.is_existing && !is_used,
            // Files of etcd that host no member count as an obstacle, or as other data.
            _ => {
                let is_bypassed = is_used || etcd.hosts_member(facts.flags.is_existing);
                decision == decide(&without) && !(is_bypassed && etcd.data == EtcdData::Changed)
            }
        };
        assert!(is_right, "{decision:?} for {facts:#?}");
    });
}

#[test]
fn of_two_survivors_exactly_one_stops_unless_both_have_regrown() {
    let standings = (0..8).map(|bits| {
        let mut standing = Standing::default();
        (standing.has_regrown, standing.has_moved) = (bits & 1 != 0, bits & 2 != 0);
        (standing.index, standing.replaced) = (bits >> 2, vec![ORIGIN]);
        standing
    });
    for own in standings.clone() {
        assert!(!own.yields_to(OWN, ORIGIN, None), "to its predecessor");
        assert_eq!(own.yields_to(OWN, UNRELATED, None), !own.has_regrown);
        for mut other in standings.clone() {
            let stops = |other: &Standing| {
                let is_own = own.yields_to(OWN, UNRELATED, Some(other));
                (is_own, other.yields_to(UNRELATED, OWN, Some(&own)))
            };
            let expected = match (own.has_regrown, other.has_regrown) {
                (true, true) => (false, false),
                (true, false) => (false, true),
                (false, true) => (true, false),
                _ if own.has_moved != other.has_moved => (own.has_moved, other.has_moved),
                _ => (own.index <= other.index, own.index > other.index),
            };
            assert_eq!(stops(&other), expected, "{own:?} and {other:?}");
            // The operator has gone back to the other's data.
            other.replaced.push(OWN);
            assert_eq!(stops(&other), (!own.has_regrown, false));
        }
    }
}
