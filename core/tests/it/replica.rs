//! What the replica adds to Raft and the store: replies, expiry, checkpoints and shutdown.

mod policy;

use std::collections::BTreeMap;

use quorate_core::store::{
    Body, Changes, Command, Consistency, Content, Filter, Operation, Path, Put, Query, Refusal,
    Settings, Store, When,
};
use quorate_core::{
    BootstrapRecord, Config, DiskId, Duration, EndReason, HardState, Index, Input, Instant,
    MemberIdentity, Output, RecoveredState, Replica, RequestError, RequestId, V2Index, WatchId,
    WriteSeq,
};

/// A single member whose writes and checkpoints complete immediately.
struct Solo {
    replica: Replica,
    now: Instant,
    /// If set, the test must complete writes and checkpoints itself.
    manual: bool,
    answers: BTreeMap<RequestId, Result<Body, RequestError>>,
    events: Vec<(WatchId, V2Index)>,
    ended: Vec<(WatchId, EndReason)>,
    writes: Vec<WriteSeq>,
    checkpoints: Vec<Changes>,
    trimmed: Option<Index>,
    /// How often the replica deferred work to another step.
    turns: u64,
}

impl Solo {
    fn new(config: Config) -> Self {
        Self::opened(config, Store::new())
    }

    /// Starts with `store` and an empty log after it.
    fn opened(config: Config, store: Store) -> Self {
        let initial_member = MemberIdentity {
            name: "solo".into(),
            peer_urls: vec![],
            disk: DiskId(1),
            key: [0; 32],
        };
        let bootstrap = BootstrapRecord::new("t".into(), vec![initial_member]);
        let applied = store.applied();
        let opening = RecoveredState {
            node: bootstrap.node_of(DiskId(1)).expect("the initial member"),
            birth: bootstrap,
            hard_state: HardState {
                term: applied.term,
                vote: None,
            },
            store,
            log_start: applied,
            entries: vec![],
            persisted: WriteSeq::ZERO,
            held: None,
            seed: 7,
        };
        let now = Instant(1_000_000);
        let mut solo = Self {
            replica: Replica::new(config, opening, now),
            now,
            manual: false,
            answers: BTreeMap::new(),
            events: vec![],
            ended: vec![],
            writes: vec![],
            checkpoints: vec![],
            trimmed: None,
            turns: 0,
        };
        solo.run();
        assert!(
            solo.replica.raft().is_leader(),
            "the only voter leads at once"
        );
        solo
    }

    fn step(&mut self, input: Input) {
        self.replica.step(self.now, input);
        self.run();
    }

    /// Polls until there is nothing left to do now.
    fn run(&mut self) {
        loop {
            while let Some(output) = self.replica.poll(self.now) {
                self.handle(output);
            }
            if self.replica.deadline().is_none_or(|at| at > self.now) {
                return;
            }
            self.turns += 1;
            self.replica.step(self.now, Input::Deadline);
        }
    }

    fn handle(&mut self, output: Output) {
        match output {
            Output::Persist(write) if self.manual => self.writes.push(write.seq),
            Output::Persist(write) => {
                self.replica
                    .step(self.now, Input::Persisted { through: write.seq });
            }
            Output::Checkpoint(changes) if self.manual => self.checkpoints.push(changes),
            Output::Checkpoint(changes) => {
                let applied = changes.applied;
                self.checkpoints.push(changes);
                self.replica.step(self.now, Input::Checkpointed { applied });
            }
            Output::Reply { request, result } => {
                let before = self
                    .answers
                    .insert(request, result.map(|answer| answer.body));
                assert!(before.is_none(), "{request} was answered twice");
            }
            Output::Notify { watches, event } => {
                self.events
                    .extend(watches.into_iter().map(|watch| (watch, event.id.index())));
            }
            Output::WatchEnd { watch, reason, .. } => self.ended.push((watch, reason)),
            Output::TrimLog { below } => self.trimmed = Some(below),
            Output::Watching { .. } | Output::Progress { .. } => {}
            Output::Send { .. }
            | Output::SendSnapshot { .. }
            | Output::DropSnapshot { .. }
            | Output::ReadHistory { .. }
            | Output::Fault { .. } => {
                panic!("a member on its own does not: {output:?}")
            }
        }
    }

    /// Lets time pass, stopping at every deadline on the way.
    fn pass(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(at) = self.replica.deadline().filter(|&at| at <= end) {
            self.now = self.now.max(at);
            self.replica.step(self.now, Input::Deadline);
            self.run();
        }
        self.now = end;
    }

    fn put(&mut self, request: u64, path: &str, ttl: Option<Duration>) {
        self.step(Self::change(request, path, ttl));
    }

    fn change(request: u64, path: &str, ttl: Option<Duration>) -> Input {
        let put = Put {
            path: Path::new(path.as_bytes()).expect("a clean path"),
            content: Content::Value("v".into()),
            when: When::Always,
            ttl,
        };
        let command = Command {
            client: None,
            admitted: None,
            operation: Operation::Put(put),
        };
        Input::Propose {
            request: RequestId(request),
            command,
        }
    }

    fn get(&mut self, request: u64, path: &str, consistency: Consistency) {
        let path = Path::new(path.as_bytes()).expect("a clean path");
        let query = Query {
            path,
            recursive: false,
            consistency,
        };
        self.step(Input::Read {
            request: RequestId(request),
            query,
        });
    }

    fn changed_at(&self, request: u64) -> V2Index {
        match self.answers.get(&RequestId(request)) {
            Some(Ok(Body::Changed(event))) => event.id.index(),
            other => panic!("r{request} was not a change: {other:?}"),
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_write_is_answered_only_when_it_is_on_disk() {
    let mut solo = Solo::new(Config::default());
    solo.pass(SECOND);
    solo.manual = true;
    solo.put(1, "/a", None);
    solo.put(2, "/b", None);
    assert_eq!(solo.writes.len(), 1, "one batch in flight");
    assert!(solo.answers.is_empty());
    solo.step(Input::Persisted {
        through: solo.writes[0],
    });
    assert_eq!(solo.changed_at(1), V2Index(1));
    assert_eq!(solo.answers.len(), 1, "the second is in the next batch");
    solo.step(Input::Persisted {
        through: solo.writes[1],
    });
    assert_eq!(solo.changed_at(2), V2Index(2));
}

#[test]
fn a_linearizable_read_sees_all_acknowledged_writes() {
    let mut solo = Solo::new(Config::default());
    solo.put(1, "/a", None);
    solo.get(2, "/a", Consistency::Linearizable);
    assert!(matches!(solo.answers[&RequestId(2)], Ok(Body::Found(_))));
    solo.get(
        3,
        "/b",
        Consistency::Local {
            at_least: V2Index(2),
        },
    );
    assert!(
        !solo.answers.contains_key(&RequestId(3)),
        "revision 2 is still to come"
    );
    solo.get(
        4,
        "/b",
        Consistency::Local {
            at_least: V2Index(2),
        },
    );
    solo.step(Input::Cancel {
        request: RequestId(4),
    });
    solo.put(5, "/b", None);
    assert!(matches!(solo.answers[&RequestId(3)], Ok(Body::Found(_))));
    let given_up = solo.answers[&RequestId(4)].clone();
    assert_eq!(
        given_up,
        Err(RequestError::Dropped),
        "the request was dropped"
    );
}

#[test]
fn keys_due_together_expire_in_one_entry_and_never_early() {
    let mut solo = Solo::new(Config::default());
    for n in 0..20 {
        solo.put(n, &format!("/k{n}"), Some(SECOND));
    }
    let filter = Filter {
        path: Path::root(),
        recursive: true,
    };
    solo.step(Input::Watch {
        watch: WatchId(1),
        filter,
        since: None,
        credit: 100,
    });
    let before = solo.replica.status().applied.index;
    solo.pass(SECOND);
    assert!(
        solo.events.is_empty(),
        "the deadline counts time that has certainly passed"
    );
    solo.pass(Duration::from_millis(200));
    assert_eq!(solo.events.len(), 20);
    let entries = solo.replica.status().applied.index.0 - before.0;
    assert_eq!(entries, 1, "twenty keys, one entry");
    solo.get(99, "/k0", Consistency::Linearizable);
    let gone = &solo.answers[&RequestId(99)];
    assert!(
        matches!(gone, Err(RequestError::Store { error, .. })
            if matches!(error.reason, Refusal::NotFound(_))),
        "{gone:?}"
    );
}

#[test]
fn a_slow_disk_does_not_shorten_a_ttl_counted_from_the_response() {
    const SYNC: Duration = Duration::from_millis(150);
    let mut solo = Solo::new(Config::default());
    solo.pass(SECOND);
    solo.put(1, "/quick", Some(SECOND + 3 * SYNC));
    solo.manual = true;
    solo.put(2, "/slow", Some(SECOND));
    let seq = solo.writes[0];
    solo.pass(SYNC);
    solo.step(Input::Persisted { through: seq });
    assert!(solo.answers.contains_key(&RequestId(2)), "answered now");
    solo.manual = false;
    solo.pass(SECOND);
    assert_eq!(solo.replica.store().key_count(), 2, "a second later");
    solo.pass(Duration::from_millis(150));
    assert_eq!(solo.replica.store().key_count(), 1, "not the other's turn");
    solo.pass(Duration::from_millis(250));
    assert_eq!(solo.replica.store().key_count(), 0);
}

#[test]
fn a_new_ttl_waits_only_for_earlier_deadlines() {
    let mut before = Solo::new(Config::default());
    before.put(1, "/found", Some(SECOND * 3));
    before.put(2, "/for_a_year", Some(SECOND * 31_536_000));
    let store = before.replica.store().clone();
    let mut solo = Solo::opened(Config::default(), store);
    solo.put(1, "/lock", Some(SECOND * 2));
    solo.put(2, "/after", Some(SECOND * 3));
    solo.pass(SECOND * 2 + Duration::from_millis(200));
    assert_eq!(
        solo.replica.store().key_count(),
        3,
        "the lock expires on time"
    );
    solo.pass(SECOND * 3 / 2);
    let left = solo.replica.store().key_count();
    assert_eq!(left, 3, "others may have answered late for what was found");
    solo.pass(SECOND);
    assert_eq!(solo.replica.store().key_count(), 1, "with all after it");
}

/// After a restart, cluster time resumes from the last stamp in the log.
#[test]
fn a_restart_gives_nothing_back_of_a_quiet_time() {
    let mut before = Solo::new(Config::default());
    before.put(1, "/for_ever", None);
    let quiet = before.replica.status().last;
    before.pass(SECOND * 30);
    assert_eq!(
        before.replica.status().last,
        quiet,
        "nothing to tell it for"
    );
    before.put(2, "/lock", Some(SECOND * 30));
    before.pass(SECOND * 20);
    let entries = before.replica.status().last.index.0 - quiet.index.0;
    assert!((20..=22).contains(&entries), "{entries} for twenty seconds");
    let store = before.replica.store().clone();
    let mut solo = Solo::opened(Config::default(), store);
    solo.pass(SECOND * 9);
    assert_eq!(solo.replica.store().key_count(), 2);
    solo.pass(SECOND * 4);
    assert_eq!(solo.replica.store().key_count(), 1);
}

/// The cluster's own entries are written even to a full disk.
#[test]
fn cluster_time_advances_on_a_full_disk() {
    let mut solo = Solo::new(Config::default());
    solo.put(1, "/lock", Some(SECOND * 5));
    solo.put(2, "/for_a_year", Some(SECOND * 31_536_000));
    solo.step(Input::DiskFull(true));
    solo.put(3, "/more", None);
    assert_eq!(solo.answers[&RequestId(3)], Err(RequestError::DiskFull));
    solo.pass(SECOND * 6);
    assert_eq!(solo.replica.store().key_count(), 1);
    solo.pass(SECOND * 30);
    let clock = solo.replica.store().clock();
    assert!(
        clock.since(quorate_core::ClusterTime::ZERO) > SECOND * 34,
        "{clock}"
    );
}

#[test]
fn a_large_expiry_continues_in_the_next_entry_at_once() {
    let mut solo = Solo::new(Config {
        expiry_batch_max: 3,
        ..Config::default()
    });
    for n in 0..10 {
        solo.put(n, &format!("/k{n}"), Some(SECOND));
    }
    solo.pass(Duration::from_millis(1102));
    assert_eq!(solo.replica.store().key_count(), 0);
    assert_eq!(solo.replica.store().revision(), V2Index(20));
}

#[test]
fn log_size_triggers_a_checkpoint_and_trimming() {
    let config = Config {
        checkpoint_bytes: 2000,
        log_bytes_max: 1,
        ..Config::default()
    };
    let mut solo = Solo::new(config);
    for n in 0..100 {
        solo.put(n, &format!("/k{n}"), None);
    }
    assert!(
        solo.checkpoints.len() >= 2,
        "{} checkpoints",
        solo.checkpoints.len()
    );
    let last = solo
        .checkpoints
        .last()
        .expect("a checkpoint was taken")
        .applied;
    assert_eq!(solo.trimmed, Some(last.index.next()));
    assert_eq!(solo.replica.status().checkpointed, last);
}

/// Trimming everything at once would block the member for too long.
#[test]
fn checkpointed_entries_are_dropped_in_steps() {
    let mut solo = Solo::new(Config {
        checkpoint_bytes: 2_000_000,
        log_bytes_max: 1,
        ..Config::default()
    });
    let mut puts = 0;
    while solo.checkpoints.is_empty() {
        puts += 1;
        solo.put(puts, "/k", None);
    }
    let last = solo.checkpoints[0].applied;
    assert!(last.index > Index(5000), "{last}");
    assert!(solo.turns >= last.index.0 / 1000, "in {} turns", solo.turns);
    assert_eq!(solo.trimmed, Some(last.index.next()));
}

/// Trimming must outpace any write rate, or the log and memory would grow without bound.
#[test]
fn a_busy_member_trims_faster_than_it_appends() {
    let mut solo = Solo::new(Config {
        checkpoint_bytes: 2_000_000,
        log_bytes_max: 1,
        ..Config::default()
    });
    solo.manual = true;
    let mut puts = 0;
    let mut round = |solo: &mut Solo| {
        for _ in 0..2_000 {
            puts += 1;
            let put = Solo::change(puts, "/k", None);
            solo.replica.step(solo.now, put);
        }
        loop {
            while let Some(output) = solo.replica.poll(solo.now) {
                solo.handle(output);
            }
            let Some(through) = solo.writes.pop() else {
                return;
            };
            solo.replica.step(solo.now, Input::Persisted { through });
        }
    };
    while solo.checkpoints.is_empty() {
        round(&mut solo);
    }
    let applied = solo.checkpoints[0].applied;
    solo.replica.step(solo.now, Input::Checkpointed { applied });
    for _ in 0..20 {
        round(&mut solo);
    }
    assert_eq!(solo.trimmed, Some(applied.index.next()));
}

#[test]
fn watches_that_lag_take_turns() {
    let mut solo = Solo::new(Config {
        watch_scan_max: 2,
        ..Config::default()
    });
    for put in 1..=6 {
        solo.put(put, "/k", None);
    }
    for watch in [1, 2].map(WatchId) {
        let filter = Filter {
            path: Path::root(),
            recursive: true,
        };
        let (since, credit) = (Some(V2Index(1)), 9);
        let input = Input::Watch {
            watch,
            filter,
            since,
            credit,
        };
        solo.replica.step(solo.now, input);
    }
    solo.run();
    let first = solo.events[..4].iter().filter(|(watch, _)| watch.0 == 1);
    assert_eq!((solo.events.len(), first.count()), (12, 2));
}

#[test]
fn a_watch_of_an_idle_key_reads_no_unrelated_history() {
    let mut solo = Solo::new(Config {
        history_hot_bytes: 0,
        checkpoint_bytes: 1,
        ..Config::default()
    });
    let settings = Settings {
        slice_bytes: 100,
        ..Settings::default()
    };
    let command = Command {
        client: None,
        admitted: None,
        operation: Operation::Configure(settings),
    };
    solo.step(Input::Propose {
        request: RequestId(100),
        command,
    });
    solo.put(1, "/quiet", None);
    for n in 2..50 {
        solo.put(n, "/busy", None);
    }
    let filter = Filter {
        path: Path::root().child(b"quiet"),
        recursive: false,
    };
    // This harness panics if the replica reads history from disk.
    solo.step(Input::Watch {
        watch: WatchId(1),
        filter,
        since: Some(solo.changed_at(1).next()),
        credit: 10,
    });
    solo.put(50, "/quiet", None);
    assert_eq!(solo.events, [(WatchId(1), solo.changed_at(50))]);
}

#[test]
fn a_failed_checkpoint_gives_its_changes_back() {
    let mut solo = Solo::new(Config::default());
    solo.manual = true;
    solo.put(1, "/a", None);
    let seq = solo.writes[solo.writes.len() - 1];
    solo.step(Input::Persisted { through: seq });
    solo.pass(Duration::from_secs(301));
    let changes = solo.checkpoints.pop().expect("due by age");
    let rows = changes.rows.len();
    solo.step(Input::CheckpointFailed { changes });
    assert!(solo.checkpoints.is_empty(), "not again at once");
    solo.pass(Duration::from_secs(2));
    assert!(solo.checkpoints.pop().expect("tried again").rows.len() >= rows);
}

#[test]
fn shutting_down_refuses_the_new_and_finishes_the_old() {
    let mut solo = Solo::new(Config::default());
    let filter = Filter {
        path: Path::root(),
        recursive: true,
    };
    solo.step(Input::Watch {
        watch: WatchId(1),
        filter: filter.clone(),
        since: None,
        credit: 1,
    });
    solo.get(
        8,
        "/a",
        Consistency::Local {
            at_least: V2Index(9),
        },
    );
    solo.pass(SECOND);
    solo.manual = true;
    solo.put(1, "/a", None);
    solo.step(Input::Shutdown);
    assert_eq!(solo.ended, [(WatchId(1), EndReason::Stopping)]);
    assert_eq!(solo.answers[&RequestId(8)], Err(RequestError::Stopping));
    solo.put(2, "/b", None);
    assert_eq!(solo.answers[&RequestId(2)], Err(RequestError::Stopping));
    solo.step(Input::Watch {
        watch: WatchId(2),
        filter,
        since: None,
        credit: 1,
    });
    assert_eq!(solo.ended.len(), 2);
    assert!(!solo.replica.is_finished(), "a write is in flight");

    while let Some(seq) = solo.writes.pop() {
        solo.step(Input::Persisted { through: seq });
    }
    assert_eq!(solo.changed_at(1), V2Index(1), "begun before the end");
    assert!(!solo.replica.is_finished(), "a last checkpoint");
    let applied = solo.checkpoints.pop().expect("a last checkpoint").applied;
    solo.step(Input::Checkpointed { applied });
    assert!(solo.replica.is_finished());
}

/// A driver forgets a watch that it has closed, even a refused one, and may reuse its ID.
#[test]
fn a_watch_closed_before_its_refusal_gets_no_output() {
    let mut solo = Solo::new(Config::default());
    solo.step(Input::Shutdown);
    for watch in [WatchId(1), WatchId(2)] {
        let filter = Filter {
            path: Path::root(),
            recursive: true,
        };
        let input = Input::Watch {
            watch,
            filter,
            since: None,
            credit: 1,
        };
        solo.replica.step(solo.now, input);
    }
    solo.step(Input::Unwatch { watch: WatchId(1) });
    assert_eq!(solo.ended, [(WatchId(2), EndReason::Stopping)]);
}
