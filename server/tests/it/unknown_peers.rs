//! Tests of non-members that reach the peer port.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quinn::crypto::rustls::QuicClientConfig;
use quorate_tls::AnyServer;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::time::timeout;

use crate::support::cluster::{Cluster, TIMEOUT, write};
use crate::support::process::{command, spawn};

#[tokio::test]
async fn members_of_another_token_are_refused_and_counted() {
    let cluster = Cluster::start(3, &[]).await;
    let scratch = crate::support::harness::Scratch::new();
    let peers = format!("m0={},m9=http://127.0.0.1:1", cluster.peer_url(0));
    let mut unknown_peer = command(
        &scratch.join("data"),
        &[
            "--name=m9",
            "--listen-peer-urls=http://127.0.0.1:0",
            "--initial-advertise-peer-urls=http://127.0.0.1:1",
            "--initial-cluster-token=another",
            &format!("--initial-cluster={peers}"),
        ],
    );
    let unknown_peer = spawn(unknown_peer.stderr(std::process::Stdio::null()));
    let name = "quorate_peer_refused_total{reason=\"token\",by=\"this\"}";
    let counted = async || cluster.metric_is_nonzero(0, name).await;
    cluster.eventually(name, counted).await;
    drop(unknown_peer);
    write(&cluster, "k").await;
}

/// Dials a peer port with `alpn`, sends `hello` if accepted, and returns why the connection ended.
async fn dial(at: SocketAddr, alpn: &[u8], hello: &[u8]) -> quinn::ConnectionError {
    let provider = rustls::crypto::ring::default_provider();
    let verifier = Arc::new(AnyServer::default());
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let generated = rcgen::generate_simple_self_signed(vec!["x".to_owned()]).expect("made");
    let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let tls = tls.with_client_auth_cert(vec![generated.cert.der().clone()], key.into());
    let mut tls = tls.expect("a certificate and its key");
    tls.alpn_protocols = vec![alpn.to_vec()];
    let tls = QuicClientConfig::try_from(tls).expect("TLS 1.3");
    let config = quinn::ClientConfig::new(Arc::new(tls));
    let local_address = SocketAddr::from(([127, 0, 0, 1], 0));
    let endpoint = quinn::Endpoint::client(local_address).expect("a socket");
    let dialing = endpoint
        .connect_with(config, at, "x")
        .expect("it is dialed");
    let connection = match dialing.await {
        Ok(connection) => connection,
        Err(error) => return error,
    };
    // The connection may already be closed, which is the expected result.
    if let Ok((mut stream, _reply)) = connection.open_bi().await {
        let _ = stream.write_all(hello).await;
        let _ = stream.finish();
    }
    connection.closed().await
}

#[tokio::test]
async fn raw_quic_clients_are_refused_and_counted() {
    let cluster = Cluster::start(3, &[]).await;
    for (alpn, hello, reason) in [
        (&b"h3"[..], &b""[..], "alpn"),
        (b"quorate/1", b"hello, who are you?", "malformed"),
    ] {
        let dialed = timeout(TIMEOUT, dial(cluster.peer_address(0), alpn, hello)).await;
        let error = dialed.expect("an unknown peer is refused");
        let name = format!("quorate_peer_refused_total{{reason=\"{reason}\",by=\"this\"}}");
        let counted = async || cluster.metric_is_nonzero(0, &name).await;
        cluster
            .eventually(&format!("{name} after {error}"), counted)
            .await;
    }
    write(&cluster, "k").await;
}

/// Sends garbage datagrams, some of which look like QUIC Initial packets, until `end` is set.
fn send_garbage(at: SocketAddr, end: &AtomicBool) -> u64 {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let (mut datagram, mut sent) = ([0_u8; 1200], 0_u64);
    while !end.load(Ordering::Relaxed) {
        for _ in 0..100 {
            sent += 1;
            // The first byte of a QUIC Initial packet, of a short-header packet, or of anything.
            let (first, length) = match sent % 3 {
                0 => (0xc3, 1200),
                1 => (0x40, 40),
                _ => (u8::try_from(sent % 256).unwrap_or_default(), 300),
            };
            let seed = sent.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
            datagram
                .iter_mut()
                .zip(seed.iter().cycle())
                .for_each(|(to, from)| *to = *from);
            datagram[0] = first;
            // QUIC version 1.
            datagram[1..5].copy_from_slice(&[0, 0, 0, 1]);
            let _ = socket.send_to(&datagram[..length], at);
        }
        thread::sleep(Duration::from_millis(10));
    }
    sent
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn garbage_on_the_peer_port_disturbs_no_client() {
    let cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    let end = Arc::new(AtomicBool::new(false));
    let (at, stop) = (cluster.peer_address(leader), Arc::clone(&end));
    let garbage_sender = thread::spawn(move || send_garbage(at, &stop));
    let mut client = cluster.client(leader).await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(2) {
        let response = client.put("/v2/keys/k", "value=x").await;
        assert!(matches!(response.status, 200 | 201), "{}", response.body);
    }
    end.store(true, Ordering::Relaxed);
    assert!(garbage_sender.join().expect("no panic") > 0);
    assert_eq!(cluster.leader().await, leader, "the leader is unchanged");
}
