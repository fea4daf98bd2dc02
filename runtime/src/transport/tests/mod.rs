//! Transport tests with two or three members in one process, over loopback sockets.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "tests wait for one kind of arrival"
)]

mod delivery;
mod refusals;
mod tls;

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{Message, MessageBody};
use quorate_core::{BootstrapRecord, DiskId, Index, LogId, MemberIdentity, NodeId, Term};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use super::options::Limits;
use super::peer::Peer;
use super::{Arrival, Lane, PeerTls, Receiver, Transport, TransportOptions};
use crate::identity::Identity;
use crate::metrics::{DropLabel, PeerLabel, PeerMetrics, RefusalLabel};

const TOKEN: &str = "test";

/// The timeout for every wait, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Member {
    socket: UdpSocket,
    identity: Arc<Identity>,
    options: TransportOptions,
    metrics: Arc<PeerMetrics>,
    transport: Option<Transport>,
    arrivals: UnboundedReceiver<Arrival>,
    arrival_sender: UnboundedSender<Arrival>,
}

struct Inbox(UnboundedSender<Arrival>);

impl Receiver for Inbox {
    fn receive(&self, arrival: Arrival) {
        // The test may already have dropped the receiver.
        let _ = self.0.send(arrival);
    }
}

impl Member {
    fn new(name: &str) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let identity = Arc::new(Identity::generate());
        let url = format!("http://{}", socket.local_addr().expect("bound"));
        let me = initial_member(name, &identity, url);
        let (arrival_sender, arrivals) = unbounded_channel();
        let mut options =
            TransportOptions::new(Vec::new(), PeerTls::SelfMade, TOKEN.to_owned(), me);
        options.limits.dial_pause_max = Duration::from_millis(100);
        Self {
            socket,
            identity,
            options,
            metrics: Arc::default(),
            transport: None,
            arrivals,
            arrival_sender,
        }
    }

    /// Sets the disk ID, so that a test controls which member has the lower one.
    fn with_disk(mut self, disk: u128) -> Self {
        let mut identity = (*self.identity).clone();
        identity.disk = DiskId(disk);
        self.identity = Arc::new(identity);
        self.options.me.disk = DiskId(disk);
        self
    }

    fn address(&self) -> SocketAddr {
        self.socket.local_addr().expect("bound")
    }

    fn me(&self) -> MemberIdentity {
        self.options.me.clone()
    }

    fn add_peer(&mut self, peer: MemberIdentity) {
        self.options.peers.insert(peer.name, peer.peer_urls);
    }

    /// Adds a peer without an address, so that it is accepted but never dialed.
    fn add_undialed_peer(&mut self, name: &str) {
        self.options.peers.insert(name.to_owned(), Vec::new());
    }

    fn start(&mut self) {
        let socket = self.socket.try_clone().expect("a second handle");
        self.start_on(vec![socket]);
    }

    fn start_on(&mut self, sockets: Vec<UdpSocket>) {
        let started = Transport::start(
            sockets,
            self.options.clone(),
            Arc::clone(&self.identity),
            Arc::new(Inbox(self.arrival_sender.clone())),
            Arc::clone(&self.metrics),
            Handle::current(),
        );
        self.transport = Some(started.expect("the member starts"));
    }

    fn start_initialized(&mut self, record: &BootstrapRecord) {
        self.start();
        self.initialize(record);
    }

    fn first_peer(&self) -> Arc<Peer> {
        Arc::clone(&self.transport().network.all_peers()[0])
    }

    async fn stop(&mut self) {
        let transport = self.transport.take().expect("started");
        transport.close().await;
    }

    fn transport(&self) -> &Transport {
        self.transport.as_ref().expect("started")
    }

    /// Finishes bootstrap. A member that is not in `record` pretends to be its namesake there.
    fn initialize(&self, record: &BootstrapRecord) {
        let members = record.nodes().map(|(node, member)| (node, member.clone()));
        let (own, peers): (BTreeMap<_, _>, _) =
            members.partition(|(_, member)| member.name == self.options.me.name);
        let node = own.into_keys().next().expect("its name is listed");
        self.transport().initialize(record, node, &peers);
    }

    fn limits(&mut self) -> &mut Limits {
        &mut self.options.limits
    }

    fn send(&self, to: NodeId, number: u64) {
        self.transport().send(to, message(number));
    }

    /// Returns the first arrival for which `want` returns a value, and drops those before it.
    async fn next<T>(&mut self, mut want: impl FnMut(Arrival) -> Option<T>) -> T {
        let name = self.options.me.name.clone();
        let next = async {
            loop {
                let arrival = self.arrivals.recv().await.expect("the sender is here too");
                if let Some(found) = want(arrival) {
                    return found;
                }
            }
        };
        let next = timeout(TIMEOUT, next).await;
        next.unwrap_or_else(|_| panic!("{name} received nothing"))
    }

    async fn next_message(&mut self) -> (NodeId, u64) {
        self.next(|arrival| match arrival {
            Arrival::Message {
                from,
                message: PeerMessage::Raft(message),
                ..
            } => Some((from, message.term.0)),
            _ => None,
        })
        .await
    }

    async fn next_handshake(&mut self) -> (u64, MemberIdentity) {
        self.next(|arrival| match arrival {
            Arrival::Handshake {
                challenge,
                initial_member,
            } => Some((challenge, initial_member)),
            _ => None,
        })
        .await
    }

    async fn next_unreachable(&mut self) -> NodeId {
        self.next(|arrival| match arrival {
            Arrival::Unreachable { peer } => Some(peer),
            _ => None,
        })
        .await
    }

    fn is_connected(&self, name: &str) -> bool {
        let peers = self.transport().network.all_peers();
        let mut peers = peers.into_iter().filter(|peer| peer.name == name);
        peers.any(|peer| peer.member().is_some())
    }

    async fn wait_connected(&self, name: &str) {
        until(|| self.is_connected(name)).await;
    }

    fn refused(&self, reason: &'static str, by: &'static str) -> u64 {
        let label = RefusalLabel { reason, by };
        self.metrics.refused.get_or_create(&label).get()
    }

    async fn wait_refused(&self, reason: &'static str, by: &'static str) {
        let refused = timeout(TIMEOUT, async {
            while self.refused(reason, by) == 0 {
                sleep(TICK).await;
            }
        });
        if refused.await.is_err() {
            panic!("{reason} by {by} is not among {:?}", self.metrics.refused);
        }
    }

    fn shows_connected(&self, name: &str) -> bool {
        let label = PeerLabel {
            peer: name.to_owned(),
        };
        self.metrics.connected.get_or_create(&label).get() == 1
    }

    fn dropped(&self, queue: &'static str, reason: &'static str) -> u64 {
        let label = DropLabel { queue, reason };
        self.metrics.dropped.get_or_create(&label).get()
    }
}

const TICK: Duration = Duration::from_millis(2);

async fn until(mut condition: impl FnMut() -> bool) {
    in_time(async {
        while !condition() {
            sleep(TICK).await;
        }
    })
    .await;
}

async fn in_time<T>(future: impl IntoFuture<Output = T>) -> T {
    timeout(TIMEOUT, future).await.expect("it ends in time")
}

fn initial_member(name: &str, identity: &Identity, url: String) -> MemberIdentity {
    MemberIdentity {
        name: name.to_owned(),
        peer_urls: vec![url],
        disk: identity.disk,
        key: identity.public_key().expect("a key"),
    }
}

fn message(number: u64) -> Message {
    Message {
        bootstrap: 1,
        from_disk: DiskId(1),
        to_disk: DiskId(2),
        term: Term(number),
        body: MessageBody::PreVote {
            last: LogId {
                term: Term(1),
                index: Index(1),
            },
        },
    }
}

fn record(members: &[&Member]) -> BootstrapRecord {
    let initial_members = members.iter().map(|member| member.me()).collect();
    BootstrapRecord::new(TOKEN.to_owned(), initial_members)
}

fn id(record: &BootstrapRecord, member: &Member) -> NodeId {
    record
        .node_of(member.options.me.disk)
        .expect("an initial member")
}

fn initialized<const N: usize>(names: [&str; N]) -> ([Member; N], BootstrapRecord) {
    let mut members = names.map(Member::new);
    introduce(&mut members);
    let record = start_cluster(members.each_mut());
    (members, record)
}

fn introduce(members: &mut [Member]) {
    let initial_members: Vec<_> = members.iter().map(Member::me).collect();
    for member in members {
        let name = member.me().name;
        for other in initial_members.iter().filter(|other| other.name != name) {
            member.add_peer(other.clone());
        }
    }
}

/// Checks that messages pass in both directions. Retries, because simultaneous dials can lose one.
async fn check_connected(a: &mut Member, b: &mut Member, record: &BootstrapRecord) {
    check_delivery(a, b, record).await;
    check_delivery(b, a, record).await;
}

async fn check_delivery(from: &Member, to: &mut Member, record: &BootstrapRecord) {
    let (sender, receiver) = (id(record, from), id(record, to));
    let delivery = async {
        let mut number = 1_000_000;
        loop {
            number += 1;
            from.send(receiver, number);
            let again = Duration::from_millis(50);
            let delivery = timeout(again, async {
                while to.next_message().await != (sender, number) {}
            });
            if delivery.await.is_ok() {
                return;
            }
        }
    };
    in_time(delivery).await;
}

/// Two members of which only B knows the other's address.
fn pair_dialed_by_b(disk_a: u128, disk_b: u128) -> (Member, Member) {
    let mut a = Member::new("a").with_disk(disk_a);
    let mut b = Member::new("b").with_disk(disk_b);
    a.add_undialed_peer("b");
    b.add_peer(a.me());
    (a, b)
}

/// Starts `members` as one cluster.
fn start_cluster<const N: usize>(members: [&mut Member; N]) -> BootstrapRecord {
    let record = record(&members.each_ref().map(|it| &**it));
    for member in members {
        member.start_initialized(&record);
    }
    record
}
