//! What `TestServer` promises, checked with the `etcd-client` crate.

mod embedding;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use etcd_client::{Client, Compare, CompareOp, EventType, PutOptions, Txn, TxnOp};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use quorate_testing::TestServer;

async fn connect(server: &TestServer) -> Client {
    let client = Client::connect(server.endpoints(), None).await;
    client.expect("a valid endpoint")
}

fn address(server: &TestServer) -> &str {
    let url = server.endpoints()[0].split_once("://");
    url.expect("a URL").1
}

#[tokio::test]
async fn transactions_watches_leases_and_locks_work() {
    let server = TestServer::start().await.unwrap();
    let mut client = connect(&server).await;
    let mut watch = client.watch("key", None).await.unwrap();

    let lease = client.lease_grant(600, None).await.unwrap().id();
    let with_lease = PutOptions::new().with_lease(lease);
    let create = Txn::new()
        .when([Compare::version("key", CompareOp::Equal, 0)])
        .and_then([TxnOp::put("key", "value", Some(with_lease))]);
    assert!(client.txn(create.clone()).await.unwrap().succeeded());
    assert!(!client.txn(create).await.unwrap().succeeded());
    client.lease_revoke(lease).await.unwrap();
    let mut events = Vec::new();
    while events.len() < 2 {
        let response = watch.message().await.unwrap().unwrap();
        events.extend(response.events().iter().map(|event| event.event_type()));
    }
    assert_eq!(events, [EventType::Put, EventType::Delete]);

    let lock = client.lock("job", None).await.unwrap();
    client.unlock(lock.key()).await.unwrap();
}

#[tokio::test]
async fn the_member_list_has_the_assigned_ports() {
    let server = TestServer::start().await.unwrap();
    let list = connect(&server).await.member_list().await.unwrap();
    assert_eq!(list.members()[0].client_urls(), server.endpoints());

    let peer_address = list.members()[0].peer_urls()[0].strip_prefix("http://");
    let mut peer = TcpStream::connect(peer_address.unwrap()).unwrap();
    peer.write_all(b"GET /members HTTP/1.0\r\n\r\n").unwrap();
    let members = std::io::read_to_string(peer).unwrap();
    assert!(members.contains(&server.endpoints()[0]), "{members}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_start_at_once_share_nothing() {
    let starting = (0..12).map(|_| tokio::spawn(TestServer::start()));
    let servers = join_all(starting).await;
    let servers = Vec::from_iter(servers.into_iter().map(|it| it.unwrap().unwrap()));
    assert_eq!(BTreeSet::from_iter(servers.iter().map(address)).len(), 12);
    for server in &servers {
        let put = connect(server).await.put("key", "value", None).await;
        assert_eq!(put.unwrap().header().unwrap().revision(), 2);
    }
}

#[tokio::test]
async fn a_drop_ends_open_streams_and_removes_the_directory() {
    let server = TestServer::start().await.unwrap();
    let data_dir = server.data_dir().to_owned();
    let mut client = connect(&server).await;
    let mut watch = client.watch("other", None).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    client.put("key", "value", None).await.unwrap();
    assert!(data_dir.read_dir().unwrap().next().is_some());

    drop(server);
    assert!(!data_dir.exists());
    // A graceful shutdown would send this status, and wait for a client that cannot run meanwhile.
    let error = watch.message().await.unwrap_err().to_string();
    assert!(!error.contains("server stopped"), "{error}");
}

#[tokio::test]
async fn stop_reports_a_clean_shutdown() {
    let server = TestServer::start().await.unwrap();
    let data_dir = server.data_dir().to_owned();
    let mut client = connect(&server).await;
    client.put("key", "value", None).await.unwrap();
    server.stop().await.unwrap();
    assert!(!data_dir.exists());
    assert!(client.get("key", None).await.is_err());
}

#[test]
fn a_server_outlives_a_paused_runtime_and_serves_a_blocking_client() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let server = runtime.block_on(TestServer::start()).unwrap();
    drop(runtime);
    let mut stream = TcpStream::connect(address(&server)).unwrap();
    let request = b"PUT /v2/keys/a?value=1 HTTP/1.0\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains("201 Created"), "{response}");
}

#[cfg(target_os = "linux")]
#[test]
fn a_canceled_start_leaves_nothing_running() {
    let socket = std::env::temp_dir().join(format!("quorate-canceled-{}", std::process::id()));
    let urls = format!("http://127.0.0.1:0,unix://{}", socket.display());
    drop(TestServer::start_with(["--listen-client-urls", &urls]).now_or_never());
    // A listener removes its socket file when it closes.
    assert!(!socket.exists());
}

/// Runs itself again in a process with a low open file limit and its own temporary directory.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_start_without_enough_file_descriptors_leaves_no_directory() {
    const NAME: &str = "a_start_without_enough_file_descriptors_leaves_no_directory";
    const IS_CHILD: &str = "HAS_LOW_FILE_LIMIT";

    if std::env::var_os(IS_CHILD).is_none() {
        let temp_dir = tempfile::tempdir().unwrap();
        let output = std::process::Command::new("sh")
            .args(["-c", r#"ulimit -n 128 && exec "$0" --exact "$1""#])
            .args([std::env::current_exe().unwrap(), NAME.into()])
            .env("TMPDIR", temp_dir.path())
            .env(IS_CHILD, "1")
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("ok. 1 passed"), "{stdout}");
        return;
    }

    let open = || std::fs::File::open("/dev/null").ok();
    let mut files = Vec::from_iter(std::iter::from_fn(open));
    let server = loop {
        match TestServer::start().await {
            Ok(server) => break server,
            Err(error) => assert!(error.to_string().starts_with("cannot "), "{error}"),
        }
        drop(files.pop().expect("the server needs fewer descriptors"));
    };
    drop(files);
    drop(server);
    let left = Vec::from_iter(std::env::temp_dir().read_dir().unwrap());
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn a_config_file_applies_but_cannot_move_the_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let [file, data_dir] = ["config.yml", "data"].map(|name| directory.path().join(name));
    let config = format!("name: configured\ndata-dir: {}\n", data_dir.display());
    std::fs::write(&file, config).unwrap();
    let server = TestServer::start_with(["--config-file".into(), file]);
    let server = server.await.unwrap();
    let list = connect(&server).await.member_list().await.unwrap();
    assert_eq!(list.members()[0].name(), "configured");
    assert!(!data_dir.exists());
}

#[tokio::test]
async fn an_error_names_the_flag() {
    for (flag, expected) in [
        ("--no-such-flag", "no-such-flag"),
        ("--election-timeout=soon", "--election-timeout"),
        ("--data-dir=elsewhere", "--data-dir"),
        ("--help", "--help"),
        ("--listen-client-urls=unix://a:0", "--listen-client-urls"),
    ] {
        let error = TestServer::start_with([flag]).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{flag}: {error}");
    }
}

#[tokio::test]
async fn a_port_in_use_is_an_error() {
    let first = TestServer::start().await.unwrap();
    let flags = ["--listen-client-urls", &first.endpoints()[0]];
    let error = TestServer::start_with(flags).await.unwrap_err();
    assert!(error.to_string().contains(address(&first)), "{error}");
}

/// With TLS, the `quorate` program reloads its certificates on SIGHUP.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_server_installs_no_logger_and_no_signal_handler() {
    const SIGHUP_SIGINT_SIGTERM: u64 = 1 | 1 << 1 | 1 << 14;

    let flags = ["--listen-client-urls=https://127.0.0.1:0", "--auto-tls"];
    let server = TestServer::start_with(flags).await.unwrap();
    assert!(server.endpoints()[0].starts_with("https://127.0.0.1:"));
    server.stop().await.unwrap();

    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let caught = status.lines().find_map(|it| it.strip_prefix("SigCgt:"));
    let caught = u64::from_str_radix(caught.unwrap().trim(), 16).unwrap();
    assert_eq!(caught & SIGHUP_SIGINT_SIGTERM, 0);
    assert!(!tracing::dispatcher::has_been_set());
}

#[test]
fn the_manual_quotes_the_crates_example() {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/embedding.md");
    let manual = std::fs::read_to_string(manual).unwrap();
    let (_, section) = manual.split_once("### In a Rust test").unwrap();
    let (_, example) = section.split_once("```rust\n").unwrap();
    let (example, _) = example.split_once("```").unwrap();
    for line in example.lines() {
        assert!(include_str!("../src/lib.rs").contains(line), "{line}");
    }
}
