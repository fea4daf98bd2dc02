//! Tests of client TLS: verification, protocol negotiation and certificate rotation.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_harness::Signal;
use rcgen::{CertificateParams, date_time_ymd};
use rustls::AlertDescription;
use rustls::version::{TLS12, TLS13};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;

use crate::auth::{as_root, create_users_and_roles};
use crate::support::assert_contains;
use crate::support::authority::{Authority, expired, revocation_list};
use crate::support::caller::{HttpConnection, TlsClient, certificates, server_certificate};
use crate::support::harness::Scratch;
use crate::support::process::{Process, check_refused};
use crate::support::tls_files::{BOTH, HTTPS, TlsFiles, borrowed};

#[tokio::test]
async fn http_and_https_share_a_port() {
    let files = TlsFiles::new();
    let server = files.serve(&[BOTH]).await;
    assert_eq!(server.addresses.len(), 1, "one URL in two schemes");
    let plain = server.put("/v2/keys/a", "value=plain").await;
    assert_eq!(plain.status, 201);
    let mut connection = files.tls_client().http(server.address).await;
    let (status, body) = connection.ask("GET", "").await.expect("an answer");
    assert_eq!(status, 200);
    assert!(body.contains("\"value\":\"plain\""), "{body}");
    server.stop().await;
}

#[tokio::test]
async fn a_port_serves_only_the_scheme_of_its_urls() {
    let files = TlsFiles::new();
    let secure = files.serve(&[HTTPS]).await;
    for method in ["GET", "PUT"] {
        let mut client = secure.client().await;
        let response = client.ask(method, "/v2/keys/a", "value=x").await;
        assert_eq!(response.status, 400);
        assert!(response.body.contains("https://"), "{}", response.body);
        assert!(client.is_closed().await);
    }
    let status = files.tls_client().status(secure.address).await;
    assert_eq!(status, 404, "nothing was written without TLS");

    let plain = files.serve(&[]).await;
    let handshake = files.tls_client().connect(plain.address).await;
    assert!(handshake.is_err(), "TLS works on a plaintext port");
    assert_eq!(plain.get("/v2/keys/a").await.status, 404);
}

#[tokio::test]
async fn every_http_version_works_over_every_tls_version() {
    let files = TlsFiles::new();
    let server = files.serve(&[HTTPS]).await;
    for version in [&TLS12, &TLS13] {
        for protocols in [&[][..], &["http/1.1"], &["http/1.1", "h2"]] {
            let mut tls_client = files.tls_client();
            tls_client.version = version;
            tls_client.protocols = protocols.iter().map(|p| p.as_bytes().to_vec()).collect();
            let stream = tls_client.connect(server.address).await.expect("TLS");
            let session = stream.get_ref().1;
            assert_eq!(session.protocol_version(), Some(version.version));
            let mut connection = HttpConnection::handshake(stream).await.expect("HTTP");
            let is_http2 = matches!(connection, HttpConnection::Http2(_));
            assert_eq!(is_http2, protocols.contains(&"h2"), "{protocols:?}");
            // Larger than a TLS record and than the flow-control window.
            let form = format!("value={}", "x".repeat(1 << 20));
            let (status, written) = connection.ask("PUT", &form).await.expect("an answer");
            assert!(status.is_success(), "{written}");
            let (status, read) = connection.ask("GET", "").await.expect("an answer");
            assert_eq!(status, 200);
            assert!(read.contains(&form[6..]), "{version:?} {protocols:?}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn every_client_gets_the_same_limit_on_streams() {
    let files = TlsFiles::new();
    let server = files.serve(&[HTTPS, "--client-memory-bytes=16MiB"]).await;
    for protocols in [&["h2"][..], &["h2", "http/1.1"]] {
        let mut tls_client = files.tls_client();
        tls_client.protocols = protocols.iter().map(|p| p.as_bytes().to_vec()).collect();
        let mut stream = tls_client.connect(server.address).await.expect("TLS");
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.expect("a frame");
        let mut settings = vec![0; head[2].into()];
        stream.read_exact(&mut settings).await.expect("settings");
        // SETTINGS_MAX_CONCURRENT_STREAMS is 3.
        let found = settings.chunks(6).find_map(|it| it.strip_prefix(&[0, 3]));
        assert_eq!(found, Some(&2048_u32.to_be_bytes()[..]), "{protocols:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_required_client_certificate_must_be_valid() {
    let files = TlsFiles::new();
    let (ca, list) = (
        files.flag("trusted-ca-file", "ca"),
        files.flag("client-crl-file", "list"),
    );
    files.replace("list", &revocation_list(7, &files.authority.0));
    let host = "--client-cert-allowed-hostname=localhost";
    let server = files
        .serve(&[HTTPS, "--client-cert-auth", &ca, &list, host])
        .await;

    let sign = |change: fn(&mut CertificateParams)| files.authority.sign("client", change);
    let untrusted_ca = Authority::new("strangers");
    let not_yet_valid: fn(&mut CertificateParams) =
        |params| params.not_before = date_time_ymd(3000, 1, 1);
    let stolen = |params: &mut CertificateParams| params.serial_number = Some(7.into());
    let wrong_host: fn(&mut CertificateParams) = |params| params.subject_alt_names.truncate(1);
    for version in [&TLS12, &TLS13] {
        for (pair, expected) in [
            (None, AlertDescription::CertificateRequired),
            (
                Some(untrusted_ca.sign("client", |_| {})),
                AlertDescription::UnknownCA,
            ),
            (Some(sign(expired)), AlertDescription::CertificateExpired),
            (
                Some(sign(not_yet_valid)),
                AlertDescription::CertificateExpired,
            ),
            (Some(sign(stolen)), AlertDescription::CertificateRevoked),
            (Some(sign(wrong_host)), AlertDescription::BadCertificate),
        ] {
            let mut tls_client = files.tls_client();
            tls_client.version = version;
            tls_client.pair = pair;
            assert_eq!(tls_client.expect_alert(server.address).await, expected);
        }
        let mut tls_client = files.tls_client().with_certificate(sign(|_| {}));
        tls_client.version = version;
        assert_eq!(tls_client.status(server.address).await, 404);
    }
}

#[tokio::test]
async fn the_common_name_is_the_user_without_other_credentials() {
    let files = TlsFiles::new();
    let ca = files.flag("trusted-ca-file", "ca");
    let server = files.serve(&[BOTH, "--client-cert-auth", &ca]).await;
    let mut root = server.client().await;
    create_users_and_roles(&mut root).await;
    let grant = r#"{"role":"writer","grant":{"kv":{"write":["/a"]}}}"#;
    let granted = as_root(&mut root, "PUT", "/v2/auth/roles/writer", grant).await;
    assert_eq!(granted.status, 200, "{granted:?}");
    as_root(&mut root, "PUT", "/v2/auth/enable", "").await;
    for (name, expected) in [("alice", 201), ("nobody", 401), ("root", 200)] {
        let tls_client = files
            .tls_client()
            .with_certificate(files.authority.sign(name, |_| {}));
        let mut connection = tls_client.http(server.address).await;
        let (status, body) = connection.ask("PUT", "value=x").await.expect("an answer");
        assert_eq!(status, expected, "{name}: {body}");
        // With `Via`, the certificate is a proxy's and does not identify the user.
        let via = ("Via", "1.1 somebody");
        let (status, body) = connection
            .ask_with(via, "PUT", "value=x")
            .await
            .expect("an answer");
        assert_eq!(status, 401, "{name}: {body}");
    }
    let plain = root.put("/v2/keys/a", "value=x").await;
    assert_eq!(plain.status, 401, "without a certificate");
}

#[derive(Default)]
struct Load {
    successes: AtomicU64,
    failures: AtomicU64,
}

impl Load {
    /// Writes until `end` is set, on one connection or, if `reconnects`, on a new one each time.
    async fn write_until(
        &self,
        tls_client: TlsClient,
        to: SocketAddr,
        reconnects: bool,
        end: watch::Receiver<bool>,
    ) {
        let mut connection = None;
        while !*end.borrow() {
            let attempt = async {
                if reconnects || connection.is_none() {
                    let stream = tls_client.connect(to).await.ok()?;
                    connection = Some(HttpConnection::handshake(stream).await.ok()?);
                }
                let requests = connection.as_mut().expect("just made");
                requests.ask("PUT", "value=x").await.ok()
            };
            let succeeded = matches!(attempt.await, Some((status, _)) if status.is_success());
            let counter = if succeeded {
                &self.successes
            } else {
                &self.failures
            };
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn wait_for_successes(&self, count: u64) {
        let until = self.successes.load(Ordering::Relaxed) + count;
        while self.successes.load(Ordering::Relaxed) < until {
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn certificates_are_replaced_without_a_failed_request() {
    let files = TlsFiles::new();
    let server = files.serve(&[HTTPS]).await;
    let address = server.address;
    let load = Arc::new(Load::default());
    let (end, ended) = watch::channel(false);
    let mut workers = Vec::new();
    for (protocol, reconnects) in [
        ("http/1.1", false),
        ("http/1.1", true),
        ("h2", false),
        ("h2", true),
    ] {
        let mut tls_client = files.tls_client();
        tls_client.protocols = vec![protocol.as_bytes().to_vec()];
        let (load, ended) = (Arc::clone(&load), ended.clone());
        workers.push(tokio::spawn(async move {
            load.write_until(tls_client, address, reconnects, ended)
                .await;
        }));
    }
    load.wait_for_successes(100).await;
    for _ in 0..3 {
        let pair = files.authority.sign("server", |_| {});
        files.install(&pair);
        let new = certificates(&pair.0)[0].to_vec();
        // Each poll awaits a handshake, so this loop does not spin.
        while server_certificate(&files.tls_client().connect(address).await.expect("TLS")) != new {}
        load.wait_for_successes(100).await;
    }
    end.send_replace(true);
    for worker in workers {
        worker.await.expect("no panic");
    }
    let failures = load.failures.load(Ordering::Relaxed);
    assert_eq!(failures, 0, "with {:?} successes", load.successes);
    server.stop().await;
}

#[tokio::test]
async fn https_on_localhost_listens_on_every_loopback_address() {
    let files = TlsFiles::new();
    let server = files
        .serve(&["--listen-client-urls=https://localhost:0"])
        .await;
    assert!(server.addresses.iter().any(SocketAddr::is_ipv4));
    for &address in &server.addresses {
        assert!(address.ip().is_loopback());
        assert_eq!(files.tls_client().status(address).await, 404);
    }
}

/// Tokio's paused clock skips idle time, so the timeouts cost no real time.
#[tokio::test(start_paused = true)]
async fn an_unfinished_handshake_times_out() {
    let files = TlsFiles::new();
    let server = files.serve(&[BOTH]).await;
    // Of a TLS handshake record (type 22): one byte, the header, and an incomplete ClientHello.
    for sent in [
        &[22][..],
        &[22, 3, 1, 2, 0],
        &[22, 3, 1, 0, 5, 1, 0, 0, 200, 3],
    ] {
        let mut stream = server.send_raw(sent).await;
        let mut response = Vec::new();
        // The connection may be reset, because the server closes it with unread data.
        let _ = stream.read_to_end(&mut response).await;
    }
    // A client that completes the handshake and then stays silent is also disconnected.
    for protocol in ["http/1.1", "h2"] {
        let mut tls_client = files.tls_client();
        tls_client.protocols = vec![protocol.as_bytes().to_vec()];
        let mut stream = tls_client.connect(server.address).await.expect("TLS");
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
    }
}

#[tokio::test]
async fn a_failed_reload_keeps_the_old_certificate_and_is_logged_once() {
    let files = TlsFiles::new();
    let mut server = files.start(&[HTTPS]);
    let address = server.address;
    let served_certificate = async || {
        let stream = files.tls_client().connect(address).await.expect("TLS");
        server_certificate(&stream)
    };
    let old = served_certificate().await;
    let pair = files.authority.sign("server", |_| {});
    let half = &pair.0[..pair.0.len() / 2];
    files.replace("cert", half);
    server.signal(Signal::HUP);
    let logged = server.wait_for_log("are not usable");
    assert!(
        logged.contains(&files.path("cert").display().to_string()),
        "{logged}"
    );
    assert_eq!(served_certificate().await, old);
    // The new certificate is complete, but its key is not in place yet.
    files.replace("cert", &pair.0);
    server.signal(Signal::HUP);
    let logged = server.wait_for_log("are not usable");
    assert_contains(&logged, "not the key of the certificate");
    assert_eq!(served_certificate().await, old);
    files.replace("key", &pair.1);
    server.signal(Signal::HUP);
    server.wait_for_log("new connections use them");
    assert_eq!(
        served_certificate().await,
        certificates(&pair.0)[0].to_vec()
    );
    let rest = server.shut_down();
    assert!(!rest.contains("are not usable"), "{rest}");
}

#[tokio::test]
async fn a_refused_client_is_logged_once_with_the_reason() {
    let files = TlsFiles::new();
    let ca = files.flag("trusted-ca-file", "ca");
    let mut server = files.start(&[HTTPS, "--client-cert-auth", &ca]);
    for _ in 0..3 {
        files.tls_client().expect_alert(server.address).await;
    }
    server.wait_for_log("sent no certificate");
    // The certificate is for localhost, but this client expects another name.
    let mut tls_client = files.tls_client();
    tls_client.host = "etcd.example";
    assert!(tls_client.connect(server.address).await.is_err());
    let logged = server.wait_for_log("rejected this server");
    assert_contains(&logged, "etcd.example");
    assert_contains(&logged, "localhost");
    let (_, rest) = server.signal_and_wait(Signal::TERM);
    assert!(!rest.contains("sent no certificate"), "{rest}");
}

#[tokio::test]
async fn the_auto_tls_certificate_survives_a_restart() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let mut first_certificate = None;
    for _ in 0..2 {
        let server = Process::start(&data, &[HTTPS, "--auto-tls"]);
        let cert = data.join("fixtures/client/cert.pem");
        let cert = std::fs::read_to_string(cert).expect("a certificate");
        let stream = TlsClient::new(&cert)
            .connect(server.address)
            .await
            .expect("TLS");
        assert_eq!(
            *first_certificate.get_or_insert_with(|| server_certificate(&stream)),
            server_certificate(&stream)
        );
        server.shut_down();
    }
}

#[tokio::test]
async fn unusable_tls_files_are_reported_at_startup() {
    let files = TlsFiles::new();
    let data = files.path("data");
    let flags = files.flags(&[HTTPS]);
    let flags = borrowed(&flags);
    let check = |name: &str, text: &str, why: &str| {
        files.install(&files.authority.sign("server", |_| {}));
        files.replace(name, text);
        let path = files.path(name).display().to_string();
        check_refused(&data, &flags, &[&path, why]);
    };
    check("cert", "", "no certificate");
    check("key", "x", "no private key");
    let other = files.authority.sign("server", |_| {});
    check("key", &other.1, "not the key of the certificate");
    let list = files.flag("client-crl-file", "ca");
    let ca = files.flag("trusted-ca-file", "ca");
    let with_list = [&flags[..], &[&list, &ca]].concat();
    files.install(&files.authority.sign("server", |_| {}));
    let path = files.path("ca").display().to_string();
    check_refused(
        &data,
        &with_list,
        &[&path, "not a certificate revocation list"],
    );
    assert!(!data.exists(), "no data directory was created");

    // Some clients accept these certificates, so they are served with a warning.
    let no_host = |params: &mut CertificateParams| params.subject_alt_names.clear();
    let wrong_host = |params: &mut CertificateParams| params.subject_alt_names.truncate(1);
    for (pair, expected_text) in [
        (files.authority.sign("server", expired), "renew it"),
        (
            files.authority.sign("server", no_host),
            "no subject alternative names",
        ),
        (
            files.authority.sign("server", wrong_host),
            "does not cover a host",
        ),
    ] {
        files.install(&pair);
        let advertise = "--advertise-client-urls=https://localhost:2379";
        let flags = [&flags[..], &[advertise]].concat();
        let (server, logged) = Process::start_capturing_log(&data, &flags);
        assert!(logged.contains(expected_text), "{logged}");
        assert_eq!(server.get("/v2/keys/a").await.status, 400);
    }
}
