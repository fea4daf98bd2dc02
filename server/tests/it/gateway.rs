//! Tests of `quorate gateway`, a TCP proxy, in front of real members and of echo servers.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::time::Duration;

use quorate::internal::{Gateway, GatewayError};
use quorate_config::{Invocation, gateway};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use crate::support::assert_contains;
use crate::support::client::Client;
use crate::support::cluster::free_port;
use crate::support::harness::TestServer;
use crate::support::wait::eventually;

/// A gateway that serves until it is dropped.
pub(crate) struct Running {
    pub(crate) address: SocketAddr,
    _task: JoinSet<()>,
}

async fn start(flags: &[String]) -> Result<Running, GatewayError> {
    let flags = flags.iter().map(OsString::from);
    let Ok(Invocation::Gateway(options)) = gateway::parse(flags) else {
        panic!("the flags are not a valid `gateway start`");
    };
    let gateway = Gateway::start(*options).await?;
    let address = gateway.address().expect("an address");
    let mut task = JoinSet::new();
    task.spawn(gateway.run(100));
    Ok(Running {
        address,
        _task: task,
    })
}

pub(crate) async fn run(endpoints: &[SocketAddr], more: &[&str]) -> Running {
    let endpoints: Vec<_> = endpoints.iter().map(SocketAddr::to_string).collect();
    let mut flags = vec![
        "start".to_owned(),
        "--listen-addr=127.0.0.1:0".to_owned(),
        format!("--endpoints={}", endpoints.join(",")),
    ];
    flags.extend(more.iter().map(|&flag| flag.to_owned()));
    start(&flags).await.expect("a free port")
}

/// A server that sends its number to each client and then echoes.
struct Echo {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Echo {
    async fn start(number: u8, address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.expect("a free port");
        let task = tokio::spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                clients.spawn(async move {
                    let _ = client.write_all(&[number]).await;
                    let (mut from, mut to) = client.split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
            }
        });
        Self { address, task }
    }

    /// Closes all its connections and frees its port.
    async fn stop(self) -> SocketAddr {
        self.task.abort();
        let _ = self.task.await;
        // A child that another test is starting holds a copy of the listener until its `exec`.
        let is_closed = async || TcpStream::connect(self.address).await.is_err();
        eventually("the listener closes", is_closed).await;
        self.address
    }
}

/// The number of the echo server behind the gateway, or `None` if the connection is closed.
async fn echo_number(gateway: &Running) -> Option<u8> {
    let mut stream = TcpStream::connect(gateway.address)
        .await
        .expect("a gateway");
    stream.read_u8().await.ok()
}

#[tokio::test]
async fn the_gateway_keeps_using_an_endpoint_until_it_fails() {
    let echoes = [
        Echo::start(0, free_port()).await,
        Echo::start(1, free_port()).await,
        Echo::start(2, free_port()).await,
    ];
    let gateway = run(&[0, 1, 2].map(|n: usize| echoes[n].address), &[]).await;
    let mut echoes = echoes.map(Some);
    for _ in 0..3 {
        let first = echo_number(&gateway).await.expect("an echo server");
        for _ in 0..20 {
            assert_eq!(echo_number(&gateway).await, Some(first));
        }
        let first = echoes[usize::from(first)].take().expect("the process runs");
        first.stop().await;
    }
    assert_eq!(echo_number(&gateway).await, None, "no endpoint is left");
}

#[tokio::test]
async fn a_restarted_endpoint_is_used_at_once() {
    let only = Echo::start(1, free_port()).await;
    let gateway = run(&[only.address], &[]).await;
    assert_eq!(echo_number(&gateway).await, Some(1));
    let address = only.stop().await;
    assert_eq!(echo_number(&gateway).await, None);
    let _again = Echo::start(2, address).await;
    assert_eq!(echo_number(&gateway).await, Some(2));
}

#[tokio::test]
async fn data_and_end_of_stream_are_relayed_unchanged() {
    let echo = Echo::start(7, free_port()).await;
    let gateway = run(&[echo.address], &[]).await;
    let mut stream = TcpStream::connect(gateway.address)
        .await
        .expect("a gateway");
    let sent: Vec<u8> = (0..1_000_000_u32)
        .map(|n| n.to_le_bytes()[0] ^ 0x5a)
        .collect();
    let (mut from, mut to) = stream.split();
    let sending = async {
        to.write_all(&sent).await.expect("taken");
        to.shutdown().await.expect("one side ends");
    };
    let mut got = Vec::new();
    let (_, read) = tokio::join!(sending, from.read_to_end(&mut got));
    read.expect("the other side ends, too");
    assert!(got[0] == 7 && got[1..] == sent);
}

#[tokio::test]
async fn watches_work_through_the_gateway() {
    let member = TestServer::start(&[]).await;
    let gateway = run(&[member.address], &[]).await;
    let mut watcher = Client::connect(gateway.address).await;
    let (response, written) = tokio::join!(
        watcher.ask("GET", "/v2/keys/a?wait=true&waitIndex=1", ""),
        member.ask("PUT", "/v2/keys/a", "value=1"),
    );
    assert_eq!(written.status, 201);
    assert!(response.body.contains("\"value\":\"1\""), "{response:?}");
    let mut stream = Client::connect(gateway.address).await;
    stream.open("/v2/keys/a?wait=true&stream=true").await;
    for value in ["2", "3"] {
        let form = format!("value={value}");
        member.ask("PUT", "/v2/keys/a", &form).await;
        stream.expect_piece(&format!("\"value\":\"{value}\"")).await;
    }
    member.stop().await;
}

#[tokio::test]
async fn a_silent_endpoint_is_abandoned() {
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = silent.local_addr().expect("an address");
    let _silent = tokio::spawn(async move {
        let mut clients = Vec::new();
        while let Ok((client, _)) = silent.accept().await {
            clients.push(client);
        }
    });
    let echo = Echo::start(1, free_port()).await;
    // The first endpoint is random, so retry until it is the silent one.
    let gateway = loop {
        let gateway = run(&[address, echo.address], &[]).await;
        if timeout(Duration::from_millis(100), echo_number(&gateway))
            .await
            .is_err()
        {
            break gateway;
        }
    };
    let stream = TcpStream::connect(gateway.address).await;
    let mut stream = stream.expect("a gateway");
    stream.write_all(b"hello").await.expect("taken");
    let fails_over = async {
        loop {
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(11)).await;
            tokio::time::resume();
            if let Ok(found) = timeout(Duration::from_millis(100), echo_number(&gateway)).await {
                return found;
            }
        }
    };
    assert_eq!(fails_over.await, Some(1));
}

#[tokio::test]
async fn the_gateway_never_forwards_to_itself() {
    let own_address = free_port();
    let listen = format!("--listen-addr={own_address}");
    let only = format!("--endpoints={own_address}");
    let error = start(&[listen.clone(), only]).await.err();
    assert_contains(&error.expect("no gateway").to_string(), "--listen-addr");
    let echo = Echo::start(1, free_port()).await;
    let both = format!("--endpoints={own_address},{}", echo.address);
    let gateway = start(&[listen, both]).await.expect("a free port");
    for _ in 0..5 {
        assert_eq!(echo_number(&gateway).await, Some(1));
    }
}

/// A mock member that responds to every request with a member list that has only `client`.
async fn serve_member_list(client: SocketAddr, listener: TcpListener) {
    let members = format!(r#"{{"members":[{{"clientURLs":["http://{client}"]}}]}}"#);
    let length = members.len();
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{members}");
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut request = [0; 1024];
        if matches!(stream.read(&mut request).await, Ok(1..)) {
            let _ = stream.write_all(response.as_bytes()).await;
        }
    }
}

#[tokio::test]
async fn the_gateway_follows_the_member_list_if_configured() {
    let echo = Echo::start(3, free_port()).await;
    let member = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = member.local_addr().expect("an address");
    let _member = tokio::spawn(serve_member_list(echo.address, member));
    let gateway = run(&[address], &["--follow-members"]).await;
    let followed = async {
        // Until the gateway has fetched the list, connections go to the mock, which stays silent.
        while timeout(Duration::from_millis(50), echo_number(&gateway)).await != Ok(Some(3)) {}
    };
    let followed = timeout(Duration::from_secs(20), followed).await;
    followed.expect("the endpoint that the member names");
}

#[tokio::test]
async fn a_port_in_use_is_reported() {
    let taken = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = taken.local_addr().expect("an address");
    let error = start(&[format!("--listen-addr={address}")]).await.err();
    let error = error.expect("no gateway").to_string();
    let expected = format!("cannot listen on {address}: Address already in use");
    assert!(error.contains(&expected), "{error}");
}
