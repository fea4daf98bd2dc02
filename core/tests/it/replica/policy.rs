//! Member-local policies: deferred removals, lazy listings, the quota, eviction, the first index.

use std::num::NonZeroUsize;

use quorate_core::Policy;
use quorate_core::store::{ClientRequest, Delete, Publish, Scope, slices_to_evict};

use super::*;

fn path(text: &str) -> Path {
    Path::new(text.as_bytes()).expect("a clean path")
}

fn set(key: &str, bytes: usize) -> Operation {
    Operation::Put(Put {
        path: path(key),
        content: Content::Value(vec![b'x'; bytes].into()),
        when: When::Always,
        ttl: None,
    })
}

fn mkdir(key: &str, ttl: Option<Duration>) -> Operation {
    Operation::Put(Put {
        path: path(key),
        content: Content::Directory,
        when: When::Missing,
        ttl,
    })
}

fn delete(key: &str) -> Operation {
    Operation::Delete(Delete {
        path: path(key),
        scope: Scope::Tree,
    })
}

fn propose(request: u64, client: Option<ClientRequest>, operation: Operation) -> Input {
    let command = Command {
        client,
        admitted: None,
        operation,
    };
    Input::Propose {
        request: RequestId(request),
        command,
    }
}

fn watch(id: u64, key: &str, since: Option<u64>, credit: u32) -> Input {
    let filter = Filter {
        path: path(key),
        recursive: true,
    };
    Input::Watch {
        watch: WatchId(id),
        filter,
        since: since.map(V2Index),
        credit,
    }
}

impl Solo {
    fn enable(&mut self, change: impl FnOnce(&mut Policy)) {
        let mut policy = Policy::default();
        change(&mut policy);
        self.replica.set_policy(policy);
    }

    fn write(&mut self, operation: Operation) -> Result<Body, RequestError> {
        self.step(propose(u64::MAX, None, operation));
        self.answers.remove(&RequestId(u64::MAX)).expect("a reply")
    }

    /// Handles one input and its outputs, but no deferred work.
    fn one_round(&mut self, input: Input) {
        self.replica.step(self.now, input);
        while let Some(output) = self.replica.poll(self.now) {
            self.handle(output);
        }
    }
}

fn is_over_quota(result: &Result<Body, RequestError>) -> bool {
    let Err(RequestError::Store { error, .. }) = result else {
        return false;
    };
    matches!(error.reason, Refusal::QuotaExceeded { .. })
}

#[test]
fn writes_are_answered_while_a_large_removal_is_being_recorded() {
    for expires in [false, true] {
        let mut solo = Solo::new(Config::default());
        solo.enable(|policy| policy.removal_step = NonZeroUsize::new(10));
        solo.write(mkdir("/big", Some(SECOND))).unwrap();
        for n in 0..1000 {
            solo.write(set(&format!("/big/{n}"), 1)).unwrap();
        }
        solo.step(watch(1, "/big/999", None, 9));
        if expires {
            solo.now = solo.now + SECOND + SECOND / 20;
            solo.one_round(Input::Deadline);
        } else {
            solo.one_round(propose(1, None, delete("/big")));
        }
        assert_eq!(solo.replica.store().key_count(), 0);
        solo.one_round(watch(2, "/big", None, 9));
        solo.one_round(propose(2, None, set("/big/999", 1)));
        assert_eq!(solo.changed_at(2), V2Index(1003));
        assert!(solo.replica.store().has_backlog());

        solo.turns = 0;
        solo.run();
        assert!(solo.turns >= 90, "recorded in {} steps", solo.turns);
        let events: Vec<_> = solo.events.iter().map(|(id, at)| (id.0, at.0)).collect();
        assert_eq!(events, [(1, 1002), (1, 1003), (2, 1003)]);
        let store = solo.replica.store();
        assert_eq!(store.hash(), store.recompute_hash());
    }
}

#[test]
fn expiry_skips_orphaned_leases_in_steps_with_the_same_result() {
    for expires in [false, true] {
        let [stepped, at_once] = [NonZeroUsize::new(10), None].map(|step| {
            let mut solo = Solo::new(Config::default());
            solo.enable(|policy| policy.removal_step = step);
            let children = (0..2500).map(|n| format!("/big/{n}"));
            let first = ["/big".to_owned()].into_iter();
            for key in first.chain(children).chain(["/big0".to_owned()]) {
                solo.write(mkdir(&key, Some(SECOND))).unwrap();
            }
            if !expires {
                solo.one_round(propose(1, None, delete("/big")));
            }
            solo.now = solo.now + SECOND + SECOND / 20;
            let queued = |solo: &Solo| {
                solo.replica
                    .store()
                    .due_from(quorate_core::ClusterTime::ZERO)
                    .count()
            };
            for _ in 0..2 {
                let before = queued(&solo);
                solo.one_round(Input::Deadline);
                let skipped = before - queued(&solo);
                assert!(
                    step.is_none() || (1000..1100).contains(&skipped),
                    "{skipped} in one step"
                );
            }
            // Succeeds only if it is applied after the expiry.
            solo.write(mkdir("/big0", None)).unwrap();
            assert_eq!(queued(&solo), 0);
            let store = solo.replica.store();
            (store.applied(), store.revision(), store.hash())
        });
        assert_eq!(stepped, at_once);
    }
}

#[test]
fn a_listing_is_unaffected_by_later_writes() {
    let mut solo = Solo::new(Config::default());
    solo.enable(|policy| policy.lazy_listings = true);
    for key in ["/d/a/x", "/d/a!", "/d/_hidden/x", "/d/`", "/d0"] {
        solo.write(set(key, 1)).unwrap();
    }
    solo.get(1, "/d", Consistency::Linearizable);
    let listing = solo.replica.take_listing(RequestId(1)).expect("a listing");
    solo.write(delete("/d")).unwrap();
    let paths: Vec<_> = listing.map(|node| node.path.to_string()).collect();
    assert_eq!(paths, ["/d/`", "/d/a", "/d/a!"]);
}

#[test]
fn above_the_quota_only_growth_is_refused() {
    let mut solo = Solo::new(Config::default());
    let id = || Some(ClientRequest::Opaque("id".into()));
    solo.step(propose(1, id(), set("/a", 9000)));
    solo.enable(|policy| policy.quota_bytes = Some(2000));
    for growth in [set("/b", 0), set("/a", 9001), mkdir("/d", None)] {
        assert!(is_over_quota(&solo.write(growth)));
    }
    solo.write(set("/a", 9000)).expect("the same size");
    solo.write(set("/a", 5000)).expect("smaller");
    solo.step(propose(2, id(), set("/a", 9000)));
    assert_eq!(solo.changed_at(2), V2Index(1), "a retry gets its response");
    solo.write(delete("/a")).unwrap();

    // The root, the implied parent and the key fill the quota to the byte.
    let fits = 2000 - 3 * 128 - "/".len() - "/d".len() - "/d/k".len();
    assert!(is_over_quota(&solo.write(set("/d/k", fits + 1))));
    solo.write(set("/d/k", fits)).unwrap();
    assert_eq!(solo.replica.store().live_bytes(), 2000);
}

#[test]
fn writes_in_flight_count_against_the_quota() {
    let mut solo = Solo::new(Config::default());
    solo.enable(|policy| policy.quota_bytes = Some(2000));
    solo.replica
        .step(solo.now, propose(1, None, set("/a", 1000)));
    assert!(is_over_quota(&solo.write(set("/b", 1000))));
    solo.write(set("/b", 500)).expect("the reservation ended");
}

#[test]
fn large_events_use_more_watch_credit() {
    let mut solo = Solo::new(Config::default());
    solo.enable(|policy| policy.watch_credit_bytes = NonZeroUsize::new(100));
    solo.step(watch(1, "/", None, 8));
    for key in ["/a", "/b", "/c", "/d"] {
        solo.write(set(key, 500)).unwrap();
    }
    assert_eq!(solo.events.len(), 2);
    solo.step(Input::Credit {
        watch: WatchId(1),
        events: 6,
    });
    assert_eq!(solo.events.len(), 3);
}

#[test]
fn evicted_history_is_reported_as_cleared() {
    let mut solo = Solo::new(Config {
        history_hot_bytes: 0,
        ..Config::default()
    });
    let settings = Settings {
        slice_bytes: 1,
        ..Settings::default()
    };
    solo.write(Operation::Configure(settings)).unwrap();
    for _ in 0..5 {
        solo.write(set("/a", 1)).unwrap();
    }
    solo.pass(Config::default().checkpoint_interval);
    assert_eq!(solo.checkpoints.len(), 1);
    let hash = solo.replica.store().hash();
    solo.replica.history_evicted(V2Index(3));
    solo.step(watch(1, "/", Some(3), 9));
    let oldest = V2Index(4);
    assert_eq!(solo.ended, [(WatchId(1), EndReason::Cleared { oldest })]);
    assert_eq!(solo.replica.store().hash(), hash);
}

#[test]
fn under_disk_pressure_a_large_delete_is_checkpointed_at_once() {
    let mut solo = Solo::new(Config {
        checkpoint_bytes: 10_000,
        ..Config::default()
    });
    solo.write(set("/a", 10_000)).unwrap();
    solo.write(delete("/a")).unwrap();
    assert_eq!(solo.checkpoints.len(), 1);
    solo.replica.set_disk_pressure(true);
    solo.run();
    assert_eq!(solo.checkpoints.len(), 2);
    solo.write(set("/a", 1)).unwrap();
    assert_eq!(solo.checkpoints.len(), 2, "small changes still wait");
}

#[test]
fn no_more_history_is_evicted_than_needed() {
    for (free, expected) in [(100, 0), (99, 1), (90, 1), (89, 2), (0, 3)] {
        assert_eq!(slices_to_evict([10, 20, 30], free, 100), expected, "{free}");
    }
}

#[test]
fn only_a_new_cluster_reserves_the_first_indexes() {
    let publish = Operation::Publish(Publish {
        member: quorate_core::NodeId(1),
        name: "solo".into(),
        client_urls: vec![],
    });
    let interrupted = mkdir("/_quorate_bootstrap", None);
    for (earlier, first) in [
        (None, 3),
        (Some(interrupted), 3),
        (Some(publish), 1),
        (Some(set("/a", 1)), 2),
    ] {
        let mut solo = Solo::new(Config::default());
        if let Some(operation) = earlier {
            solo.write(operation).unwrap();
        }
        solo.enable(|policy| policy.reserve_first_indexes = true);
        solo.put(1, "/a", None);
        assert_eq!(solo.changed_at(1), V2Index(first));
        assert_eq!(solo.replica.store().snapshot().nodes().count(), 2);
    }
}
