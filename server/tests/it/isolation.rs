//! Tests that Raft and the probes keep running whatever clients do, and that clients cannot exhaust
//! the metrics port.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, RwLock};
use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_harness::Wait;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use crate::support::client::Client;
use crate::support::cluster::{Cluster, TIMEOUT, free_port};
use crate::support::harness::TestServer;
use crate::support::http2::{
    END_HEADERS, END_STREAM, HEADERS, RST_STREAM, SETTINGS, WINDOW_UPDATE, frame, opening,
};

const LIVENESS: [&str; 2] = ["/livez", "/health?exclude=NOSPACE&serializable=true"];

const BLOCKING_THREADS: usize = 2;

/// A member in this process, with a runtime for its clients that the test can block.
struct Member {
    server: TestServer,
    clients: Runtime,
}

impl Member {
    fn start(position: usize, peers: &[SocketAddr], workers: usize) -> Self {
        let urls = peers.iter().enumerate();
        let urls: Vec<_> = urls.map(|(n, at)| format!("m{n}=http://{at}")).collect();
        let flags = [
            format!("--name=m{position}"),
            format!("--initial-cluster={}", urls.join(",")),
            format!("--listen-peer-urls=http://{}", peers[position]),
            format!("--initial-advertise-peer-urls=http://{}", peers[position]),
            format!("--worker-threads={workers}"),
            "--listen-metrics-urls=http://127.0.0.1:0".to_owned(),
            "--heartbeat-interval=100".to_owned(),
            "--election-timeout=1500".to_owned(),
        ];
        let clients = Builder::new_multi_thread()
            .worker_threads(workers)
            .max_blocking_threads(BLOCKING_THREADS)
            .enable_all()
            .build()
            .expect("threads");
        let server = clients.block_on(TestServer::start(&flags.each_ref().map(String::as_str)));
        Self { server, clients }
    }

    /// This member's term, and whether it leads.
    async fn role(&self) -> (u64, bool) {
        let vars = self.server.get("/debug/vars").await.document();
        let metrics = self.server.get("/metrics").await.body;
        let term = vars["quorate"]["raft"]["term"].as_u64().expect("a term");
        (term, metrics.contains("\netcd_server_is_leader 1\n"))
    }

    /// Blocks every thread of the client runtime until the write lock on `gate` is released.
    async fn block(&self, workers: usize, gate: &Arc<RwLock<()>>) {
        let (blocked, mut count) = mpsc::unbounded_channel();
        for thread in 0..workers + BLOCKING_THREADS {
            let (blocked, gate) = (blocked.clone(), Arc::clone(gate));
            let block = move || {
                blocked.send(()).expect("the test waits");
                drop(gate.read());
            };
            if thread < workers {
                self.clients.spawn(async move { block() });
            } else {
                self.clients.spawn_blocking(block);
            }
            timeout(TIMEOUT, count.recv()).await.expect("a free thread");
        }
    }
}

async fn status(address: SocketAddr, target: &str) -> u16 {
    let mut client = Client::connect(address).await;
    client.get(target).await.status
}

/// Blocks all client threads of the leader for five seconds, and checks that it still answers
/// probes, commits writes and keeps its term. This is not async, because a runtime cannot be
/// dropped inside another.
fn block_the_leader(workers: usize) {
    let test = Builder::new_current_thread().enable_all().build();
    let test = test.expect("a runtime");
    let peers = [(); 3].map(|()| free_port());
    let starting =
        [0, 1, 2].map(|position| thread::spawn(move || Member::start(position, &peers, workers)));
    let members = starting.map(|it| it.join().expect("the member starts"));
    let roles = || join_all(members.iter().map(Member::role));
    let elected = || async {
        let roles = roles().await;
        let leader = roles.iter().position(|&(_, is_leader)| is_leader)?;
        let (leader_term, _) = roles[leader];
        let is_known = roles.iter().all(|&(term, _)| term == leader_term);
        is_known.then_some((roles, leader))
    };
    let elected = test.block_on(Wait::up_to(TIMEOUT).until("a leader", elected));
    let (before, leader) = elected.expect("an election");
    let (leader, follower) = (&members[leader], &members[(leader + 1) % 3]);
    let metrics = leader.server.metrics.expect("an address");

    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write().expect("an unused lock");
    let (mut waiting, mut probed) = test.block_on(async {
        leader.block(workers, &gate).await;
        let end = Instant::now() + Duration::from_secs(5);
        let mut waiting = leader.server.client().await;
        waiting.send_request("GET", "/version", &[], "").await;
        let mut probed = leader.server.client().await;
        assert_eq!(probed.get("/livez").await.body, "ok");
        while Instant::now() < end {
            for probe in LIVENESS {
                assert_eq!(status(metrics, probe).await, 200, "{probe}");
                let mut client = leader.server.client().await;
                let close = [("Connection", "close")];
                let response = client.ask_with("GET", probe, &close, "").await;
                assert_eq!(response.status, 200, "{probe} on the client port");
                assert!(client.is_closed().await);
            }
            assert_eq!(status(metrics, "/metrics").await, 200);
            let written = follower.server.put("/v2/keys/k", "value=v").await;
            assert!(written.status < 300, "{written:?}");
        }
        assert!(waiting.is_quiet().await, "a client thread was running");
        (waiting, probed)
    });
    drop(closed);

    test.block_on(async {
        assert_eq!(waiting.answer(true).await.status, 200);
        assert_eq!(probed.get("/v2/keys/k").await.status, 200);
        assert_eq!(roles().await, before, "there was an election");
    });
    for Member { server, clients } in members {
        test.block_on(server.stop());
        drop(clients);
    }
}

#[test]
fn a_leader_with_one_blocked_client_thread_stays_leader_and_live() {
    block_the_leader(1);
}

#[test]
fn a_leader_with_three_blocked_client_threads_stays_leader_and_live() {
    block_the_leader(3);
}

/// Starts one member as a process, and returns its metrics address.
async fn with_metrics_port() -> (Cluster, SocketAddr) {
    let address = free_port();
    let flag = format!("--listen-metrics-urls=http://{address}");
    (Cluster::start(1, &[&flag]).await, address)
}

#[tokio::test]
async fn a_probe_evicts_idle_connections_to_the_metrics_port() {
    let (_member, address) = with_metrics_port().await;
    let mut idle = Vec::new();
    for number in 0..150 {
        let mut client = Client::connect(address).await;
        match number % 3 {
            0 => {}
            1 => {
                client
                    .send(b"GET /livez HTTP/1.1\r\nHost: unfinished")
                    .await
            }
            _ => assert_eq!(client.get("/livez").await.status, 200),
        }
        idle.push(client);
    }
    for probe in LIVENESS {
        assert_eq!(status(address, probe).await, 200, "{probe}");
    }
    assert!(idle[0].is_closed().await, "the oldest is still open");
    assert_eq!(idle[149].get("/livez").await.status, 200);
}

/// HTTP/2 requests for `/metrics` on one connection, with no window for their responses.
struct UnreadScrapes {
    stream: TcpStream,
    unanswered: BTreeSet<u32>,
    /// Those that are answered with 200, each of which the server must hold until it is read.
    served: usize,
}

impl UnreadScrapes {
    /// Sends all at once, whatever the server's settings say.
    async fn send(address: SocketAddr, requests: u32) -> Self {
        let unanswered = BTreeSet::from_iter((0..requests).map(|number| 2 * number + 1));
        // SETTINGS_INITIAL_WINDOW_SIZE is 0.
        let mut out = opening(&[0, 4, 0, 0, 0, 0]);
        for &id in &unanswered {
            // In HPACK: GET, http, the path `/metrics` and the authority `a`.
            let get = b"\x82\x86\x04\x08/metrics\x01\x01a";
            out.extend(frame(HEADERS, END_STREAM | END_HEADERS, id, get));
        }
        let mut stream = TcpStream::connect(address).await.expect("a connection");
        stream.write_all(&out).await.expect("the server reads");
        Self {
            stream,
            unanswered,
            served: 0,
        }
    }

    /// Reads frames until all requests are answered, the connection ends, or it stays silent for
    /// `silence`.
    async fn read(&mut self, silence: Duration) -> Result<(), Elapsed> {
        /// `:status: 200` in HPACK's static table.
        const STATUS_200: u8 = 0x88;

        let mut header = [0; 9];
        while !self.unanswered.is_empty()
            && timeout(silence, self.stream.peek(&mut [0])).await?.is_ok()
            && self.stream.read_exact(&mut header).await.is_ok()
        {
            let [a, b, c, kind, _, id @ ..] = header;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            let read = self.stream.read_exact(&mut payload).await;
            read.expect("a whole frame");
            let is_answer = matches!(kind, HEADERS | RST_STREAM);
            if is_answer && self.unanswered.remove(&u32::from_be_bytes(id)) {
                self.served += usize::from(kind == HEADERS && payload[0] == STATUS_200);
            }
        }
        Ok(())
    }

    async fn open_windows(&mut self) {
        let window = (1_u32 << 30).to_be_bytes();
        let streams = frame(SETTINGS, 0, 0, &[&[0, 4][..], &window].concat());
        let out = [streams, frame(WINDOW_UPDATE, 0, 0, &window)].concat();
        self.stream.write_all(&out).await.expect("the server reads");
    }
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn unread_metrics_are_bounded_on_the_metrics_port() {
    let (_member, address) = with_metrics_port().await;
    let mut scrapes = UnreadScrapes::send(address, 1000).await;
    scrapes.read(TIMEOUT).await.expect("a response to each");
    assert_eq!(scrapes.served, 4);
    for target in ["/livez", "/metrics"] {
        assert_eq!(status(address, target).await, 200, "{target}");
    }
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn unread_metrics_on_a_client_port_fit_the_budget_and_the_rest_waits() {
    const BUDGET: usize = 16 << 20;
    const REQUESTS: u32 = 400;

    let member = Cluster::start(1, &[&format!("--client-memory-bytes={BUDGET}")]).await;
    let length = member.get(0, "/metrics").await.body.len();
    assert!(REQUESTS as usize * length > 2 * BUDGET, "too few requests");
    let mut scrapes = UnreadScrapes::send(member.addresses()[0], REQUESTS).await;
    let read = scrapes.read(Duration::from_secs(10)).await;
    let held = scrapes.served;
    assert!(
        held > 0 && held * length < BUDGET,
        "{held} of {length} bytes"
    );
    assert!(read.is_err(), "no request is held back");

    let waiting = scrapes.unanswered.len();
    scrapes.open_windows().await;
    scrapes.read(TIMEOUT).await.expect("a response to each");
    assert_eq!(scrapes.served - held, waiting);
}
