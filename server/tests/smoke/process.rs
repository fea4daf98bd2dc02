//! Tests of the executable: flags, exit status, signals and startup errors.
//!
//! A new cluster has the v2 index 2, so the first write gets index 3.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_harness::Signal;

use crate::support::assert_contains;
use crate::support::client::Client;
use crate::support::harness::Scratch;
use crate::support::process::{Process, check_refused, command, spawn};
use crate::support::programs::server_program;

#[tokio::test]
async fn writes_survive_a_shutdown_and_a_kill() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    for round in 1..=4_u64 {
        let server = Process::start(&data, &[]);
        let mut client = Client::connect(server.address).await;
        if round > 1 {
            let kept = client.get("/v2/keys/a").await;
            let value = format!(
                "\"value\":\"{}\",\"modifiedIndex\":{}",
                round - 1,
                round + 1
            );
            assert!(kept.body.contains(&value), "{}", kept.body);
        }
        let written = client.put("/v2/keys/a", &format!("value={round}")).await;
        assert_eq!(written.index(), round + 2);
        if round % 2 == 1 {
            server.shut_down();
        } else {
            let (status, _) = server.signal_and_wait(Signal::KILL);
            assert_eq!(status, None);
        }
    }
}

#[test]
fn an_interrupt_causes_a_clean_shutdown() {
    let (_scratch, server) = Process::in_scratch(&[]);
    assert_eq!(server.signal_and_wait(Signal::INT).0, Some(0));
}

/// Sends the head of a request. Returns once the handler runs, which the first byte of any response
/// shows.
fn begin_request(server: &Process, head: &str) -> TcpStream {
    let mut stream = TcpStream::connect(server.address).expect("a connection");
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .expect("a timeout");
    write!(stream, "{head}\r\nHost: localhost\r\n\r\n").expect("the head is sent");
    stream.read_exact(&mut [0]).expect("a response");
    stream
}

/// Begins a put that waits for the body `value=1`.
fn begin_put(server: &Process, agent: &str) -> TcpStream {
    let head = format!(
        "PUT /v2/keys/a HTTP/1.1\r\nUser-Agent: {agent}\r\nExpect: 100-continue\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: 7"
    );
    begin_request(server, &head)
}

#[test]
fn a_stopping_member_refuses_no_write_that_crosses_its_notice() {
    let (_scratch, server) = Process::in_scratch(&[]);
    let idle = begin_request(&server, "GET /version HTTP/1.1");
    let mut put = begin_put(&server, "curl/8.0");
    let signaled = Instant::now();
    server.signal(Signal::TERM);
    // In HTTP/1.1, the notice is that idle connections close.
    std::io::read_to_string(idle).unwrap();
    put.write_all(b"value=1").unwrap();
    let response = std::io::read_to_string(put).unwrap();
    // On a busy machine, this client can miss the notice period.
    let was_late = signaled.elapsed() >= Duration::from_millis(50);
    let was_served = response.contains("201 Created");
    assert!(
        was_served || was_late && response.contains("server stopped"),
        "{response}"
    );
}

#[test]
fn a_shutdown_breaks_the_response_only_for_a_client_that_needs_that_to_move_on() {
    let (_scratch, server) = Process::in_scratch(&[]);
    let watch = begin_request(&server, "GET /v2/keys/a?wait=true HTTP/1.1");
    let puts = ["python-urllib3/2.0", "curl/8.0"].map(|agent| begin_put(&server, agent));
    server.signal(Signal::TERM);
    // The watch ends when the member stops taking writes.
    std::io::read_to_string(watch).unwrap();
    let [python, curl] = puts.map(|mut put| {
        put.write_all(b"value=1").unwrap();
        let response = std::io::read_to_string(put).unwrap();
        assert_contains(&response, "server stopped");
        response
    });
    assert_contains(&python, "Transfer-Encoding: chunked");
    assert!(!python.ends_with("0\r\n\r\n"), "{python}");
    assert_contains(&curl, "Content-Length: ");
}

/// Simulates a suspended terminal or a hung log collector.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_stalled_log_reader_blocks_nothing() {
    let flags = ["--log-slow-requests=1ns"];
    let (_scratch, mut server) = Process::in_scratch(&flags);
    let pipe_bytes =
        rustix::pipe::fcntl_setpipe_size(server.log.get_ref(), 4_096).expect("a small pipe");
    let mut client = Client::connect(server.address).await;
    let path = format!("/v2/keys/{}", "long/".repeat(200));
    for _ in 0..200 {
        let response = client.get(&path).await;
        assert_contains(&response.body, "\"errorCode\":100");
    }
    server.signal(Signal::TERM);
    let status = server.child.wait().expect("it ends");
    assert_eq!(status.code(), Some(0));
    let mut log = String::new();
    server.log.read_to_string(&mut log).expect("what it wrote");
    assert!(
        log.len() > pipe_bytes * 3 / 4,
        "the pipe was never full: {log}"
    );
}

#[test]
fn bad_flags_are_refused() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    check_refused(&data, &["--nmae=x"], &["unknown flag --nmae", "--name"]);
    let several = "--initial-cluster=default=http://h:1,b=http://h:2";
    check_refused(&data, &[several], &["http://h:1", "http://localhost:2380"]);
    check_refused(
        &data,
        &["--listen-peer-urls=https://127.0.0.1:1"],
        &["--peer-cert-file", "--peer-auto-tls"],
    );
    check_refused(&data, &["--initial-cluster=b=http://h:2"], &["\"default\""]);
    assert!(!data.exists(), "no data directory was created");
}

#[test]
fn a_port_in_use_is_named() {
    let scratch = Scratch::new();
    let other = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = other.local_addr().expect("an address").to_string();
    let flag = format!("--listen-client-urls=http://{address}");
    check_refused(
        &scratch.join("data"),
        &[&flag],
        &[&address, "address already in use", "--listen-client-urls"],
    );
}

#[test]
fn a_non_local_listen_address_is_reported() {
    let scratch = Scratch::new();
    // TEST-NET-1 is reserved, so no machine has this address.
    check_refused(
        &scratch.join("data"),
        &["--listen-client-urls=http://192.0.2.1:2379"],
        &[
            "192.0.2.1:2379",
            "this machine has no such address",
            "0.0.0.0",
        ],
    );
}

#[test]
fn a_data_directory_in_use_is_named() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let _server = Process::start(&data, &[]);
    check_refused(&data, &[], &["in use", data.to_str().expect("UTF-8")]);
}

#[test]
fn foreign_data_directories_are_left_unchanged() {
    let scratch = Scratch::new();
    let etcd = scratch.join("etcd");
    fs::create_dir_all(etcd.join("member/wal")).expect("a directory");
    check_refused(&etcd, &[], &["--import-etcd-data", "quoratectl import"]);
    let foreign = scratch.join("foreign");
    fs::create_dir_all(&foreign).expect("a directory");
    fs::write(foreign.join("history"), "dear").expect("a file");
    check_refused(&foreign, &[], &["history"]);
    assert_eq!(fs::read_dir(&foreign).expect("a directory").count(), 1);
}

#[test]
fn only_a_new_cluster_formats_a_directory() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    check_refused(
        &data,
        &["--initial-cluster-state=existing"],
        &["To join a cluster", "--initial-cluster-state new"],
    );
    fs::create_dir_all(&data).expect("an empty directory is fine");
    let server = Process::start(&data, &[]);
    server.shut_down();
    // The bootstrap flags are ignored once the member is initialized.
    let flags = [
        "--initial-cluster-state=existing",
        "--initial-cluster=x=http://h:1",
    ];
    let server = Process::start(&data, &flags);
    server.shut_down();
}

#[test]
fn version_and_help_are_printed_under_the_name_of_etcd_too() {
    let scratch = Scratch::new();
    let etcd = scratch.join("etcd");
    std::os::unix::fs::symlink(server_program(), &etcd).expect("a link");
    let quorate = Path::new(server_program());
    let printed = |program: &Path, args: &[&str]| {
        let output = Command::new(program).args(args).output();
        let output = output.expect("the program runs");
        assert_eq!(output.status.code(), Some(0));
        String::from_utf8(output.stdout).expect("UTF-8")
    };
    let own = env!("CARGO_PKG_VERSION");
    let as_etcd = format!("etcd Version: 3.7.1\nquorate: {own}\n");
    assert_eq!(printed(&etcd, &["--version"]), as_etcd);
    assert_eq!(printed(quorate, &["etcd", "--version"]), as_etcd);
    assert!(printed(quorate, &["--version"]).starts_with("quorate "));
    assert!(printed(&etcd, &["-help"]).contains("--listen-client-urls"));
}

#[test]
fn systemd_is_notified_of_readiness_and_shutdown() {
    let scratch = Scratch::new();
    let path = scratch.join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    let timeout = Some(Duration::from_secs(20));
    socket.set_read_timeout(timeout).expect("a read timeout");
    let next_notification = || {
        let mut text = [0; 256];
        let length = socket
            .recv(&mut text)
            .expect("a notification arrives in time");
        String::from_utf8(text[..length].to_vec()).expect("UTF-8")
    };
    let mut command = command(&scratch.join("data"), &[]);
    command.env("NOTIFY_SOCKET", &path).stderr(Stdio::null());
    let mut server = spawn(&mut command);
    assert!(next_notification().starts_with("READY=1\n"));
    server.signal(Signal::TERM).expect("the process runs");
    assert!(next_notification().starts_with("STOPPING=1\n"));
    assert!(server.wait().expect("it ends").success());
}
