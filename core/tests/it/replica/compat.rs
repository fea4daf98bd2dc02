//! Tests the older interface of `Replica` (`step`, `poll` and others), which programs written for
//! earlier releases use. It is an adapter over `handle_input` and `poll_output`. No other test may
//! use it.

use std::num::NonZeroUsize;

use quorate_core::membership::{ClusterFormat, MembershipChange, MembershipError};
use quorate_core::store::v3::{self, WatchUpdate};
use quorate_core::store::{Body, Command, Consistency, Filter, HistoryLost, Query, Response};
use quorate_core::{
    Config, DiskId, Input, Instant, NodeId, Output, Policy, Replica, RequestError, RequestId,
    V2Index, WatchId,
};

use crate::fixtures::{delete_tree, membership_error, path, set, set_sized, set_slice_bytes};
use crate::harness::{Member, Setup};

const REQUEST: RequestId = RequestId(1);

struct ReleasedDriver {
    replica: Replica,
    now: Instant,
    v2_events: Vec<V2Index>,
    ended_watches: Vec<WatchId>,
    checkpoints: usize,
}

impl ReleasedDriver {
    fn new(replica: Replica, now: Instant) -> Self {
        Self {
            replica,
            now,
            v2_events: Vec::new(),
            ended_watches: Vec::new(),
            checkpoints: 0,
        }
    }

    /// Polls until the replica is idle. Returns the last reply, if there was one.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other outputs need no action"
    )]
    fn poll(&mut self) -> Option<Result<Response, RequestError>> {
        let mut reply = None;
        while let Some(output) = self.replica.poll(self.now) {
            match output {
                Output::Persist(write) => self.step(Input::Persisted { through: write.seq }),
                Output::Checkpoint(changes) => {
                    self.checkpoints += 1;
                    self.step(Input::Checkpointed {
                        applied: changes.applied,
                    });
                }
                Output::Notify { event, .. } => self.v2_events.push(event.id.index()),
                Output::WatchEnd { watch, .. } => self.ended_watches.push(watch),
                Output::Reply { result, .. } => reply = Some(result),
                _ => {}
            }
        }
        reply
    }

    fn step(&mut self, input: Input) {
        self.replica.step(self.now, input);
    }

    fn reply(&mut self) -> Result<Response, RequestError> {
        self.poll().expect("the request has completed")
    }

    fn write(&mut self, command: Command) -> Body {
        self.step(Input::Propose {
            request: REQUEST,
            command,
        });
        self.reply().unwrap().body
    }

    fn watch(&mut self, key: &str, since: Option<V2Index>) {
        let filter = Filter {
            path: path(key),
            recursive: true,
        };
        self.step(Input::Watch {
            watch: WatchId(1),
            filter,
            since,
            credit: 1,
        });
    }

    fn count_children(&mut self) -> usize {
        let query = Query {
            path: path("/dir"),
            recursive: false,
            consistency: Consistency::Linearizable,
        };
        self.step(Input::Read {
            request: REQUEST,
            query,
        });
        let body = self.reply().unwrap().body;
        let Body::Found(directory) = body else {
            panic!("expected a directory: {body:?}");
        };
        directory.children.len()
    }
}

#[test]
fn the_released_interface_drives_a_replica() {
    let member = Member::single_with(Setup::with_format(ClusterFormat::LATEST));
    let mut driver = ReleasedDriver::new(member.replica.clone(), member.now);
    check_v2(&mut driver);
    check_v3(&mut driver);
    check_removal_in_steps(&mut driver);
    check_membership(&mut driver);
    check_disk_space();
}

fn check_v2(driver: &mut ReleasedDriver) {
    driver.watch("/dir", None);
    let body = driver.write(set("/dir/a"));
    assert!(matches!(body, Body::Changed(_)));
    assert_eq!(driver.v2_events, [V2Index(1)]);
    assert_eq!(driver.count_children(), 1);
    assert!(driver.replica.take_listing(REQUEST).is_none());

    // With lazy listings the reply has no children, and the driver fetches them separately.
    let mut policy = Policy::default();
    policy.lazy_listings = true;
    driver.replica.set_policy(policy);
    assert_eq!(driver.count_children(), 0);
    assert_eq!(driver.replica.take_listing(REQUEST).unwrap().count(), 1);
}

/// The driver fetches v3 results and watch updates with separate methods, not as outputs.
fn check_v3(driver: &mut ReleasedDriver) {
    let stream = 0;
    let filter = v3::Watch {
        keys: v3::KeyRange::all(),
        ..v3::Watch::default()
    };
    driver
        .replica
        .watch_v3(stream, WatchId(2), filter, u32::MAX);
    let put = v3::Op::Put(v3::Put {
        key: "key".into(),
        ..v3::Put::default()
    });
    driver
        .replica
        .submit_v3(driver.now, REQUEST, v3::Request::Kv(put).into(), None);
    assert_eq!(driver.reply().unwrap().body, Body::Done);
    assert_eq!(driver.replica.take_v3(REQUEST).unwrap().revision(), 3);
    assert!(
        driver.replica.take_v3(REQUEST).is_none(),
        "an outcome is taken only once"
    );

    let mut next_update = || driver.replica.poll_v3().unwrap().update;
    assert!(matches!(next_update(), WatchUpdate::Created { .. }));
    assert!(matches!(next_update(), WatchUpdate::Events(_)));
    driver.replica.request_progress_v3(stream);
    driver.poll();
    let update = driver.replica.poll_v3().unwrap().update;
    assert!(matches!(update, WatchUpdate::Progress { revision: 3 }));

    // A cached view makes the next read of an old revision cheap.
    let read_old_revision = |driver: &mut ReleasedDriver| {
        let range = v3::Op::Range(v3::Range {
            revision: 2,
            ..v3::KeyRange::all().into()
        });
        driver
            .replica
            .submit_v3(driver.now, REQUEST, v3::Request::Kv(range).into(), None);
        driver.reply().unwrap();
        driver.replica.take_v3(REQUEST).unwrap()
    };
    let (_, view) = read_old_revision(driver).evaluate(|_| Err(HistoryLost));
    driver.replica.cache_v3(driver.now, view.unwrap());
    assert!(read_old_revision(driver).is_cheap());
}

fn check_removal_in_steps(driver: &mut ReleasedDriver) {
    let mut policy = Policy::default();
    policy.removal_step = NonZeroUsize::new(10);
    driver.replica.set_policy(policy);
    for number in 0..1000 {
        driver.write(set(&format!("/dir/{number}")));
        driver.step(Input::Deadline);
    }
    driver.write(delete_tree("/dir"));
    assert!(driver.replica.store().has_backlog());
    for _ in 0..1000 {
        driver.replica.work_off_backlog();
    }
    assert!(!driver.replica.store().has_backlog());
}

fn check_membership(driver: &mut ReleasedDriver) {
    let (own, unknown) = (driver.replica.raft().id(), NodeId(9));
    driver
        .replica
        .change_membership(driver.now, REQUEST, MembershipChange::Remove { id: own });
    assert_eq!(
        membership_error(driver.reply().unwrap_err()),
        MembershipError::LastVoter
    );

    assert!(
        driver
            .replica
            .transfer_leadership(driver.now, unknown)
            .is_err()
    );
    driver.step(Input::Transfer { to: unknown });
    assert!(driver.replica.raft().is_leader());

    driver
        .replica
        .peer_connected(unknown, DiskId(9), ClusterFormat::V2);
    assert_eq!(driver.replica.peer_format(unknown), Some(ClusterFormat::V2));
    driver.replica.notify_removed(driver.now);
    assert!(driver.replica.is_removed());
}

fn check_disk_space() {
    let config = Config {
        checkpoint_bytes: 10_000,
        history_hot_bytes: 0,
        ..Config::default()
    };
    let member = Member::single(config.clone());
    let (node, now) = (member.replica.raft().id(), member.now);
    let durable = member.disk.recover(&member.bootstrap, node, 1);
    let mut driver = ReleasedDriver::new(Replica::new(config, durable, now), now);
    driver.write(set_slice_bytes(1));
    driver.write(set_sized("/a", 10_000));
    driver.write(delete_tree("/a"));
    assert_eq!(driver.replica.store().cluster_format(), ClusterFormat::V1);
    assert_eq!(driver.checkpoints, 1);

    driver.replica.set_disk_pressure(true);
    driver.poll();
    assert_eq!(
        driver.checkpoints, 2,
        "disk pressure checkpoints the delete"
    );

    driver.replica.history_evicted(V2Index(1));
    driver.watch("/", Some(V2Index(1)));
    driver.poll();
    assert_eq!(driver.ended_watches, [WatchId(1)]);
}
