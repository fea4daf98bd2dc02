//! Connections with a wrong identity or malformed input are refused.

use std::net::Ipv4Addr;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint};
use quorate_core::membership::{
    ClusterFormat, ClusterSecret, PeerDirectory, PeerId, UPGRADE_ADVICE,
};

use super::*;
use crate::transport::admission::voucher;
use crate::transport::endpoint::transport_config;
use crate::transport::hello::{Extension, Hello, Role, encode_and_sign, exchange};
use crate::transport::link::Kind;
use crate::transport::refusal::Failure;
use crate::transport::tls::Credentials;

struct RawClient {
    endpoint: Endpoint,
    client: Arc<QuicClientConfig>,
    identity: Identity,
    hello: Hello,
}

impl RawClient {
    /// Creates a client that would be accepted as `b` if it followed the protocol.
    fn new(target: &Member) -> Self {
        let endpoint = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).expect("a port");
        let credentials = Credentials::load(PeerTls::SelfMade, Default::default()).expect("made");
        let identity = Identity::generate();
        let mut hello = target.transport().network.hello(None);
        hello.to = Some("a".to_owned());
        hello.extension = Extension::default();
        hello.sender = initial_member("b", &identity, "http://127.0.0.1:1".to_owned());
        hello.run += 1;
        hello.cluster = None;
        Self {
            endpoint,
            client: credentials.configs().client,
            identity,
            hello,
        }
    }

    async fn connect(&self, to: &Member) -> Result<Connection, ConnectionError> {
        let mut config = ClientConfig::new(self.client.clone());
        config.transport_config(transport_config(&Limits::default()));
        let connecting = self.endpoint.connect_with(config, to.address(), "quorate");
        in_time(connecting.expect("the connection attempt starts")).await
    }

    async fn open(&self, to: &Member) -> Connection {
        self.connect(to).await.expect("the connection is accepted")
    }

    fn signed_hello(&self, connection: &Connection, role: Role) -> Vec<u8> {
        encode_and_sign(connection, role, &self.hello, &self.identity).expect("signed")
    }

    async fn exchange_hello(&self, to: &Member) -> (Connection, Result<Hello, Failure>) {
        let connection = self.open(to).await;
        let hello = exchange(&connection, Role::Dialer, &self.hello, &self.identity);
        let hello = in_time(hello).await;
        (connection, hello)
    }

    async fn authenticate(&self, to: &Member) -> Connection {
        let (connection, hello) = self.exchange_hello(to).await;
        hello.expect("the connection is accepted");
        connection
    }
}

async fn send_and_wait_for_close(connection: &Connection, bytes: &[u8]) {
    let (mut send, _receive) = connection.open_bi().await.expect("a stream opens");
    // The connection may be refused before all is written.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let _ = connection.closed().await;
}

/// Two connected members, which must keep working whatever a third party sends to `a`.
async fn connected_pair() -> ([Member; 2], BootstrapRecord) {
    let mut members = ["a", "c"].map(Member::new);
    introduce(&mut members);
    let [a, c] = &mut members;
    a.add_undialed_peer("b");
    a.limits().hello_timeout = Duration::from_millis(300);
    let record = start_cluster([&mut *a, &mut *c]);
    check_connected(a, c, &record).await;
    (members, record)
}

/// Waits for the connection to close, and returns the reason as text.
async fn close_message(connection: &Connection) -> String {
    in_time(connection.closed()).await.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_valid_hello_is_accepted() {
    let ([mut a, mut c], record) = connected_pair().await;
    let raw_client = RawClient::new(&a);
    let (connection, hello) = raw_client.exchange_hello(&a).await;
    let hello = hello.expect("nothing is wrong with it");
    assert_eq!(hello.sender, a.me());
    assert_eq!(hello.cluster, Some(record.hash()));
    check_connected(&mut a, &mut c, &record).await;
    assert_eq!(connection.close_reason(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_hello_is_refused_with_its_reason() {
    type Change = fn(&mut Hello, &Member);
    let cases: [(&str, &str, Change); 10] = [
        ("token", "--initial-cluster-token", |hello, _| {
            hello.token = "other".to_owned();
        }),
        ("cluster", "cluster ID mismatch", |hello, _| {
            hello.cluster = Some(1);
        }),
        ("signature", "not signed", |hello, _| {
            hello.sender.key = Identity::generate().public_key().expect("a key");
        }),
        ("identity", "a copy of the data directory", |hello, a| {
            hello.sender.disk = a.me().disk;
        }),
        ("identity", "not its identity", |hello, a| {
            let peers = a.transport().network.all_peers();
            let c = peers.iter().find_map(|peer| peer.member());
            hello.sender.disk = c.expect("c is connected").disk;
            hello.sender.name = "c".to_owned();
        }),
        ("identity", "not a member known to a", |hello, _| {
            hello.sender.name = "nobody".to_owned();
        }),
        ("identity", "also named a", |hello, _| {
            hello.sender.name = "a".to_owned();
        }),
        ("version", UPGRADE_ADVICE, |hello, _| {
            (hello.protocol.lowest, hello.protocol.highest) = (1, 6);
        }),
        ("version", UPGRADE_ADVICE, |hello, _| {
            (hello.formats.lowest, hello.formats.highest) = (3, 4);
        }),
        ("version", "upgrade the older member", |_, a| {
            let newer = ClusterFormat(ClusterFormat::MAX.0 + 1);
            a.transport().set_state(newer, true);
        }),
    ];
    for (reason, part, change) in cases {
        let ([mut a, mut c], record) = connected_pair().await;
        let mut raw_client = RawClient::new(&a);
        change(&mut raw_client.hello, &a);
        let (connection, _) = raw_client.exchange_hello(&a).await;
        a.wait_refused(reason, "this").await;
        let message = close_message(&connection).await;
        assert!(message.contains(part), "{part} is not in: {message}");
        check_connected(&mut a, &mut c, &record).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hello_of_another_connection_or_role_is_refused() {
    let ([mut a, mut c], record) = connected_pair().await;
    let raw_client = RawClient::new(&a);
    let first = raw_client.open(&a).await;
    let second = raw_client.open(&a).await;
    let replayed = raw_client.signed_hello(&first, Role::Dialer);
    send_and_wait_for_close(&second, &replayed).await;
    until(|| a.refused("signature", "this") == 1).await;
    let third = raw_client.open(&a).await;
    let reflected = raw_client.signed_hello(&third, Role::Acceptor);
    send_and_wait_for_close(&third, &reflected).await;
    until(|| a.refused("signature", "this") == 2).await;
    check_connected(&mut a, &mut c, &record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_for_a_hello_is_refused() {
    let ([mut a, mut c], record) = connected_pair().await;
    let raw_client = RawClient::new(&a);
    let too_long = [Kind::Hello.byte(), 0xff, 0xff, 0xff, 0xff, 1, 2, 3];
    let undecodable = [&[Kind::Hello.byte(), 4, 0, 0, 0, 7, 7, 1, 1][..], &[0; 64]].concat();
    let cases: [&[u8]; 5] = [b"", b"GET / HTTP/1.1\r\n", b"h", &too_long, &undecodable];
    for (count, bytes) in (1..).zip(cases) {
        let connection = raw_client.open(&a).await;
        send_and_wait_for_close(&connection, bytes).await;
        until(|| a.refused("malformed", "this") == count).await;
    }
    let later = [&[Kind::Hello.byte(), 2, 0, 0, 0, 9, 9][..], &[0; 64]].concat();
    let connection = raw_client.open(&a).await;
    send_and_wait_for_close(&connection, &later).await;
    a.wait_refused("version", "this").await;
    check_connected(&mut a, &mut c, &record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_hello_times_out() {
    let ([mut a, mut c], record) = connected_pair().await;
    let raw_client = RawClient::new(&a);
    let connection = raw_client.open(&a).await;
    a.wait_refused("hello_timeout", "this").await;
    assert!(close_message(&connection).await.contains("no hello"));
    let connection = raw_client.open(&a).await;
    let (mut send, _receive) = connection.open_bi().await.expect("a stream opens");
    send.write_all(b"h").await.expect("the stream accepts data");
    until(|| a.refused("hello_timeout", "this") == 2).await;
    check_connected(&mut a, &mut c, &record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_on_a_stream_ends_the_connection() {
    let ([mut a, mut c], record) = connected_pair().await;
    let raw_client = RawClient::new(&a);
    let mut flipped = quorate_core::codec::encode_message(&message(1));
    *flipped.last_mut().expect("bytes") ^= 1;
    let no_kind = quorate_core::codec::encode_frame(b'x', &7_u8);
    let no_control = quorate_core::codec::encode_frame(b'c', &77_u8);
    let too_long = [1, b'm', 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
    let cases: [(u8, &[u8]); 8] = [
        (b'x', b""),
        (b'h', b""),
        (b'r', b"\x09garbage and more"),
        (b'r', &flipped),
        (b'r', &no_kind),
        (b'r', &no_control),
        (b'r', &too_long),
        (b'f', &too_long),
    ];
    for (count, (kind, bytes)) in (1..).zip(cases) {
        let connection = raw_client.authenticate(&a).await;
        let mut stream = connection.open_uni().await.expect("a stream opens");
        let _ = stream.write_all(&[&[kind], bytes].concat()).await;
        let message = close_message(&connection).await;
        until(|| a.refused("malformed", "this") == count).await;
        assert!(!message.is_empty());
    }
    // A bidirectional stream must be a snapshot, and a second `r` stream is never allowed.
    let connection = raw_client.authenticate(&a).await;
    send_and_wait_for_close(&connection, b"x").await;
    until(|| a.refused("malformed", "this") == 9).await;
    let connection = raw_client.authenticate(&a).await;
    for _ in 0..2 {
        let mut stream = connection.open_uni().await.expect("a stream opens");
        stream
            .write_all(b"r")
            .await
            .expect("the stream accepts data");
        // Keep the stream open; dropping it would finish it.
        std::mem::forget(stream);
    }
    until(|| a.refused("malformed", "this") == 10).await;
    check_connected(&mut a, &mut c, &record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_alpn_is_refused() {
    let ([mut a, mut c], record) = connected_pair().await;
    let mut raw_client = RawClient::new(&a);
    for alpn in [Some(b"h3".to_vec()), None] {
        let made = rcgen::generate_simple_self_signed(vec!["x".to_owned()]).expect("made");
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).expect("a certificate");
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("TLS 1.3");
        let mut tls = tls.with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = alpn.into_iter().collect();
        let client = QuicClientConfig::try_from(tls).expect("TLS 1.3");
        raw_client.client = Arc::new(client);
        let error = raw_client.connect(&a).await.map(|_| ());
        error.expect_err("it is refused");
    }
    until(|| a.refused("alpn", "this") == 2).await;
    check_connected(&mut a, &mut c, &record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_count_a_refusal() {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    b.options.token = "other".to_owned();
    a.start();
    b.start();
    a.wait_refused("token", "this").await;
    b.wait_refused("token", "peer").await;
    let dials_failed = b.first_peer().counts.dials_failed.get();
    assert!(dials_failed > 0 || !b.is_connected("a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_that_leads_to_another_member_is_refused() {
    let mut a = Member::new("a");
    let mut b = Member::new("b");
    let mut wrong = Member::new("c").me();
    wrong.peer_urls = b.me().peer_urls;
    a.add_peer(b.me());
    a.add_peer(wrong);
    b.add_undialed_peer("a");
    a.start();
    b.start();
    a.wait_connected("b").await;
    b.wait_refused("identity", "this").await;
    until(|| a.refused("identity", "peer") > 2).await;
    assert!(a.shows_connected("b"));
    // A URL that points at the member itself is refused too.
    let mut itself = Member::new("d");
    let mut own = itself.me();
    own.name = "a".to_owned();
    itself.add_peer(own);
    itself.start();
    itself.wait_refused("identity", "this").await;
    assert!(a.is_connected("b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_datagrams_are_ignored() {
    let ([mut a, mut c], record) = connected_pair().await;
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let mut state = 7_u64;
    for number in 0..10_000_u64 {
        let mut datagram = Vec::with_capacity(1200);
        while datagram.len() < 1200 {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            datagram.extend_from_slice(&(state ^ (state >> 29)).to_le_bytes());
        }
        if number % 2 == 0 {
            // Make the header look like a QUIC Initial packet.
            datagram[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
        }
        datagram.truncate(usize::try_from(state % 1200).expect("small").max(1));
        // Losing some to a full socket buffer is fine.
        let _ = socket.send_to(&datagram, a.address());
        if number % 1000 == 0 {
            check_connected(&mut a, &mut c, &record).await;
        }
    }
    check_connected(&mut a, &mut c, &record).await;
    // New connections are still accepted.
    let raw_client = RawClient::new(&a);
    until(|| a.transport().network.handshakes.available_permits() > 0).await;
    raw_client.authenticate(&a).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_connections_are_limited() {
    let mut a = Member::new("a");
    a.add_undialed_peer("b");
    a.limits().handshakes = 4;
    a.start();
    let raw_client = RawClient::new(&a);
    let mut held = Vec::new();
    for _ in 0..4 {
        held.push(raw_client.open(&a).await);
    }
    let fifth = raw_client.connect(&a).await.map(|_| ());
    fifth.expect_err("the limit is reached");
    assert!(a.dropped("handshake", "full") > 0);
    let gone = held.pop().expect("four");
    gone.close(0_u32.into(), b"");
    until(|| a.transport().network.handshakes.available_permits() > 0).await;
    let (_connection, hello) = raw_client.exchange_hello(&a).await;
    hello.expect("below the limit, a retry validates the address");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn at_the_limit_a_new_address_evicts_a_connection_of_the_busiest_one() {
    let mut a = Member::new("a");
    a.add_undialed_peer("b");
    a.limits().handshakes = 4;
    a.limits().hello_timeout = 2 * TIMEOUT;
    a.start();
    let (crowd, mut held) = (RawClient::new(&a), Vec::new());
    for _ in 0..4 {
        held.push(crowd.open(&a).await);
    }
    let mut newcomer = RawClient::new(&a);
    newcomer.endpoint = Endpoint::client(([127, 0, 0, 2], 0).into()).expect("a port");
    newcomer.authenticate(&a).await;
    in_time(held[0].closed()).await;
    assert!(held[1..].iter().all(|it| it.close_reason().is_none()));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_exchange_messages_while_the_handshake_thread_is_blocked() {
    let (mut members, record) = initialized(["a", "c"]);
    let [a, c] = &mut members;
    // Simultaneous dials end with the connection from the lower disk ID, unless that one is late.
    until(|| {
        let dialed = [&*a, &*c].map(|member| {
            let network = &member.transport().network;
            let link = network.all_peers().first()?.member()?;
            let has_no_handshakes =
                network.handshakes.available_permits() == network.limits.handshakes;
            has_no_handshakes.then_some(link.dialed)
        });
        matches!(dialed, [Some(first), Some(second)] if first != second)
    })
    .await;
    check_connected(a, c, &record).await;

    let mut releases = Vec::new();
    for member in [&*a, &*c] {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (blocked, is_blocked) = tokio::sync::oneshot::channel();
        let thread = member.transport().handshake_thread.handle();
        thread.spawn(async move {
            // The promotion of a connection may be queued behind this task.
            tokio::task::yield_now().await;
            blocked.send(()).expect("the test waits");
            let _ = released.recv();
        });
        is_blocked.await.expect("the thread runs");
        releases.push(release);
    }
    let (unknown_client, address) = (RawClient::new(a), a.address());
    let config = ClientConfig::new(unknown_client.client.clone());
    let connecting = unknown_client
        .endpoint
        .connect_with(config, address, "quorate");
    let mut connecting = connecting.expect("the connection attempt starts");
    let noise = UdpSocket::bind("127.0.0.1:0").expect("a port");
    for _ in 0..20 {
        (0..20).for_each(|_| drop(noise.send_to(&[0x40; 1200], address)));
        check_connected(a, c, &record).await;
    }
    let early = timeout(Duration::from_millis(100), &mut connecting).await;
    assert!(early.is_err(), "the handshake ran on another thread");
    drop(releases);
    let connected = in_time(connecting).await;
    connected.expect("the handshake completes");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_member_needs_a_voucher_for_its_own_key() {
    let ([mut a, c], record) = connected_pair().await;
    // Only c has the secret at first, as if a had missed the activation.
    let secret = ClusterSecret([7; 32]);
    let mut directory = PeerDirectory::default();
    directory.peers.insert(id(&record, &a), a.me());
    directory.secret = Some(secret);
    c.transport().update(&directory);
    let network = &a.transport().network;
    until(|| {
        network
            .roster()
            .state
            .entries()
            .iter()
            .any(|it| it.secret.is_some())
    })
    .await;

    let mut raw_client = RawClient::new(&a);
    raw_client.hello.cluster = Some(record.hash());
    let node = NodeId(9);
    let own = PeerId::new(node, &raw_client.hello.sender);
    let mut exchange_hello = async |voucher| {
        let node = Some(node);
        raw_client.hello.extension = Extension {
            node,
            voucher,
            ..Extension::default()
        };
        raw_client.exchange_hello(&a).await.0
    };
    let wrong_secret = voucher(ClusterSecret([8; 32]), &own);
    let mut other = own;
    other.key = [1; 32];
    let wrong_key = voucher(secret, &other);
    for invalid in [None, Some(wrong_secret), Some(wrong_key)] {
        let reason = close_message(&exchange_hello(invalid).await).await;
        assert!(reason.contains("not a member"), "{reason}");
    }
    let valid = Some(voucher(secret, &own));
    a.transport().set_state(ClusterFormat::MIN, true);
    close_message(&exchange_hello(valid.clone()).await).await;
    assert!(
        a.transport().network.roster().get(node).is_none(),
        "it has a leader"
    );
    a.transport().set_state(ClusterFormat::MIN, false);
    let connection = exchange_hello(valid).await;
    a.next(|it| matches!(it, Arrival::Connected { peer, .. } if peer == node).then_some(()))
        .await;
    drop(connection);
    until(|| a.transport().network.roster().get(node).is_none()).await;
}
