//! Tests of HTTP/3 against server processes. `tests/interop/aioquic/http3.py` adds an independent
//! client.

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use h3::client::{RequestStream, SendRequest};
use h3::error::StreamError;
use http::{Request, request};
use quinn::crypto::rustls::QuicClientConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use crate::auth::{create_users_and_roles, switch_auth};
use crate::support::assert_contains;
use crate::support::authority::revocation_list;
use crate::support::caller::TlsClient;
use crate::support::client::Client;
use crate::support::cluster::free_port;
use crate::support::harness::Scratch;
use crate::support::process::{Process, check_refused, quoratectl};
use crate::support::tls_files::{TlsFiles, borrowed};
use crate::support::wait::eventually_within;

type Stream = RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>;

async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    eventually_within(Duration::from_secs(60), description, condition).await;
}

/// A CA and its certificate files, with methods that start servers and clients. In flags, `@`
/// stands for the directory of the files.
struct TlsFixture(TlsFiles);

impl TlsFixture {
    fn new() -> Self {
        let files = TlsFiles::new();
        let alice = files
            .authority
            .sign("alice", |it| it.serial_number = Some(2.into()));
        files.save("alice", alice);
        Self(files)
    }

    fn tls_client(&self, protocols: &[&str]) -> TlsClient {
        let mut client = self.0.tls_client();
        client.protocols = protocols.iter().map(|&it| it.into()).collect();
        client.with_certificate(self.0.authority.sign("client", |_| {}))
    }

    fn revoke(&self, serial: u64) {
        self.0
            .replace("crl", &revocation_list(serial, &self.0.authority.0));
    }

    fn expand(&self, flags: &str) -> Vec<String> {
        let directory = self.0.path("").display().to_string();
        flags
            .split_whitespace()
            .map(|flag| flag.replace('@', &directory))
            .collect()
    }

    /// Starts a server with http and https on one port.
    fn start(&self, flags: &str) -> Process {
        let (address, peer) = (free_port(), free_port());
        let flags = self.expand(&format!(
            "--listen-client-urls=https://{address},http://{address} --cert-file=@cert \
             --key-file=@key --advertise-client-urls=https://{address} \
             --listen-peer-urls=http://{peer} --initial-advertise-peer-urls=http://{peer} {flags}"
        ));

        Process::start(&self.0.path(&address.port().to_string()), &borrowed(&flags))
    }

    /// Runs quoratectl with alice's certificate, and returns its output or its error.
    async fn ctl(&self, server: &Process, arguments: &str) -> Result<String, String> {
        let arguments = self.expand(&format!(
            "--endpoints=https://{} --no-sync --ca-file=@ca --timeout=20s --total-timeout=30s \
             --cert-file=@alice-cert --key-file=@alice-key {arguments}",
            server.address
        ));
        let mut command = Command::from(quoratectl(&self.0.path("")));
        let output = command.args(arguments).output().await.expect("it runs");
        let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
        if output.status.success() {
            Ok(text(output.stdout))
        } else {
            Err(text(output.stderr))
        }
    }

    async fn ok(&self, server: &Process, arguments: &str) {
        self.ctl(server, arguments).await.expect(arguments);
    }

    async fn fails(&self, server: &Process, arguments: &str, message: &str) {
        let result = self.ctl(server, arguments).await;
        assert_contains(&result.expect_err(arguments), message);
    }

    /// The `Alt-Svc` headers of a response over TCP, by which a server advertises HTTP/3.
    async fn alt_svc(&self, server: &Process) -> Vec<String> {
        let tls_client = self.tls_client(&[]);
        let mut stream = tls_client.connect(server.address).await.expect("TLS");
        let request = b"GET /v2/keys HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.expect("sent");
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .await
            .expect("a response");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response
            .lines()
            .filter_map(|line| line.strip_prefix("Alt-Svc: "))
            .map(Into::into)
            .collect()
    }

    async fn connect(&self, server: &Process) -> Result<Http3, quinn::ConnectionError> {
        let tls = self.tls_client(&["h3"]).config();
        let tls = Arc::new(QuicClientConfig::try_from(tls).expect("TLS 1.3"));
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).expect("a port");
        let quic =
            endpoint.connect_with(quinn::ClientConfig::new(tls), server.address, "localhost");
        let quic = quic.expect("valid settings").await?;
        let started = h3::client::new(h3_quinn::Connection::new(quic.clone())).await;
        let (_driver, requests) = started.expect("HTTP/3");
        Ok(Http3 {
            quic,
            requests,
            _driver,
        })
    }
}

struct Http3 {
    quic: quinn::Connection,
    requests: SendRequest<h3_quinn::OpenStreams, Bytes>,
    /// Never polled, so this client ignores the server's limits and GOAWAY.
    _driver: h3::client::Connection<h3_quinn::Connection, Bytes>,
}

fn request(method: &str, path: &str) -> request::Builder {
    let request = Request::builder()
        .method(method)
        .uri(format!("https://localhost{path}"));
    request.header("content-type", "application/x-www-form-urlencoded")
}

impl Http3 {
    /// Sends a request with one DATA frame for each of `frames`. Returns the status and the stream.
    async fn open(
        &self,
        head: request::Builder,
        frames: &[&str],
    ) -> Result<(u16, Stream), StreamError> {
        let mut stream = self
            .requests
            .clone()
            .send_request(head.body(()).expect("valid"))
            .await?;
        // The server may respond before it has read everything.
        for &frame in frames {
            let _ = stream.send_data(frame.to_owned().into()).await;
        }
        let _ = stream.finish().await;
        Ok((stream.recv_response().await?.status().as_u16(), stream))
    }

    /// Like [`Self::open`], but expects `status` and returns the body.
    async fn call(&self, head: request::Builder, frames: &[&str], status: u16) -> String {
        let (actual, stream) = self.open(head, frames).await.expect("a response");
        let body = read(stream).await.expect("a body");
        assert_eq!(actual, status, "{body}");
        body
    }

    async fn watch(&self) -> Stream {
        self.open(request("GET", "/v2/keys/a?wait=true"), &[])
            .await
            .expect("a watch")
            .1
    }

    async fn until_watchers(&self, count: u32) {
        wait_until("the number of watchers", async || {
            let stats = self.call(request("GET", "/v2/stats/store"), &[], 200).await;
            stats.contains(&format!("\"watchers\":{count}"))
        })
        .await;
    }

    async fn expect_close(&self) {
        let reason = self.quic.closed().await;
        let is_graceful = matches!(reason, quinn::ConnectionError::ApplicationClosed(_));
        assert!(is_graceful, "{reason}");
    }
}

async fn read(mut stream: Stream) -> Result<String, StreamError> {
    let mut body = Vec::new();
    while let Some(data) = stream.recv_data().await? {
        body.put(data);
    }
    Ok(String::from_utf8(body).expect("UTF-8"))
}

#[tokio::test]
async fn bodies_arrive_intact_or_are_refused() {
    let fixture = TlsFixture::new();
    let server = fixture.start("--http3 --cipher-suites=TLS_AES_256_GCM_SHA384");
    let client = fixture.connect(&server).await.expect("QUIC");
    let key = |method| request(method, "/v2/keys/a");
    let value = "v".repeat(600_000);
    client.call(key("PUT"), &["value=", "", &value], 201).await;
    for length in [3, 100, 20 << 20] {
        client
            .call(
                key("PUT").header("content-length", length),
                &["value=cut"],
                400,
            )
            .await;
    }
    client
        .call(key("PUT"), &["value=", &value, &value, &value], 400)
        .await;
    client
        .call(key("GET").header("long", &value[..70_000]), &[], 431)
        .await;
    assert!(
        client
            .open(key("GET").header("long", &value), &[])
            .await
            .is_err()
    );
    assert_eq!(client.call(key("HEAD"), &[], 200).await, "");
    assert_contains(
        &client.call(key("GET"), &[], 200).await,
        &format!("\"{value}\""),
    );
    assert_eq!(
        fixture.ctl(&server, "--api v2 --http3 get /a").await,
        Ok(value + "\n")
    );
    fixture.ok(&server, "--http3 snapshot save @backup").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_end_with_their_request_their_connection_or_the_server() {
    let fixture = TlsFixture::new();
    let server = fixture.start("--http3");
    let client = fixture.connect(&server).await.expect("QUIC");
    let other = fixture.connect(&server).await.expect("QUIC");
    let (kept, canceled, _lost) = (
        client.watch().await,
        client.watch().await,
        other.watch().await,
    );
    client.until_watchers(3).await;
    drop(canceled);
    client.until_watchers(2).await;
    other.quic.close(0_u32.into(), b"");
    client.until_watchers(1).await;
    client
        .call(request("PUT", "/v2/keys/a"), &["value=news"], 201)
        .await;
    assert!(read(kept).await.expect("an event").contains("news"));

    let _open = client.watch().await;
    let log = server.shut_down();
    assert!(!log.contains("grace period expired"), "{log}");
    client.expect_close().await;
}

#[tokio::test]
async fn quoratectl_closes_its_connection_before_it_exits() {
    let fixture = TlsFixture::new();
    let server = fixture.start("--http3");
    for _ in 0..20 {
        fixture.ok(&server, "--http3 set /a 1").await;
    }
    let log = server.shut_down();
    assert!(!log.contains("grace period expired"), "{log}");
}

#[tokio::test]
async fn cross_site_requests_cannot_use_the_client_certificate() {
    let fixture = TlsFixture::new();
    // The certificate names no user here, but no client can connect without one.
    let server = fixture.start("--http3 --trusted-ca-file=@ca --cors=https://a.example");
    let http3 = fixture.connect(&server).await.expect("a connection");
    for (header, status) in [
        (("origin", "https://a.example"), 403),
        (("origin", "http://localhost"), 403),
        (("sec-fetch-site", "same-site"), 403),
        (("origin", "https://localhost"), 201),
    ] {
        let head = request("POST", "/v2/keys/a").header(header.0, header.1);
        http3.call(head, &["value=1"], status).await;
        for protocol in ["http/1.1", "h2"] {
            let mut connection = fixture.tls_client(&[protocol]).http(server.address).await;
            let response = connection.ask_with(header, "POST", "value=1").await;
            assert_eq!(response.expect("a response").0, status, "{protocol}");
        }
    }
}

#[tokio::test]
async fn certificates_identify_users_until_they_are_revoked() {
    let fixture = TlsFixture::new();
    fixture.revoke(99);
    let server =
        fixture.start("--http3 --client-cert-auth --trusted-ca-file=@ca --client-crl-file=@crl");
    let mut root = Client::connect(server.address).await;
    create_users_and_roles(&mut root).await;
    switch_auth(&mut root, "PUT").await;
    fixture.ok(&server, "--http3 set /hers 1").await;
    fixture.fails(&server, "--http3 set /other 1", "110").await;
    // A password takes precedence.
    fixture.ok(&server, "--http3 -u root:rp set /other 1").await;
    let anonymous = "--http3 --cert-file= --key-file= set /open/a 1";
    fixture.fails(&server, anonymous, "certificate").await;

    // The load generator has its own TLS and login code.
    fixture
        .fails(&server, "--api v2 bench --requests=9", "401")
        .await;
    fixture
        .ok(
            &server,
            "--api v2 -u root:rp bench --requests=9 --clients=2",
        )
        .await;

    // This is the serial number of alice's certificate.
    fixture.revoke(2);
    wait_until("the CRL is reloaded", async || {
        let result = fixture.ctl(&server, "--http3 set /hers 2").await;
        result.is_err_and(|error| error.contains("Revoked"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_and_proxies_advertise_only_their_own_port() {
    let (fixture, peer) = (TlsFixture::new(), format!("http://{}", free_port()));
    let member = fixture.start(&format!(
        "--http3 --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
    ));
    let flags = format!("--proxy=on --initial-cluster=a={peer} --trusted-ca-file=@ca");
    let (proxy, tcp_proxy) = (
        fixture.start(&format!("{flags} --http3")),
        fixture.start(&flags),
    );
    for server in [&member, &proxy] {
        fixture.ok(server, "--http3 set /a 1").await;
        assert_eq!(
            fixture.alt_svc(server).await,
            [format!("h3=\":{}\"", server.address.port())]
        );
    }
    fixture.ok(&tcp_proxy, "--api v2 get /a").await;
    assert!(fixture.alt_svc(&tcp_proxy).await.is_empty());
    let get = "--api v2 --http3 --timeout=300ms get /a";
    fixture.fails(&tcp_proxy, get, "runs with --http3").await;

    let client = fixture.connect(&proxy).await.expect("QUIC");
    let _open = client.watch().await;
    proxy.shut_down();
    client.expect_close().await;
}

#[tokio::test]
async fn the_connection_limit_applies() {
    let fixture = TlsFixture::new();
    let server = fixture.start("--http3 --max-connections=1");
    let first = fixture.connect(&server).await.expect("QUIC");
    first.call(request("GET", "/version"), &[], 200).await;
    let second = fixture.connect(&server).await.expect("QUIC");
    second.call(request("GET", "/version"), &[], 200).await;
    wait_until("the idle connection is evicted", async || {
        first.quic.close_reason().is_some()
    })
    .await;
}

#[test]
fn unusable_settings_are_explained() {
    let (scratch, address) = (Scratch::new(), free_port());
    let data = scratch.join("data");
    check_refused(&data, &["--http3"], &["--http3", "https URL"]);
    let listen = format!("--listen-client-urls=https://{address}");
    let flags = ["--http3", "--auto-tls", &listen, "--tls-max-version=TLS1.2"];
    check_refused(&data, &flags, &["--http3", "TLS 1.3"]);
    let _taken = UdpSocket::bind(address).expect("a free port");
    check_refused(
        &data,
        &flags[..3],
        &[&address.to_string(), "UDP", "already in use"],
    );
}
