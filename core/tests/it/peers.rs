//! One replica of three, with the test playing its disk and its peers.

use quorate_core::raft::{AppendOutcome, Entry, Forwarded, Message, MessageBody, Payload};
use quorate_core::store::{Command, Content, Filter, Operation, Path, Put, Store, When};
use quorate_core::{
    BootstrapRecord, ClusterTime, Config, DiskId, Duration, HardState, Index, Input, Instant,
    LogId, MemberIdentity, NodeId, Output, RecoveredState, Replica, RequestError, RequestId, Term,
    WatchId, Write, WriteSeq,
};

/// A replica and its test environment.
pub(crate) struct World {
    pub(crate) bootstrap: BootstrapRecord,
    pub(crate) replica: Replica,
    pub(crate) now: Instant,
    /// Whether writes reach the disk at once.
    pub(crate) disk: bool,
    pub(crate) outputs: Vec<Output>,
}

impl World {
    /// Opens member 0 of `members`. `open` may adjust its recovered state.
    pub(crate) fn open(members: u8, open: impl FnOnce(&mut RecoveredState)) -> Self {
        let initial_members = (0..members).map(|number| MemberIdentity {
            name: format!("n{number}"),
            peer_urls: vec![],
            disk: DiskId(u128::from(number)),
            key: [number; 32],
        });
        let bootstrap = BootstrapRecord::new("test".into(), initial_members.collect());
        let mut opening = RecoveredState {
            node: bootstrap.node_of(DiskId(0)).expect("an initial member"),
            birth: bootstrap.clone(),
            hard_state: HardState::default(),
            store: Store::new(),
            log_start: LogId::ZERO,
            entries: vec![],
            persisted: WriteSeq::ZERO,
            held: None,
            seed: 1,
        };
        open(&mut opening);
        let now = Instant::default() + Duration::from_secs(1000);
        Self {
            bootstrap,
            replica: Replica::new(Config::default(), opening, now),
            now,
            disk: true,
            outputs: vec![],
        }
    }

    /// Member 0 of three, which leads term 1 and has committed its first entry.
    pub(crate) fn leader() -> Self {
        Self::leader_of(3)
    }

    /// Like `leader`, in a cluster of `members`.
    pub(crate) fn leader_of(members: u8) -> Self {
        let mut world = Self::open(members, |_| {});
        world.poll();
        let voters: Vec<_> = (1..=members / 2).collect();
        world.elect(&voters, 1);
        for voter in voters {
            world.matched(voter, 1, 1);
        }
        assert_eq!(world.replica.status().committed, Index(1));
        world
    }

    /// Waits out the longest election timeout, then has `voters` elect this member for `term`.
    pub(crate) fn elect(&mut self, voters: &[u8], term: u64) {
        self.now = self.now + 2 * Config::default().election_timeout;
        for body in [
            MessageBody::PreVoteReply { granted: true },
            MessageBody::VoteReply { granted: true },
        ] {
            self.poll();
            for &voter in voters {
                self.receive(voter, term, body.clone());
            }
        }
        self.poll();
        assert!(self.replica.raft().is_leader());
    }

    /// Member `from` has this leader's log through `through`.
    pub(crate) fn matched(&mut self, from: u8, term: u64, through: u64) {
        let through = Index(through);
        let outcome = AppendOutcome::Matched { through };
        self.receive(from, term, MessageBody::AppendReply { outcome, round: 0 });
        self.poll();
    }

    pub(crate) fn node(&self, number: u8) -> NodeId {
        self.bootstrap
            .node_of(DiskId(u128::from(number)))
            .expect("an initial member")
    }

    pub(crate) fn step(&mut self, input: Input) {
        self.replica.step(self.now, input);
    }

    /// Delivers a message from member `from`.
    pub(crate) fn receive(&mut self, from: u8, term: u64, body: MessageBody) {
        let message = Message {
            birth: self.bootstrap.hash(),
            from_disk: DiskId(u128::from(from)),
            to_disk: DiskId(0),
            term: Term(term),
            body,
        };
        let from = self.node(from);
        self.step(Input::Receive { from, message });
    }

    pub(crate) fn propose(&mut self, request: u64, command: Command) {
        let request = RequestId(request);
        self.step(Input::Propose { request, command });
    }

    /// Drains the replica's outputs.
    pub(crate) fn poll(&mut self) {
        while let Some(output) = self.replica.poll(self.now) {
            if let (Output::Persist(write), true) = (&output, self.disk) {
                let through = write.seq;
                self.step(Input::Persisted { through });
            }
            if let Output::Checkpoint(changes) = &output {
                let applied = changes.applied;
                self.step(Input::Checkpointed { applied });
            }
            self.outputs.push(output);
        }
    }

    pub(crate) fn writes(&self) -> impl Iterator<Item = &Write> {
        self.outputs.iter().filter_map(|output| {
            let Output::Persist(write) = output else {
                return None;
            };
            Some(write)
        })
    }

    pub(crate) fn sent(&self) -> impl Iterator<Item = &Message> {
        self.outputs.iter().filter_map(|output| {
            let Output::Send { message, .. } = output else {
                return None;
            };
            Some(message)
        })
    }

    /// The writes in the last `Propose` message.
    pub(crate) fn passed_on(&self) -> Vec<Forwarded> {
        let requests = self.sent().filter_map(|message| {
            let MessageBody::Propose { requests } = &message.body else {
                return None;
            };
            Some(requests.clone())
        });
        requests.last().unwrap_or_default()
    }

    pub(crate) fn replies(&self) -> impl Iterator<Item = (RequestId, Result<(), &RequestError>)> {
        self.outputs.iter().filter_map(|output| {
            let Output::Reply { request, result } = output else {
                return None;
            };
            Some((*request, result.as_ref().map(|_| ())))
        })
    }

    pub(crate) fn faults(&self) -> usize {
        self.outputs
            .iter()
            .filter(|output| matches!(output, Output::Fault { .. }))
            .count()
    }
}

pub(crate) fn id(index: u64, term: u64) -> LogId {
    LogId {
        term: Term(term),
        index: Index(index),
    }
}

pub(crate) fn set(path: &str, ttl: Option<Duration>) -> Command {
    let put = Put {
        path: Path::new(path.as_bytes()).expect("a clean path"),
        content: Content::Value("x".into()),
        when: When::Always,
        ttl,
    };
    Command {
        client: None,
        admitted: None,
        operation: Operation::Put(put),
    }
}

pub(crate) fn entry(index: u64, term: u64) -> Entry {
    Entry {
        id: id(index, term),
        stamp: ClusterTime(index << 40),
        payload: Payload::Command(set("/a", None).into()),
    }
}

pub(crate) fn append(previous: LogId, entries: Vec<Entry>, committed: u64) -> MessageBody {
    MessageBody::Append {
        previous,
        entries: entries.into(),
        committed: Index(committed),
        round: 0,
    }
}

/// The WAL is trimmed by whole segments, so it usually starts before the checkpoint.
#[test]
fn a_log_may_begin_below_the_checkpoint() {
    let world = World::open(3, |opening| {
        opening.entries = (1..=4).map(|index| entry(index, 1)).collect();
        opening.hard_state.term = Term(1);
        for entry in &opening.entries[..3] {
            let Payload::Command(command) = &entry.payload else {
                unreachable!("only commands");
            };
            let applied = opening.store.apply(entry.id, entry.stamp, command);
            applied.expect("a set succeeds");
        }
    });
    let status = world.replica.status();
    assert_eq!((status.applied, status.last), (id(3, 1), id(4, 1)));
    assert_eq!(status.clock, ClusterTime(3 << 40));
}

/// A checkpoint can be durable before the term of its last entry is, because an entry may be
/// applied as soon as a majority holds it.
#[test]
fn the_tables_may_know_a_later_term_than_the_log() {
    let mut world = World::open(3, |opening| {
        opening.store.skip(id(1, 5), ClusterTime(1));
        opening.log_start = id(1, 5);
        opening.hard_state = HardState {
            term: Term(4),
            vote: Some(NodeId(9)),
        };
    });
    world.poll();
    let state = HardState {
        term: Term(5),
        vote: None,
    };
    let write = world.writes().next().expect("the term is written");
    assert_eq!(write.hard_state, state, "the vote was one of term 4");
}

/// One message can depose a leader, replace what it proposed and commit that.
#[test]
fn an_entry_that_replaces_a_proposal_does_not_complete_it() {
    let mut world = World::leader();
    world.propose(1, set("/mine", None));
    world.poll();
    world.receive(2, 2, append(id(1, 1), vec![entry(2, 2)], 2));
    world.poll();
    assert_eq!(world.replies().count(), 0);
    assert_eq!(world.replica.status().applied, id(2, 2));
    assert_eq!(world.passed_on().len(), 1, "it goes to the next leader");
}

/// A write that committed before leadership was lost gets its reply, however late the poll.
#[test]
fn a_deposed_leader_replies_to_committed_writes() {
    let mut world = World::leader();
    world.propose(1, set("/mine", None));
    world.propose(2, set("/lost", None));
    world.poll();
    let outcome = AppendOutcome::Matched { through: Index(2) };
    world.receive(1, 1, MessageBody::AppendReply { outcome, round: 0 });
    world.receive(2, 2, append(id(2, 1), vec![entry(3, 2)], 3));
    world.poll();
    let replies: Vec<_> = world.replies().collect();
    assert_eq!(replies, [(RequestId(1), Ok(()))]);
    assert_eq!(world.passed_on().len(), 1);
}

/// An uncommitted write of a dead leader gets no response until the next leader commits it, so its
/// TTL counts from then.
#[test]
fn a_new_leader_restarts_the_ttls_of_uncommitted_writes() {
    let ttl = Duration::from_secs(60);
    let entry_with = |index, seconds: u64, command: Command| Entry {
        id: id(index, 1),
        stamp: ClusterTime(seconds * 1_000_000_000),
        payload: Payload::Command(command.into()),
    };
    let mut world = World::open(3, |_| {});
    let entries = vec![
        entry_with(1, 10, set("/told", Some(ttl))),
        entry_with(2, 10, set("/plain", None)),
        entry_with(3, 10, set("/long-ago", Some(ttl))),
        entry_with(4, 19, set("/first", Some(ttl))),
        entry_with(5, 20, set("/second", Some(ttl))),
    ];
    world.receive(1, 1, append(LogId::ZERO, entries, 1));
    world.poll();
    world.elect(&[2], 2);
    world.matched(2, 2, 6);
    let raft = world.replica.raft();
    let opening = raft.entry(Index(6)).expect("its first entry").clone();
    let since = ClusterTime(19_000_000_000);
    assert_eq!(opening.payload, Payload::Renew { since });
    let store = world.replica.store();
    let left = |path: &str| {
        let path = Path::new(path.as_bytes()).expect("a clean path");
        let lease = store.get(&path, false).expect("the key exists").node.lease;
        lease
            .expect("the key has a lease")
            .deadline
            .since(opening.stamp)
    };
    assert_eq!((left("/first"), left("/second")), (ttl, ttl));
    assert!(left("/told") < ttl && left("/long-ago") < ttl);
}

/// An `Expire` entry for another node follows the write in the log.
#[test]
fn a_key_does_not_expire_before_its_response() {
    let mut world = World::leader();
    let begun = world.now;
    let at = |millis| begun + Duration::from_millis(millis);
    world.propose(1, set("/old", Some(Duration::from_millis(1000))));
    world.poll();
    world.matched(1, 1, 2);
    world.now = at(500);
    world.propose(2, set("/new", Some(Duration::from_millis(400))));
    world.poll();
    // The peer replies to a heartbeat, but has not yet synced the new entry.
    world.matched(1, 1, 2);
    world.now = at(1100);
    world.poll();
    assert!(world.replica.raft().is_leader());
    world.matched(1, 1, world.replica.status().last.index.0);
    assert_eq!(world.replica.store().key_count(), 2, "just answered");
    let mut gone = vec![];
    while world.replica.store().key_count() > 0 {
        world.now = world.now + Duration::from_millis(50);
        world.poll();
        world.matched(1, 1, world.replica.status().last.index.0);
        gone.resize(2 - world.replica.store().key_count(), world.now);
    }
    assert!(
        gone[0] >= at(1100 + 400),
        "before its time since the answer"
    );
}

#[test]
fn a_new_leader_grants_nothing_where_nothing_was_left() {
    let mut world = World::open(3, |_| {});
    let entries = vec![entry(1, 1), entry(2, 1)];
    world.receive(1, 1, append(LogId::ZERO, entries, 1));
    world.poll();
    world.elect(&[2], 2);
    let opening = world
        .replica
        .raft()
        .entry(Index(3))
        .expect("its first entry");
    assert_eq!(opening.payload, Payload::Empty);
}

#[test]
fn a_stopping_member_does_not_wait_for_abandoned_work() {
    let mut world = World::open(1, |_| {});
    world.poll();
    world.propose(1, set("/a", Some(Duration::ZERO)));
    world.disk = false;
    world.poll();
    let through = WriteSeq(3);
    world.step(Input::Persisted { through });
    world.step(Input::Shutdown);
    world.poll();
    assert_eq!(world.replica.store().key_count(), 1, "due, and still there");
    let deadline = world.replica.deadline();
    assert!(deadline > Some(world.now), "spins: {deadline:?}");
}

#[test]
fn a_stopping_member_does_not_campaign_on_earlier_pre_votes() {
    let mut world = World::open(3, |_| {});
    world.poll();
    world.now = world.replica.deadline().expect("an election timeout");
    world.poll();
    world.step(Input::Shutdown);
    world.receive(1, 1, MessageBody::PreVoteReply { granted: true });
    world.poll();
    assert_eq!(world.replica.status().term, Term::ZERO);
}

/// Votes arrive for a campaign that began before shutdown. The member leads only until it has
/// transferred leadership.
#[test]
fn a_member_elected_during_shutdown_transfers_leadership() {
    let mut world = World::open(3, |_| {});
    world.now = world.now + 2 * Config::default().election_timeout;
    world.poll();
    world.receive(1, 1, MessageBody::PreVoteReply { granted: true });
    world.poll();
    world.step(Input::Shutdown);
    world.receive(1, 1, MessageBody::VoteReply { granted: true });
    world.poll();
    assert!(world.replica.raft().is_leader() && !world.replica.is_finished());
    // The target is the member that voted, because the other may be down.
    world.matched(1, 1, 1);
    let is_notice = |message: &Message| message.body == MessageBody::TimeoutNow;
    assert_eq!(world.sent().filter(|message| is_notice(message)).count(), 1);
}

#[test]
fn a_stopping_member_first_ends_its_watches() {
    let mut world = World::open(1, |_| {});
    for _ in 0..3 {
        // The election, the seal, the checkpoint.
        world.poll();
        world.now = world.now + Duration::from_secs(400);
    }
    let filter = Filter {
        path: Path::root(),
        recursive: true,
    };
    world.step(Input::Watch {
        watch: WatchId(1),
        filter,
        since: None,
        credit: 1,
    });
    world.poll();
    world.step(Input::Shutdown);
    assert!(
        !world.replica.is_finished(),
        "the notifications are not sent yet"
    );
    world.poll();
    assert!(world.replica.is_finished());
    assert!(matches!(
        world.outputs.last(),
        Some(Output::WatchEnd { .. })
    ));
}

#[test]
fn a_follower_finishes_its_shutdown_under_load() {
    let mut world = World::open(3, |_| {});
    world.receive(1, 1, append(LogId::ZERO, vec![entry(1, 1)], 0));
    world.poll();
    world.step(Input::Shutdown);
    world.disk = false;
    for index in 2..=9 {
        world.now = world.now + Duration::from_millis(50);
        let entry = vec![entry(index, 1)];
        world.receive(1, 1, append(id(index - 1, 1), entry, index - 1));
        world.poll();
        let through = world.writes().last().expect("the first entry").seq;
        world.step(Input::Persisted { through });
    }
    world.poll();
    assert!(world.replica.is_finished());
}

/// The unwritten entries were never acknowledged, and the disk may stay full indefinitely.
#[test]
fn a_stopping_member_does_not_wait_for_disk_space() {
    let mut world = World::open(3, |_| {});
    world.disk = false;
    world.receive(1, 1, append(LogId::ZERO, vec![entry(1, 1)], 0));
    world.poll();
    world.step(Input::Shutdown);
    world.poll();
    assert!(!world.replica.is_finished(), "the write is in flight");
    world.step(Input::DiskFull(true));
    world.poll();
    assert!(world.replica.is_finished());
}

#[test]
fn a_full_follower_whose_write_does_not_fit_refuses_waiting_reads() {
    use quorate_core::store::{Consistency, Query};

    let mut world = World::open(3, |_| {});
    world.disk = false;
    world.receive(1, 1, append(LogId::ZERO, vec![entry(1, 1)], 1));
    world.poll();
    world.step(Input::DiskFull(true));
    let at_least = quorate_core::V2Index(5);
    let query = Query {
        path: Path::root(),
        recursive: false,
        consistency: Consistency::Local { at_least },
    };
    let request = RequestId(1);
    world.step(Input::Read { request, query });
    for waiting in [1, 1, 0] {
        world.receive(1, 1, append(id(1, 1), vec![], 9));
        world.poll();
        assert_eq!(world.replica.queues().reads, waiting);
        world.now = world.now + Config::default().election_timeout / 2;
    }
}

/// A correct peer cannot reply to a request that was not sent yet. Such votes must not elect a
/// member whose term is not durable.
#[test]
fn unrequested_votes_do_not_count() {
    let mut world = World::open(3, |_| {});
    world.poll();
    world.now = world.replica.deadline().expect("an election timeout");
    world.poll();
    world.disk = false;
    world.receive(1, 1, MessageBody::PreVoteReply { granted: true });
    world.receive(1, 1, MessageBody::VoteReply { granted: true });
    world.receive(2, 1, MessageBody::VoteReply { granted: true });
    world.poll();
    assert_eq!(world.replica.status().leader, None);
    assert_eq!(world.faults(), 2);
}

/// A peer refuses a request of an older term with its own, later term. That is neither a protocol
/// violation nor its reply to this term's request.
#[test]
fn a_rejection_of_an_older_request_is_no_fault() {
    let mut world = World::open(3, |_| {});
    world.poll();
    world.now = world.replica.deadline().expect("an election timeout");
    world.poll();
    world.disk = false;
    world.receive(1, 1, MessageBody::PreVoteReply { granted: true });
    world.receive(1, 1, MessageBody::VoteReply { granted: false });
    world.poll();
    assert_eq!(world.faults(), 0);
    world.disk = true;
    world.step(Input::Persisted {
        through: WriteSeq(1),
    });
    world.receive(1, 1, MessageBody::VoteReply { granted: false });
    world.receive(1, 1, MessageBody::VoteReply { granted: true });
    world.poll();
    let status = world.replica.status();
    assert_eq!((world.faults(), status.leader), (0, Some(status.id)));
}

/// Adopting the term would leave none for further elections, and would spread it to all peers.
#[test]
fn a_term_far_beyond_all_others_is_not_followed() {
    let mut world = World::open(3, |_| {});
    world.poll();
    let refusal = MessageBody::VoteReply { granted: false };
    world.receive(1, u64::MAX >> 1, refusal.clone());
    world.poll();
    assert_eq!((world.faults(), world.replica.status().term), (1, Term(0)));
    world.receive(1, 1 << 32, refusal);
    world.poll();
    assert_eq!(world.replica.status().term, Term(1 << 32), "it may be true");
}

/// The refusal may arrive after that member has become leader again, with a shorter log.
#[test]
fn an_old_leader_is_refused_even_at_an_index_that_every_leader_has() {
    let mut world = World::open(3, |opening| opening.hard_state.term = Term(7));
    world.receive(1, 3, append(id(40, 2), vec![], 0));
    world.poll();
    let refused = AppendOutcome::Conflict {
        refused: Index(1),
        hint: LogId::ZERO,
    };
    let answer = world.sent().find(|message| message.term == Term(7));
    let expected = MessageBody::AppendReply {
        outcome: refused,
        round: 0,
    };
    assert_eq!(answer.map(|message| &message.body), Some(&expected));
}
