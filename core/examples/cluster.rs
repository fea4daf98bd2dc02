//! Runs three replicas in one thread, with a simulated clock, network and disk.
//!
//! ```sh
//! cargo run -p quorate-core --example cluster
//! ```
//!
//! [`main`] is the client. [`Member`] is the *driver*, which does a replica's I/O, and [`Cluster`]
//! stands in for the network and the clock. A driver for real use must also write checkpoints and
//! send snapshots, which a run this short never needs. `quorate-runtime` is such a driver.
#![expect(clippy::print_stdout, reason = "an example shows its results")]

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;

use quorate_core::membership::{ClusterFormat, ClusterOptions, ClusterSecret};
use quorate_core::protocol::PeerMessage;
use quorate_core::replica::{Input, Output, Reply, ReplyBody};
use quorate_core::store::HistoryLost;
use quorate_core::store::v3::{self, KeyRange, Op, OpResult, Request, WatchEvent, WatchUpdate};
use quorate_core::wal::{MemoryFiles, Wal, WalLimits};
use quorate_core::{
    BootstrapRecord, DiskId, Duration, Instant, MemberIdentity, NodeId, RecoveredState, Replica,
    RequestError, RequestId, WatchId,
};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const KEY: &[u8] = b"/lock";
const LEASE: i64 = 7;

fn main() -> Result {
    let mut cluster = Cluster::new()?;
    let leader = cluster.await_leader()?;
    println!("{leader} leads");

    // Any member takes requests. A follower forwards the writes to the leader.
    let mut ids = cluster.members.keys().copied();
    let follower = ids.find(|&id| id != leader).ok_or("no follower")?;
    cluster.watch(follower)?;
    cluster.call(follower, Request::Grant { id: LEASE, ttl: 10 })?;
    assert!(cluster.try_lock(follower, "ann")?);
    assert!(!cluster.try_lock(follower, "bob")?);
    println!("ann has the lock, and bob's compare-and-swap has failed");

    let files = cluster.crash(leader)?;
    println!(
        "{leader} has crashed, and {} leads",
        cluster.await_leader()?
    );
    cluster.restart(leader, files)?;
    assert_eq!(cluster.count_keys(leader)?, 1);
    println!("{leader} has recovered the lock from its WAL");

    // The lease is never renewed, so it expires and takes the key with it.
    cluster.run_until(|cluster| cluster.members[&follower].events.len() == 2)?;
    for event in &cluster.members[&follower].events {
        let change = if event.is_delete { "delete" } else { "put" };
        println!("watch: {change} at revision {}", event.kv.mod_revision);
    }
    assert_eq!(cluster.count_keys(leader)?, 0);
    Ok(())
}

/// A replica with its log, and what it has for its clients.
struct Member {
    replica: Replica,
    wal: Wal<MemoryFiles>,
    replies: BTreeMap<RequestId, std::result::Result<Reply, RequestError>>,
    events: Vec<WatchEvent>,
}

struct Packet {
    from: NodeId,
    to: NodeId,
    message: PeerMessage,
}

impl Member {
    fn start(wal: Wal<MemoryFiles>, recovered: RecoveredState, now: Instant) -> Self {
        let (bootstrap, id) = (recovered.birth.clone(), recovered.node);
        // A real driver takes the secret from a source of random bytes.
        let options = ClusterOptions::new(ClusterSecret([1; 32]));
        let mut replica = Replica::builder(recovered, options).start(now);
        // A transport reports each peer after its handshake.
        for (peer, identity) in bootstrap.nodes().filter(|&(peer, _)| peer != id) {
            let connected = Input::PeerConnected {
                peer,
                disk: identity.disk,
                format_max: ClusterFormat::MAX,
            };
            replica.handle_input(now, connected);
        }
        Self {
            replica,
            wal,
            replies: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    /// The whole contract: pass an input, and then carry out the outputs until there are no more.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a short run needs no other action"
    )]
    fn step(&mut self, now: Instant, input: Input, network: &mut VecDeque<Packet>) -> Result {
        self.replica.handle_input(now, input);
        while let Some(output) = self.replica.poll_output(now) {
            match output {
                // A real driver syncs on another thread, and passes further inputs meanwhile.
                Output::Persist(write) => {
                    self.wal.append(&write)?;
                    let through = write.seq;
                    self.replica.handle_input(now, Input::Persisted { through });
                }
                Output::Send { to, message } => {
                    let from = self.replica.raft().id();
                    network.push_back(Packet { from, to, message });
                }
                Output::Reply { request, result } => {
                    self.replies.insert(request, result);
                }
                Output::WatchUpdate(notification) => {
                    if let WatchUpdate::Events(batch) = notification.update {
                        self.events.extend(batch.events());
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

struct Cluster {
    bootstrap: BootstrapRecord,
    /// The members that are running.
    members: BTreeMap<NodeId, Member>,
    network: VecDeque<Packet>,
    now: Instant,
    last_request: u64,
}

impl Cluster {
    fn new() -> Result<Self> {
        let identities = (1..=3).map(|number: u8| MemberIdentity {
            name: format!("m{number}"),
            peer_urls: vec![format!("http://m{number}:2380")],
            disk: DiskId(number.into()),
            key: [number; 32],
        });
        let bootstrap = BootstrapRecord::new("example".into(), identities.collect());
        let (now, mut members) = (Instant::default(), BTreeMap::new());
        for (id, _) in bootstrap.nodes() {
            // The log's secret and the replica's seed would be random too.
            let wal = Wal::create(MemoryFiles::new(), WalLimits::default(), id.0)?;
            let recovered = RecoveredState::empty(bootstrap.clone(), id, id.0);
            members.insert(id, Member::start(wal, recovered, now));
        }
        Ok(Self {
            bootstrap,
            members,
            network: VecDeque::new(),
            now,
            last_request: 0,
        })
    }

    /// Cuts a member's power. Only what it has synced remains in its files.
    fn crash(&mut self, id: NodeId) -> Result<MemoryFiles> {
        let member = self.members.remove(&id).ok_or("it is not running")?;
        let mut files = member.wal.into_files();
        files.crash(|| false);
        Ok(files)
    }

    fn restart(&mut self, id: NodeId, files: MemoryFiles) -> Result {
        let (mut wal, log) = Wal::recover(files, WalLimits::default())?;
        wal.resume()?;
        // Without a checkpoint the store starts empty, and the replica applies the log again. The
        // seed must differ at each start.
        let recovered = RecoveredState {
            hard_state: log.hard_state,
            log_start: log.start,
            entries: log.entries,
            persisted: log.persisted,
            held: log.held,
            ..RecoveredState::empty(self.bootstrap.clone(), id, self.now.0)
        };
        let member = Member::start(wal, recovered, self.now);
        self.members.insert(id, member);
        Ok(())
    }

    /// Delivers the messages. When none is left, the clock jumps to the next timer.
    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Result {
        let timeout = self.now + Duration::from_secs(60);
        while !is_done(self) {
            if let Some(Packet { from, to, message }) = self.network.pop_front() {
                self.input(to, Input::Receive { from, message })?;
                continue;
            }
            let timers = self.members.iter();
            let timers = timers.filter_map(|(&id, it)| Some((it.replica.deadline()?, id)));
            let next = timers.min().filter(|&(deadline, _)| deadline < timeout);
            let (deadline, id) = next.ok_or("timed out")?;
            // A deadline in the past means that the replica has more work to do.
            self.now = self.now.max(deadline);
            self.input(id, Input::Deadline)?;
        }
        Ok(())
    }

    /// A member that is down misses its input. Raft repeats lost messages.
    fn input(&mut self, id: NodeId, input: Input) -> Result {
        match self.members.get_mut(&id) {
            Some(member) => member.step(self.now, input, &mut self.network),
            None => Ok(()),
        }
    }

    fn leader(&self) -> Option<NodeId> {
        let mut rafts = self.members.values().map(|it| it.replica.raft());
        Some(rafts.find(|raft| raft.is_leader())?.id())
    }

    /// Waits for a leader, and until every member serves v3.
    fn await_leader(&mut self) -> Result<NodeId> {
        let serves_v3 = |member: &Member| member.replica.store().v3_revision() > 0;
        self.run_until(|it| it.leader().is_some() && it.members.values().all(serves_v3))?;
        Ok(self.leader().ok_or("no leader")?)
    }

    /// Sends a v3 request to a member, and runs the cluster until that replies.
    fn call(&mut self, id: NodeId, call: Request) -> Result<v3::Reply> {
        self.last_request += 1;
        let request = RequestId(self.last_request);
        let input = Input::Call {
            request,
            call: call.into(),
            admitted: None,
        };
        self.input(id, input)?;
        self.run_until(|cluster| cluster.members[&id].replies.contains_key(&request))?;
        let member = self.members.get_mut(&id).ok_or("it is not running")?;
        let reply = member.replies.remove(&request).ok_or("no reply")??;
        let ReplyBody::V3(outcome) = reply.body else {
            return Err("not a v3 reply".into());
        };
        // A large read can be evaluated on another thread. Only old revisions come from the disk.
        let (result, _) = outcome.evaluate(|_| Err(HistoryLost));
        Ok(result?)
    }

    /// Creates the key with the lease, unless it exists. Returns whether it did.
    fn try_lock(&mut self, id: NodeId, owner: &str) -> Result<bool> {
        let is_absent = v3::Compare {
            keys: KeyRange::new(KEY, b""),
            relation: v3::Relation::Equal,
            target: v3::Target::Create(0),
        };
        let put = v3::Put {
            key: is_absent.keys.key.clone(),
            value: owner.into(),
            lease: LEASE,
            ..v3::Put::default()
        };
        let txn = v3::Txn {
            compare: vec![is_absent],
            success: vec![Op::Put(put)],
            failure: Vec::new(),
        };
        let v3::Reply::Kv(OpResult::Txn { succeeded, .. }) =
            self.call(id, Request::Kv(Op::Txn(txn)))?
        else {
            return Err("not the reply to a transaction".into());
        };
        Ok(succeeded)
    }

    /// A linearizable read.
    fn count_keys(&mut self, id: NodeId) -> Result<i64> {
        let range = Request::Kv(Op::Range(KeyRange::all().into()));
        let v3::Reply::Kv(OpResult::Range { count, .. }) = self.call(id, range)? else {
            return Err("not the reply to a range".into());
        };
        Ok(count)
    }

    fn watch(&mut self, id: NodeId) -> Result {
        let input = Input::WatchV3 {
            stream: 1,
            watch: WatchId(1),
            filter: v3::Watch {
                keys: KeyRange::new(KEY, b""),
                ..v3::Watch::default()
            },
            // In bytes. A real driver returns the credit of each batch that its client has read.
            credit: 1 << 20,
        };
        self.input(id, input)
    }
}

#[test]
fn the_example_runs() -> Result {
    main()
}
