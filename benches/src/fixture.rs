//! Builds the commands, stores and in-memory clusters that the benchmarks of core measure.

use std::collections::VecDeque;

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::Status;
use quorate_core::replica::{Input, Output};
use quorate_core::store::{
    Command, Content, Delete, Operation, Path, Put, Scope, Settings, Store, When,
};
use quorate_core::{
    ClusterTime, Duration, Index, Instant, LogId, RecoveredState, Replica, RequestId, Term,
};
use quorate_core_testing::{Member, Packet, bootstrap_record, handshakes, replica_builder};

/// Keys in one directory.
pub const DIRECTORY_KEYS: usize = 1000;

/// How much history that is already on disk these stores keep in memory after a checkpoint.
pub const HOT_HISTORY_BYTES: usize = 1 << 20;

/// The path of key number `key`: `/bench/<directory>/<key>`.
#[must_use]
pub fn key(key: usize) -> Path {
    directory(key).child(format!("{key:08}").as_bytes())
}

/// The directory of key number `key`.
#[must_use]
pub fn directory(key: usize) -> Path {
    let directory = format!("{:05}", key / DIRECTORY_KEYS);
    Path::root().child(b"bench").child(directory.as_bytes())
}

/// A command that puts a value of `bytes`.
#[must_use]
pub fn put(path: Path, bytes: usize, ttl: Option<Duration>) -> Command {
    command(Operation::Put(Put {
        path,
        content: Content::Value(vec![b'x'; bytes].into()),
        when: When::Always,
        ttl,
    }))
}

/// A command that removes a directory and its contents.
#[must_use]
pub fn remove(path: Path) -> Command {
    let delete = Delete {
        path,
        scope: Scope::Tree,
    };
    command(Operation::Delete(delete))
}

/// A command that keeps history short, so that a long run measures the same as a short one.
#[must_use]
pub fn short_history() -> Command {
    let settings = Settings {
        history_bytes: 4 << 20,
        slice_bytes: 1 << 20,
        ..Settings::default()
    };
    command(Operation::Configure(settings))
}

const fn command(operation: Operation) -> Command {
    Command {
        client: None,
        admitted: None,
        operation,
    }
}

/// Applies v2 commands to a store, giving each the next log index.
#[derive(Clone, Debug)]
pub struct Applier {
    /// The store.
    pub store: Store,
    last: LogId,
    /// Cluster time.
    pub now: ClusterTime,
}

impl Applier {
    /// A store of `keys` keys of `bytes`, with a short history.
    #[must_use]
    pub fn new(keys: usize, bytes: usize) -> Self {
        let mut applier = Self {
            store: Store::new(),
            last: LogId {
                term: Term(1),
                index: Index::ZERO,
            },
            now: ClusterTime::ZERO,
        };
        applier.apply(&short_history());
        for number in 0..keys {
            applier.apply(&put(key(number), bytes, None));
        }
        applier.checkpoint();
        applier
    }

    /// Applies a command.
    pub fn apply(&mut self, command: &Command) {
        let id = self.next();
        let applied = self.store.apply(id, self.now, command);
        applied.expect("the store accepts the command");
    }

    /// Expires at most `limit` due keys.
    pub fn expire(&mut self, limit: u32) -> u32 {
        let id = self.next();
        self.store.expire(id, self.now, limit, self.now)
    }

    /// Takes the store's pending changes as a checkpoint does, but does not write them.
    pub fn checkpoint(&mut self) {
        let changes = self.store.take_changes();
        self.store.checkpointed(changes.applied, HOT_HISTORY_BYTES);
    }

    fn next(&mut self) -> LogId {
        self.last.index = self.last.index.next();
        self.last
    }
}

/// A member whose disk takes no time. Writes and checkpoints are discarded, because storing them in
/// memory would be measured too.
#[derive(Debug)]
struct DisklessMember {
    replica: Replica,
    replies: usize,
}

impl Member for DisklessMember {
    fn replica(&self) -> &Replica {
        &self.replica
    }

    fn handle_input(&mut self, now: Instant, input: Input) {
        self.replica.handle_input(now, input);
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other outputs need no action"
    )]
    fn poll(&mut self, now: Instant, network: &mut VecDeque<Packet>) -> bool {
        let Some(output) = self.replica.poll_output(now) else {
            return false;
        };
        match output {
            Output::Persist(write) => {
                let through = write.seq;
                self.handle_input(now, Input::Persisted { through });
            }
            Output::Send { to, message } => {
                let from = self.replica.raft().id();
                network.push_back(Packet { from, to, message });
            }
            Output::Checkpoint(changes) => {
                let applied = changes.applied;
                self.handle_input(now, Input::Checkpointed { applied });
            }
            Output::Reply { result, .. } => {
                result.expect("the leader accepts proposals");
                self.replies += 1;
            }
            _ => {}
        }
        true
    }
}

/// Replicas with production's settings, whose disks and messages take no time.
#[derive(Debug)]
pub struct Cluster {
    inner: quorate_core_testing::Cluster<DisklessMember>,
    leader: usize,
    requests: u64,
}

impl Cluster {
    /// Creates a cluster of `members`, elects a leader and activates the latest format.
    #[must_use]
    pub fn new(members: u8) -> Self {
        let (bootstrap, now) = (bootstrap_record("bench", members), Instant(1));
        let members = bootstrap.nodes().zip(1..).map(|((node, _), seed)| {
            let recovered = RecoveredState::empty(bootstrap.clone(), node, seed);
            let mut replica = replica_builder(recovered).start(now);
            handshakes(&bootstrap, node).for_each(|it| replica.handle_input(now, it));
            DisklessMember {
                replica,
                replies: 0,
            }
        });
        let mut cluster = Self {
            inner: quorate_core_testing::Cluster::new(members.collect(), now),
            leader: 0,
            requests: 0,
        };
        cluster.elect();
        cluster.run(vec![short_history()]);
        let format = cluster.leader().replica.membership().format();
        assert_eq!(format, ClusterFormat::MAX, "the format is active");
        cluster
    }

    /// Proposes `commands` at once and runs until each has a response.
    pub fn run(&mut self, commands: Vec<Command>) {
        let expected = self.leader().replies + commands.len();
        for command in commands {
            self.requests += 1;
            let request = RequestId(self.requests);
            let input = Input::Propose { request, command };
            self.inner.members[self.leader].handle_input(self.inner.now, input);
        }
        while self.inner.run_round() {}
        assert_eq!(
            self.leader().replies,
            expected,
            "every proposal gets a reply"
        );
        // Advance time, or check-quorum would never see contact with a peer.
        self.inner.now = self.inner.now + Duration::from_micros(10);
    }

    /// The leader's status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.leader().replica.status()
    }

    fn leader(&self) -> &DisklessMember {
        &self.inner.members[self.leader]
    }

    fn elect(&mut self) {
        loop {
            while self.inner.run_round() {}
            let is_leader = |member: &DisklessMember| member.replica.raft().is_leader();
            if let Some(leader) = self.inner.members.iter().position(is_leader) {
                self.leader = leader;
                return;
            }
            self.inner.now = self.inner.now + Duration::from_millis(10);
        }
    }
}
