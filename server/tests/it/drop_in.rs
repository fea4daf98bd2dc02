//! Tests that quorate fits into an existing etcd deployment: its data directories, listeners,
//! discovery and process supervision.
//!
//! The `QUORATE_DEFAULT_*` variables are those that the container image sets.

use std::convert::Infallible;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quorate_harness::Signal;
use tokio::net::TcpListener;

use crate::support::assert_contains;
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::files::{copy, testdata, unpack};
use crate::support::harness::{SMALL, Scratch, TestServer};
use crate::support::process::{Process, check_refused, spawn};
use crate::support::programs::server_program;

/// Runs a member in `directory` until it serves, or returns its output if it exits first.
fn try_start(
    directory: &Scratch,
    flags: &[&str],
    variables: &[(&str, &str)],
) -> Result<(), String> {
    let mut command = Command::new(server_program());
    command
        .args(SMALL)
        .args(flags)
        .env_clear()
        .envs(variables.iter().copied())
        .current_dir(directory.join("."))
        .stderr(Stdio::piped());
    let mut child = spawn(&mut command);
    let mut output = String::new();
    let stderr = BufReader::new(child.stderr.take().expect("a pipe"));
    for line in stderr.lines().map_while(Result::ok) {
        if line.contains("serving clients") {
            return Ok(());
        }
        output += &line;
    }
    Err(output)
}

#[test]
fn an_empty_store_is_not_served_in_place_of_etcds_data() {
    let systemd_env = [("QUORATE_DATA_DIR", "new")];
    let in_image = [
        systemd_env[0],
        ("QUORATE_DEFAULT_ETCD_WORKING_DIR", "volume"),
    ];
    // The configuration file, the environment, and the directory in which etcd has left its data.
    for (file, variables, data) in [
        ("data-dir: old", &systemd_env[..], "old"),
        ("name: a", &systemd_env, "a.etcd"),
        ("name: a", &[("ETCD_NAME", "b")], "a.etcd"),
        ("data-dir: old", &in_image, "volume/old"),
        ("name: a", &in_image, "volume/a.etcd"),
        ("", &[], "default.etcd"),
        ("", &[("ETCD_NAME", "b")], "b.etcd"),
        (
            "",
            &[("ETCD_DATA_DIR", "old"), ("QUORATE_DATA_DIR", "new")],
            "old",
        ),
    ] {
        let scratch = Scratch::new();
        fs::create_dir_all(scratch.join(data).join("member/wal")).expect("created");
        fs::write(scratch.join("c.yml"), file).expect("written");
        let flag = if file.is_empty() {
            ""
        } else {
            "--config-file=c.yml"
        };
        let error = try_start(&scratch, &[flag], variables).expect_err(data);
        assert_contains(&error, &format!("{data} holds etcd data"));
        assert_eq!(
            fs::read_dir(scratch.join(".")).expect("listed").count(),
            2,
            "nothing is created"
        );
    }
}

#[test]
fn an_image_finds_the_data_in_the_working_directory_of_etcd() {
    for (flag, data) in [
        ("", "volume/default.etcd"),
        ("--name=b", "volume/b.etcd"),
        ("--data-dir=relative", "volume/relative"),
        ("", "default.etcd"),
    ] {
        let scratch = Scratch::new();
        let [own, volume] = ["data", "volume"].map(|it| scratch.join(it).display().to_string());
        let image = [
            ("QUORATE_DEFAULT_DATA_DIR", &*own),
            ("QUORATE_DEFAULT_ETCD_WORKING_DIR", &volume),
        ];
        copy(&testdata("etcd-v3/3.5"), scratch.join(data));
        let error = try_start(&scratch, &[flag], &image).expect_err(data);
        assert_contains(&error, &format!("{data} holds etcd data"));
        for flags in [["--import-etcd-data", flag], [flag, ""]] {
            assert_eq!(try_start(&scratch, &flags, &image), Ok(()));
            assert!(scratch.join(data).join("quorate").is_dir());
            assert!(!scratch.join("data").exists() && !scratch.join("relative").exists());
        }
        // The image's own directory is used if it is chosen, and from then on.
        let chosen = format!("--data-dir={own}");
        assert_eq!(try_start(&scratch, &[&chosen], &image), Ok(()));
        fs::remove_dir_all(scratch.join(data).join("quorate")).expect("removed");
        assert_eq!(try_start(&scratch, &[], &image), Ok(()));
    }
}

#[test]
fn an_image_with_its_own_data_refuses_to_ignore_a_restore_in_the_volume() {
    let scratch = Scratch::new();
    unpack("b0e18c17-etcd.tar.gz", &scratch.join(""));
    let image = [
        ("QUORATE_DEFAULT_DATA_DIR", "data"),
        ("QUORATE_DEFAULT_ETCD_WORKING_DIR", "volume"),
    ];
    for (flag, name) in [("", "default.etcd"), ("--data-dir=relative", "relative")] {
        assert_eq!(try_start(&scratch, &[flag], &image), Ok(()));
        let restored = copy(&scratch.join("monday"), scratch.join("volume").join(name));
        let error = try_start(&scratch, &[flag], &image).expect_err(name);
        let expected = format!("volume/{name}/member was restored");
        assert!(error.contains(&expected), "{error}");
        fs::remove_dir_all(restored).expect("removed");
        assert_eq!(try_start(&scratch, &[flag], &image), Ok(()));
    }
}

const IMAGE: [(&str, &str); 2] = [
    ("QUORATE_DEFAULT_DATA_DIR", "data"),
    ("QUORATE_DEFAULT_ETCD_WORKING_DIR", "volume"),
];

#[test]
fn an_image_keeps_new_data_in_the_volume_that_etcd_would_use() {
    for (flags, data) in [
        (&[][..], "default.etcd"),
        (&["--name=b"], "b.etcd"),
        (&["--data-dir=relative", "--wal-dir=log"], "relative"),
    ] {
        let scratch = Scratch::new();
        fs::create_dir(scratch.join("volume")).expect("created");
        for _ in 0..2 {
            assert_eq!(try_start(&scratch, flags, &IMAGE), Ok(()));
            assert!(scratch.join("volume").join(data).join("identity").exists());
            assert_eq!(fs::read_dir(scratch.join(".")).expect("listed").count(), 1);
        }
    }
}

#[test]
fn an_image_prefers_its_own_member_and_refuses_other_data_in_two_places() {
    let scratch = Scratch::new();
    assert_eq!(try_start(&scratch, &[], &IMAGE), Ok(()));
    fs::create_dir(scratch.join("volume")).expect("created");
    assert_eq!(try_start(&scratch, &[], &IMAGE), Ok(()));
    assert!(!scratch.join("volume/default.etcd").exists());

    fs::remove_dir_all(scratch.join("data")).expect("removed");
    for place in ["data", "volume/default.etcd"] {
        copy(&testdata("etcd-v3/3.5"), scratch.join(place));
    }
    let error = try_start(&scratch, &["--import-etcd-data"], &IMAGE).expect_err("ambiguous");
    assert_contains(&error, "both data and volume/default.etcd");
}

#[test]
fn an_image_does_not_resume_on_loopback_unless_the_member_has_run_there() {
    let scratch = Scratch::new();
    let decision = || {
        let mut command = Command::new(server_program());
        command
            .env_clear()
            .envs(IMAGE)
            .current_dir(scratch.join("."));
        let output = command.arg("--dry-run").output().expect("quorate runs");
        String::from_utf8(output.stdout).expect("text")
    };
    // The flags of a test name a client URL, as the image of 0.6.0 did.
    assert_eq!(try_start(&scratch, &[], &IMAGE), Ok(()));
    assert_contains(&decision(), "--listen-peer-urls is not set");
    fs::write(scratch.join("data/loopback-only"), "").expect("written");
    assert_contains(&decision(), "decision: resume");
    assert_eq!(try_start(&scratch, &[], &IMAGE), Ok(()));
    assert_contains(&decision(), "decision: refuse");
}

/// 0.6.0 applied the variable. To ignore it now would strand the member in a rolling upgrade.
#[test]
fn a_member_does_not_resume_without_the_listen_urls_of_an_ignored_variable() {
    let scratch = Scratch::new();
    assert_eq!(try_start(&scratch, &[], &[]), Ok(()));
    for (file, variable, decision) in [
        ("", "ETCD_LISTEN_PEER_URLS", "refuse"),
        ("", "ETCD_LISTEN_CLIENT_URLS", "refuse"),
        (
            "listen-peer-urls: http://localhost:1",
            "ETCD_LISTEN_PEER_URLS",
            "resume",
        ),
    ] {
        fs::write(scratch.join("etcd.yml"), format!("name: default\n{file}")).expect("written");
        let mut command = Command::new(server_program());
        command.env_clear().env(variable, "http://0.0.0.0:1");
        command.args(["--config-file=etcd.yml", "--dry-run"]);
        let output = command.current_dir(scratch.join(".")).output();
        let output = String::from_utf8(output.expect("quorate runs").stdout).expect("text");
        assert_contains(&output, &format!("decision: {decision}"));
    }
}

#[test]
fn a_dry_run_refuses_a_socket_in_a_missing_directory() {
    let scratch = Scratch::new();
    let url = format!("unix://{}", scratch.join("missing/socket").display());
    let mut command = Command::new(server_program());
    command.env_clear().current_dir(scratch.join("."));
    let output = command.args(["--dry-run", "--listen-client-urls", &url]);
    let output = String::from_utf8(output.output().expect("quorate runs").stdout).expect("text");
    assert_contains(&output, "reason: cannot write to");
}

#[test]
fn quorates_data_in_etcds_default_directory_is_found() {
    let scratch = Scratch::new();
    for flag in ["--data-dir=default.etcd", ""] {
        assert_eq!(try_start(&scratch, &[flag], &[]), Ok(()));
        assert!(!scratch.join("default.quorate").exists());
    }
}

#[test]
fn a_data_directory_that_exists_or_was_chosen_explicitly_is_used() {
    let scratch = Scratch::new();
    fs::create_dir_all(scratch.join("default.etcd/member")).expect("created");
    fs::write(scratch.join("c.yml"), "data-dir: old").expect("written");
    let (file, systemd_env) = ("--config-file=c.yml", [("QUORATE_DATA_DIR", "new")]);
    assert_eq!(try_start(&scratch, &[file], &[]), Ok(()));
    let error = try_start(&scratch, &[file], &systemd_env).expect_err("the data is elsewhere");
    assert!(error.contains("old holds quorate data"), "{error}");
    assert_eq!(try_start(&scratch, &[file, "--data-dir=new"], &[]), Ok(()));
    assert_eq!(try_start(&scratch, &[file], &systemd_env), Ok(()));
    // etcd's variable is ignored beside a file, unless that would leave a member's data behind.
    let ignored = [("ETCD_DATA_DIR", "unused")];
    assert_eq!(try_start(&scratch, &[file], &ignored), Ok(()));
    assert!(!scratch.join("unused").exists());
    let error = try_start(&scratch, &[file], &[("ETCD_DATA_DIR", "new")]).expect_err("two members");
    assert_contains(&error, "names the data in new");
}

#[tokio::test]
async fn a_wildcard_address_covers_both_families() {
    let flags = [
        "--listen-client-urls=http://0.0.0.0:0",
        "--listen-metrics-urls=http://0.0.0.0:0",
    ];
    let server = TestServer::start(&flags).await;
    for ip in [
        IpAddr::from(Ipv4Addr::LOCALHOST),
        Ipv6Addr::LOCALHOST.into(),
    ] {
        // The machine may have no IPv6.
        if ip.is_ipv6() && TcpListener::bind((ip, 0)).await.is_err() {
            continue;
        }
        for listener in [server.address, server.metrics.expect("configured")] {
            let mut client = Client::connect((ip, listener.port()).into()).await;
            assert_eq!(client.get("/livez").await.status, 200, "{ip}");
        }
    }
}

#[test]
fn a_unix_socket_serves_clients_and_replaces_only_a_stale_socket() {
    let scratch = Scratch::new();
    let socket = scratch.join("store:0");
    let flag = format!(
        "--listen-client-urls=http://127.0.0.1:0,unix://{}",
        socket.display()
    );
    for (signal, status) in [(Signal::KILL, "201 Created"), (Signal::TERM, "200 OK")] {
        let server = Process::start(&scratch.join("data"), &[&flag]);
        check_refused(&scratch.join("other"), &[&flag], &["store:0", "in use"]);
        let mut stream = UnixStream::connect(&socket).expect("a listener");
        stream
            .write_all(b"PUT /v2/keys/a?value=1 HTTP/1.0\r\n\r\n")
            .expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        assert!(response.contains(status), "{response}");
        server.signal_and_wait(signal);
        assert_eq!(socket.exists(), signal == Signal::KILL);
    }
    fs::write(&socket, "precious").expect("written");
    check_refused(&scratch.join("data"), &[&flag], &["store:0"]);
    assert_eq!(fs::read(&socket).expect("kept"), b"precious");
}

#[tokio::test]
async fn discovery_follows_relative_and_absolute_redirects() {
    let service = TestServer::start(&[]).await;
    service.put("/v2/keys/token/_config/size", "value=1").await;
    let target = service.address;
    let redirect = move |request: Request<Incoming>| {
        let uri = request.uri().to_string();
        let (status, location) = match uri.strip_prefix("/moved") {
            Some(rest) => (307, format!("http://{target}/v2/keys{rest}")),
            None => (301, format!("/moved{uri}")),
        };
        let response = Response::builder()
            .status(status)
            .header("Location", location);
        std::future::ready(Ok::<_, Infallible>(
            response.body(String::new()).expect("valid"),
        ))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let flag = format!(
        "--discovery=http://{}/token",
        listener.local_addr().expect("bound")
    );
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(redirect)),
            );
        }
    });
    let member = TestServer::start(&[&flag, "--name=redirected"]).await;
    assert_eq!(member.put("/v2/keys/a", "value=1").await.status, 201);
    assert_contains(&service.get("/v2/keys/token").await.body, "redirected=");
}

#[tokio::test]
async fn version_and_metrics_respond_while_initial_members_are_missing() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.run(0);
    let mut client = cluster.client(0).await;
    assert!(client.get("/version").await.body.contains("etcdserver"));
    let metrics = client.get("/metrics").await.body;
    for line in [
        "\netcd_server_has_leader 0\n",
        "\nquorate_build_info{",
        "\nprocess_max_fds ",
    ] {
        assert!(metrics.contains(line), "{metrics}");
    }
    assert_eq!(client.get("/readyz").await.status, 503);
}

#[cfg(target_os = "linux")]
#[test]
fn readiness_is_reported_to_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let name = format!("@quorate-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name[1..]).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("an unused name");
    assert_eq!(
        try_start(&Scratch::new(), &[], &[("NOTIFY_SOCKET", &name)]),
        Ok(())
    );
    socket.set_nonblocking(true).expect("a socket");
    let mut message = [0; 64];
    socket.recv(&mut message).expect("a notification");
    assert!(message.starts_with(b"READY=1\n"));
}

#[test]
fn the_image_exposes_the_peer_port_for_both_protocols() {
    let mut lines = include_str!("../../dist/Dockerfile").lines();
    let exposed = lines
        .find(|line| line.starts_with("EXPOSE"))
        .expect("exposed ports");
    assert!(exposed.contains("2380/tcp") && exposed.contains("2380/udp"));
}
