//! The name, frequency, presentation and description of every fault kind.
//!
//! Reports, plans and the manual use a fault's ID, such as `N2`. Code uses its named constant, such
//! as `Fault::MESSAGE_LOSS`. [`Kind`] explains the other columns.
//!
//! To add a fault, append it to [`Fault`] and to [`INDEPENDENT`], and inject it where the
//! `FaultSchedule` allows. A fault with a nonzero `gap` is
//! injected at scheduled times, and needs an arm in `Simulation::inject_independent`. Seeds, plans,
//! sweeps and the shrinker need no change.
//!
//! # Expected behavior
//!
//! The guarantees must hold under each fault for clients that reach a working majority. These
//! faults have further requirements or exceptions:
//!
//! * **N6, N7, N8** (partitions). An isolated leader steps down within two election timeouts.
//! * **N15** (bandwidth of 20 kB/s to 8 MB/s). Congestion control is not modelled.
//! * **D1, D2, D15** (slow or stalled fsync). A stalled leader transfers leadership. Writes through
//!   it wait.
//! * **D6, D7, D8, D9** (bit rot; zeroed sectors; misdirected write; lost write). The member does
//!   not vote or count until repaired. Without an intact majority the cluster may stop. An idle WAL
//!   must be sealed (D9).
//! * **D10** (read error). A member that cannot read its WAL tail must be replaced. Snapshots are
//!   retried. Watches end with a resume index.
//! * **D11** (an fsync of the WAL returns an error, also during recovery). The member stops without
//!   another disk operation.
//! * **D12** (full disk). Leadership moves to a member with space, or writes are refused.
//! * **D14** (corrupt snapshot). It is requested again.
//! * **C4** (clock rate error beyond 0.1%). TTL bounds do not hold.
//! * **P7** (wiped disk). It is refused under its old name.
//! * **P8** (old disk image). The member must notice (R10) and be repaired. Its peers stay up,
//!   because otherwise Raft's guarantees do not hold.
//! * **P9** (upgrade and rollback). On a stopped cluster in an old format, a leader must activate
//!   format 5 before any write. Any other format must wait until all members support it.
//! * **P12** (lower thresholds). Limits that delay or refuse requests return to production's when
//!   the faults end.
//! * **M4** (a member is lost for good). Just after another change, this can cost the quorum. Only
//!   safety is checked then.
//! * **M7** (a removed member keeps campaigning). It must have no effect.
//! * **M8** (leadership transfer). A healthy target must become leader, though it may lose an
//!   election first.
//! * **K10** (a request is cancelled at once). Other requests of its batch must not fail.

use super::kind::{Fault, Kind, Shown};

macro_rules! family {
    (@runs) => { None };
    (@runs $runs:literal) => { Some($runs) };
    ($(#[$doc:meta])+ $table:ident: $(
        $id:ident $name:ident gap: $gap:literal disturbs: $disturbs:literal shown: $shown:ident
        $(runs: $runs:literal)? $what:literal,
    )*) => {
        impl Fault {
            $(#[doc = $what] pub(crate) const $name: Self = Self::$id;)*
        }

        $(#[$doc])+
        pub const $table: &[Kind] = &[$(Kind {
            fault: Fault::$name,
            what: $what,
            gap: $gap,
            disturbs: $disturbs,
            shown: Shown::$shown,
            runs: family!(@runs $($runs)?),
        },)*];
    };
}

family! {
    /// Network faults.
    NETWORK:
    N1 MESSAGE_DELAY gap: 0 disturbs: true shown: ByItsEffects
        "delay with a long tail",
    N2 MESSAGE_LOSS gap: 0 disturbs: true shown: ByItsEffects
        "a message is lost",
    N3 MESSAGE_DUPLICATION gap: 0 disturbs: false shown: ByItsEffects
        "a message is duplicated",
    N4 MESSAGE_REPLAY gap: 0 disturbs: true shown: ByItsEffects
        "an old message is replayed much later, across terms and restarts",
    N5 MESSAGE_REORDERING gap: 0 disturbs: true shown: ByItsEffects
        "a message is overtaken by later ones",
    N6 PARTITION gap: 12 disturbs: true shown: ByItsEffects
        "a symmetric partition",
    N7 ONE_WAY_PARTITION gap: 12 disturbs: true shown: ByItsEffects
        "a one-way partition: a node can only send or only receive",
    N8 BRIDGED_PARTITION gap: 16 disturbs: true shown: ByItsEffects
        "two halves both reach one node, but not each other",
    N9 LINK_STALL gap: 8 disturbs: true shown: ByItsEffects
        "a node's links stall, then deliver in bursts",
    N10 QUEUE_OVERFLOW gap: 0 disturbs: true shown: ByItsEffects
        "a link's queue overflows",
    N11 CONNECTION_RESET gap: 8 disturbs: true shown: AtOnce
        "a connection reset loses messages in flight; both ends notice later",
    N12 MESSAGE_KIND_LOSS gap: 10 disturbs: true shown: ByItsEffects
        "one kind of message from one node is dropped for a while",
    N13 CORRUPT_FRAME gap: 0 disturbs: true shown: ByItsEffects
        "a bit flips in a message, which must then be rejected",
    N14 FLAPPING_LINK gap: 10 disturbs: true shown: ByItsEffects
        "a link goes up and down faster than the election timeout",
    N15 LIMITED_BANDWIDTH gap: 0 disturbs: true shown: ByItsEffects
        "a link has little bandwidth; control messages overtake queued appends",
}

family! {
    /// Disk faults.
    DISK:
    D1 SLOW_SYNC gap: 0 disturbs: true shown: ByItsEffects
        "a sync takes up to a second",
    D2 STALLED_SYNC gap: 0 disturbs: false shown: ByItsEffects
        "a sync or a history read stalls for up to 30 s",
    D3 UNSYNCED_LOSS gap: 0 disturbs: true shown: WithCrashes
        "a crash loses unsynced writes",
    D4 TORN_WRITE gap: 0 disturbs: true shown: WithCrashes
        "a sector is torn by a crash",
    D5 REORDERED_WRITES gap: 0 disturbs: true shown: WithCrashes
        "unsynced sectors survive a crash out of order",
    D6 BIT_ROT gap: 0 disturbs: true shown: WithCrashes
        "a bit flips in a synced WAL record while the node is down",
    D7 ZEROED_RECORDS gap: 0 disturbs: true shown: WithCrashes
        "consecutive synced WAL records are zeroed",
    D8 MISDIRECTED_WRITE gap: 0 disturbs: true shown: WithCrashes
        "a misdirected write overwrites a synced WAL record",
    D9 LOST_WRITE gap: 0 disturbs: true shown: WithCrashes
        "a synced WAL write is lost and the old content remains",
    D10 READ_ERROR gap: 0 disturbs: true shown: WithCrashes
        "reading the WAL, the tables or history fails",
    D11 SYNC_ERROR gap: 0 disturbs: true shown: WithCrashes
        "a sync fails and its data is dropped for good",
    D12 FULL_DISK gap: 20 disturbs: false shown: ByItsEffects
        "a disk is temporarily full",
    D13 LOST_RENAME gap: 0 disturbs: true shown: WithCrashes
        "a crash loses unsynced directory entries",
    D14 CORRUPT_SNAPSHOT gap: 0 disturbs: true shown: ByItsEffects
        "a received snapshot is truncated or corrupt",
    D15 SLOW_DISK gap: 0 disturbs: true shown: ByItsEffects
        "one node's disk is slow for the whole run",
}

family! {
    /// Clock faults.
    CLOCK:
    C1 CLOCK_JUMP_FORWARD gap: 10 disturbs: false shown: AtOnce
        "the wall clock jumps forward; members never read it",
    C2 CLOCK_JUMP_BACK gap: 10 disturbs: false shown: AtOnce
        "the wall clock jumps back; members never read it",
    C3 CLOCK_DRIFT gap: 10 disturbs: false shown: AtOnce
        "the monotonic clock drifts at a varying rate within 0.1%",
    C4 EXCESSIVE_DRIFT gap: 0 disturbs: true shown: ByItsEffects
        "a monotonic clock drifts by more than 0.1%, which voids TTL guarantees",
    C5 SUSPEND gap: 8 disturbs: true shown: ByItsEffects
        "a machine is suspended, including its monotonic clock",
    C6 COARSE_CLOCK gap: 0 disturbs: true shown: ByItsEffects
        "the monotonic clock has steps of 1, 10 or 16 ms, so that deadlines tie",
    C7 LATE_TIMER gap: 0 disturbs: true shown: ByItsEffects
        "a timer fires late, by up to two election timeouts",
}

family! {
    /// Process faults.
    PROCESS:
    P1 CRASH gap: 8 disturbs: true shown: WithCrashes
        "a node loses power or its process is killed",
    P2 CRASH_MID_STEP gap: 8 disturbs: true shown: WithCrashes
        "a node crashes between two effects of one step",
    P3 CRASH_IN_RECOVERY gap: 0 disturbs: true shown: WithCrashes
        "a node crashes repeatedly during recovery",
    P4 POWER_LOSS gap: 25 disturbs: true shown: WithCrashes
        "all nodes lose power at one instant",
    P5 PAUSE gap: 8 disturbs: true shown: ByItsEffects
        "a process is paused while its clock runs",
    P6 SLOW_CPU gap: 0 disturbs: true shown: ByItsEffects
        "one node has a slow processor",
    P7 UNKNOWN_PEER gap: 4 disturbs: false shown: AtOnce
        "a message arrives from a replaced disk or another cluster",
    P8 DISK_ROLLBACK gap: 0 disturbs: true shown: ByItsEffects
        "an older copy of a disk is restored",
    P9 UPGRADE gap: 2 disturbs: true shown: AtOnce
        "a node restarts with another old version, or all nodes with the current one",
    P10 SHUTDOWN gap: 12 disturbs: true shown: ByItsEffects
        "a node shuts down gracefully and restarts",
    M8 TRANSFER_LEADERSHIP gap: 6 disturbs: true shown: AtOnce
        "leadership is transferred to a random member",
}

family! {
    /// Membership changes. They need the spare machines of the `churn` profile.
    MEMBERSHIP:
    M1 ADD_MEMBER gap: 3 disturbs: true shown: AtOnce
        "a member is added, promoted or given new URLs, or its ID is claimed again",
    M2 REMOVE_FOLLOWER gap: 10 disturbs: true shown: AtOnce
        "a follower, a learner or a member that never started is removed or demoted",
    M3 REMOVE_LEADER gap: 10 disturbs: true shown: AtOnce
        "the leader is removed or demoted",
    M4 REPLACE_MEMBER gap: 20 disturbs: true shown: AtOnce
        "a member is lost for good, removed and replaced",
    M5 CONCURRENT_CHANGES gap: 12 disturbs: true shown: AtOnce
        "two nodes receive different changes at once, and the leader may be isolated",
    M6 INTERRUPTED_CHANGE gap: 4 disturbs: true shown: AtOnce
        "a partition, crash or leadership transfer interrupts a change",
    M7 IGNORED_REMOVAL gap: 16 disturbs: true shown: AtOnce
        "a removed member keeps running and campaigning",
}

family! {
    /// Client faults.
    CLIENT:
    K1 EARLY_TIMEOUT gap: 0 disturbs: false shown: ByItsEffects
        "a client times out early, with an unknown outcome",
    K2 RETRY_ELSEWHERE gap: 0 disturbs: false shown: ByItsEffects
        "a client retries a request with the same ID at another node",
    K3 DUPLICATE_REQUEST gap: 0 disturbs: false shown: ByItsEffects
        "a request reaches its node twice",
    K4 CLIENT_DEATH gap: 10 disturbs: false shown: ByItsEffects
        "a client dies: its request, its session and its watches are left behind",
    K5 SLOW_WATCHER gap: 0 disturbs: false shown: ByItsEffects
        "a slow watcher pauses for a second between reads",
    K6 WATCH_RESUME gap: 4 disturbs: false shown: ByItsEffects
        "a watch disconnects and resumes at any node",
    K7 MASS_RECONNECT gap: 15 disturbs: false shown: ByItsEffects
        "all watches disconnect and resume at once",
    K8 LARGE_REQUEST gap: 0 disturbs: false shown: ByItsEffects
        "a value is a hundred times as large as others",
    K9 ANY_NODE gap: 0 disturbs: false shown: ByItsEffects
        "a client sends a request to any node instead of the last known leader",
}

family! {
    /// Faults that do not depend on the profile. Each has a random stream of its own, so a new
    /// one leaves the other faults of a seed as they are.
    INDEPENDENT:
    P11 SLOW_STEPS gap: 0 disturbs: true shown: ByItsEffects runs: 50
        "each step of a large operation takes milliseconds, so requests arrive in between",
    P12 LOW_THRESHOLDS gap: 0 disturbs: false shown: ByItsEffects runs: 75
        "members run with lower thresholds and write throttling than in production",
    K10 QUICK_CANCEL gap: 0 disturbs: false shown: ByItsEffects runs: 40
        "a client or an operator cancels a request, mostly just after it has arrived",
    O1 BACKUP gap: 10 disturbs: false shown: ByItsEffects runs: 60
        "an operator takes a backup of a member, and later restores it",
    D16 SMALL_VOLUME gap: 0 disturbs: false shown: ByItsEffects runs: 42
        "some members' volumes are so small that the run may fill them",
    D17 FAILING_FILES gap: 4 disturbs: true shown: ByItsEffects runs: 60
        "with D16, operations on one kind of file fail or hang for a while",
    D18 CORRUPT_FILE gap: 6 disturbs: false shown: ByItsEffects runs: 50
        "with D16, a value file or a history slice gets a flipped bit, or is deleted",
    K11 TENANTS gap: 0 disturbs: false shown: ByItsEffects runs: 45
        "with v3 clients, tenants meet quotas and rates, and crowds strain the client budget",
    P13 PRIORITIES gap: 0 disturbs: false shown: ByItsEffects runs: 60
        "members have leader priorities",
    P14 HINTS gap: 0 disturbs: false shown: ByItsEffects runs: 70
        "followers get a hint that their leader's process has ended: soon, late or never",
    P15 FALSE_HINTS gap: 3 disturbs: true shown: ByItsEffects runs: 40
        "one follower, or every one, gets that hint although it may be false",
    D19 SLOW_CHECKPOINT gap: 0 disturbs: true shown: ByItsEffects runs: 0
        "in `calm`, a checkpoint takes seconds, but reports its progress",
}
