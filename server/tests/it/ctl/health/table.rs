//! The states of a cluster: what works in each, and what the reports must say.

use quorate_health::findings::Advice::{self, *};
use quorate_health::findings::Severity::{self, Failure, Unknown, Warning};

/// What clients experience.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// Every member takes writes, and has the data. Only then may `status` pass.
    Full,
    /// The same, but a member that was added has not started.
    Unjoined,
    /// Some members take writes.
    Partial,
    None,
    /// The members return different data.
    Split,
    /// The members take writes, but have lost the data.
    Reverted,
}

/// Which kind of backup restores the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backup {
    Continuous,
    Snapshot,
    Useless,
}

pub(super) struct State {
    pub(super) name: &'static str,
    pub(super) service: Service,
    /// `None` if the state is not about the backup.
    pub(super) backup: Option<Backup>,
    /// Every finding of `doctor` other than `ok`: the name of its check, its severity and its
    /// advice.
    problems: &'static [(&'static str, Severity, Advice)],
    /// The checks that fail in the running members' own `/admin/health` and metrics, sorted. `None`
    /// if the members do not serve those routes in this state.
    pub(super) seen_by_members: Option<&'static [&'static str]>,
}

const fn state(
    name: &'static str,
    service: Service,
    problems: &'static [(&'static str, Severity, Advice)],
) -> State {
    State {
        name,
        service,
        backup: None,
        problems,
        seen_by_members: Some(&[]),
    }
}

impl State {
    pub(super) fn expected(&self) -> impl Iterator<Item = (&'static str, Severity, Advice)> {
        self.problems.iter().copied()
    }

    const fn backup(mut self, backup: Backup) -> Self {
        self.backup = Some(backup);
        self
    }

    /// Sets the checks that the members themselves report as failed.
    const fn seen(mut self, checks: &'static [&'static str]) -> Self {
        self.seen_by_members = Some(checks);
        self
    }

    const fn not_serving(mut self) -> Self {
        self.seen_by_members = None;
        self
    }
}

const NO_LEADER: (&str, Severity, Advice) = ("leader", Failure, RegainMajority);
const NO_ENDPOINT: (&str, Severity, Advice) = ("endpoint", Failure, CorrectEndpoints);
const MEMBER_DOWN: (&str, Severity, Advice) = ("member", Failure, RestartOrReplace);
const MAJORITY_DOWN: (&str, Severity, Advice) = ("member", Failure, RestartMajority);
const NO_BACKUP: (&str, Severity, Advice) = ("backup", Warning, StartBackup);
const LOST_DATA: (&str, Severity, Advice) = ("data", Failure, RestoreBackup);
const NO_RESTORE: (&str, Severity, Advice) = ("restore", Failure, RepairBackup);
const QUOTA: (&str, Severity, Advice) = ("quota", Failure, FreeQuota);

#[rustfmt::skip]
pub(super) const STATES: &[State] = &[
    state("healthy", Service::Full, &[]),

    state("a follower is down", Service::Partial, &[MEMBER_DOWN]).seen(&["peers"]),
    state("the leader is down", Service::Partial, &[MEMBER_DOWN]).seen(&["peers"]),
    state("a member is frozen", Service::Partial, &[MEMBER_DOWN]).seen(&["peers"]),
    state("a member has lost its disk", Service::Partial, &[MEMBER_DOWN]).seen(&["peers"]),
    state("a member has not joined", Service::Unjoined, &[("member", Warning, StartOrRemove)]),
    state("all members are down", Service::None, &[NO_ENDPOINT]),
    state("an endpoint is silent", Service::Full, &[("cluster", Unknown, CorrectEndpoints)]),

    state("the majority is down", Service::None,
        &[NO_LEADER, MAJORITY_DOWN, ("recovery", Warning, ForceSurvivor)])
        .seen(&["leader", "peers"]),
    state("the survivor lists only itself", Service::None,
        &[NO_LEADER, ("recovery", Warning, ForceSurvivor)]).seen(&["leader"]),
    state("a forced member has lost its majority", Service::None,
        &[NO_LEADER, ("recovery", Warning, ForceSurvivor)]).seen(&["leader"]),
    state("the forced member was behind the backup", Service::Full,
        &[("data", Warning, RestoreBackup)]).backup(Backup::Continuous),
    state("the survivor is behind the backup", Service::None,
        &[NO_LEADER, MAJORITY_DOWN, ("recovery", Warning, RestoreBackup)])
        .seen(&["leader", "peers"]).backup(Backup::Continuous),
    state("a survivor is starting", Service::None,
        &[NO_ENDPOINT, ("endpoint", Failure, Wait), ("recovery", Unknown, Wait)]).not_serving(),
    state("only the backup is left", Service::None,
        &[NO_ENDPOINT, ("recovery", Warning, RestoreBackup)]),
    state("the newer backup is corrupt", Service::None,
        &[NO_LEADER, MAJORITY_DOWN, ("recovery", Warning, ForceSurvivor), NO_RESTORE])
        .seen(&["leader", "peers"]).backup(Backup::Useless),
    state("a replaced member is back", Service::None,
        &[NO_LEADER, MAJORITY_DOWN, ("recovery", Unknown, RestoreBackup)])
        .seen(&["leader", "peers"]),
    state("the old majority is back", Service::Split, &[("cluster", Failure, StopOneCluster)])
        .seen(&["peers"]),
    state("a member has diverged", Service::Partial,
        &[("member", Failure, Wait), ("state", Failure, ReplaceDiverged)])
        .seen(&["member", "state"]),

    state("an initial member is missing", Service::None,
        &[("peers", Failure, StartInitialMembers), NO_ENDPOINT]).not_serving(),
    state("a member was not restored", Service::None,
        &[("peers", Failure, StartInitialMembers)]).not_serving(),
    state("UDP is blocked", Service::None, &[NO_LEADER, ("peers", Failure, AllowUdp)])
        .seen(&["leader", "peers"]),
    state("a member refuses its peers", Service::Partial,
        &[("member", Failure, Wait), ("peers", Failure, RepairPeerLink),
            ("trust", Warning, CorrectSettings)])
        .seen(&["leader", "peers"]),

    state("the disk is full", Service::None, &[("disk", Failure, FreeDisk)]),
    state("the disk of the log is full", Service::None, &[("disk", Failure, FreeDisk)]),
    state("the log is misplaced", Service::Full, &[("log", Warning, ChangeDisk)]),
    state("the disk is slow", Service::Full, &[("fsync", Warning, ChangeDisk)]),
    state("the audit log is full", Service::None, &[("audit", Failure, RepairAuditLog)])
        .seen(&["audit"]),
    state("the quota is nearly used", Service::Full, &[QUOTA]).seen(&["quota"]),
    state("the quota is exceeded", Service::None, &[QUOTA]).seen(&["quota"]),

    state("a disk hangs", Service::Partial,
        &[("disk", Failure, ChangeDisk), ("member", Failure, ChangeDisk)]).seen(&["member"]),
    state("checkpoints fail", Service::Full, &[("errors", Warning, ReadLog)]),
    state("leaders come and go", Service::Full, &[("elections", Warning, SteadyLeadership)]),
    state("a limit has refused clients", Service::Full, &[("refusals", Warning, RelieveLimit)]),
    state("the JWT keys differ", Service::Full, &[("settings", Warning, CorrectSettings)]),
    state("an endpoint of the backup serves another cluster", Service::Full,
        &[("errors", Warning, CorrectEndpoints)]),

    state("there is no backup", Service::Full, &[NO_BACKUP]).backup(Backup::Useless),
    state("a snapshot has failed", Service::Full, &[NO_BACKUP]).backup(Backup::Useless),
    state("a snapshot exists", Service::Full, &[]).backup(Backup::Snapshot),
    state("restarted after a snapshot", Service::Full, &[]).backup(Backup::Snapshot),
    state("the backup runs", Service::Full, &[]).backup(Backup::Continuous),
    state("the backup is broken beside a snapshot", Service::Full,
        &[("backup", Unknown, RepairBackup)]).backup(Backup::Snapshot),
    state("the stopped backup is behind", Service::Full, &[("restore", Warning, RepairBackup)])
        .backup(Backup::Useless),
    state("the newest objects are gone", Service::Full, &[NO_RESTORE]).backup(Backup::Useless),
    state("the destination is empty", Service::Full, &[NO_RESTORE]).backup(Backup::Useless),
    state("the full backups are corrupt", Service::Full, &[NO_RESTORE]).backup(Backup::Useless),
    state("the destination is misspelled", Service::Full, &[("restore", Unknown, RepairBackup)]),
    state("forced alone with a small bump", Service::Full, &[]).backup(Backup::Continuous),

    state("restarted empty", Service::Reverted, &[LOST_DATA])
        .seen(&["data"]).backup(Backup::Useless),
    state("restarted from an older disk", Service::Reverted, &[LOST_DATA])
        .seen(&["data"]).backup(Backup::Useless),
    state("restarted empty, with the clock behind", Service::Reverted, &[LOST_DATA])
        .seen(&["data"]),
    state("restored", Service::Full, &[]).backup(Backup::Continuous),

    state("open to all", Service::Full, &[("access", Warning, RestrictClients)]),
    state("guests have access", Service::Full, &[("access", Warning, RevokeGuests)]),
    state("clients need a password", Service::Full, &[]),
    state("clients need a certificate", Service::Full, &[]),
    state("a certificate expires soon", Service::Full,
        &[("certificate", Warning, ReplaceCertificate)]),
    state("a certificate has expired", Service::None,
        &[("endpoint", Failure, CorrectTls), ("recovery", Unknown, Wait)]),
];

#[test]
fn every_state_is_reached_and_every_advice_is_followed() {
    let scenarios = concat!(include_str!("scenarios.rs"), include_str!("recent.rs"));
    for state in STATES {
        let step = format!("expect({:?})", state.name);
        assert!(scenarios.contains(&step), "no scenario has {step}");
    }
    let problems = || STATES.iter().flat_map(|state| state.problems);
    let is_missing = |advice: &&Advice| problems().all(|&(_, _, given)| given != **advice);
    let missing: Vec<_> = Advice::ALL.iter().filter(is_missing).collect();
    // `signals.rs` and `incidents.rs` cover these.
    assert_eq!(missing, [&Upgrade, &RelieveBottleneck]);
}
