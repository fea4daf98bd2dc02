//! Tests of quoratectl's global options, and of `tree`, `exec-watch` and `completion`.

use rustix::process::Signal;
use tokio::process::Command;

use super::{Ctl, Running, with_cluster, with_server};
use crate::support::cluster::Cluster;
use crate::support::ctl::output_of;
use crate::support::exit;
use crate::support::files::tls_fixture;
use crate::support::harness::TestServer;
use crate::support::programs::ctl_program;

#[tokio::test]
async fn options_can_come_from_scripts() {
    let cluster = Cluster::start(1, &[]).await;
    let mut ctl = Ctl::new(&cluster.addresses());
    ctl.0.push(',');
    ctl.ok("--ca-file= --cert-file= --key-file= set /a 1").await;
    assert_eq!(ctl.ok("--api v2 -u root get /a").await, "Password: \n1\n");
    assert_eq!(ctl.ok("-u root export").await, ctl.ok("export").await);
    ctl.rejects("snapshot restore /dev/stdin", "not a regular file")
        .await;
}

#[tokio::test]
async fn a_flag_is_a_value_only_after_two_dashes() {
    let (_server, ctl) = with_server(&[]).await;
    for word in ["--max-request-bytes=1000", "--api=v2", "--json"] {
        ctl.rejects(&format!("set /a {word}"), "value required")
            .await;
        assert_eq!(ctl.ok(&format!("set /a -- {word}")).await.trim_end(), word);
    }
    for word in ["-5", "-wide", "--hex"] {
        assert_eq!(ctl.ok(&format!("set /a {word}")).await.trim_end(), word);
    }
    for rest in ["--keepalive-time 5s text", "text --keepalive-time=5s"] {
        assert_eq!(ctl.ok(&format!("set /a {rest}")).await, "text\n");
    }
}

#[tokio::test]
async fn a_surplus_argument_is_refused_and_changes_nothing() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("set /a 1").await;
    for (line, code) in [
        ("put /a hello world", exit::v3::BAD_ARGUMENTS),
        ("get /a /b /c", exit::v3::BAD_ARGUMENTS),
        ("set /a hello world", exit::FAILURE),
        ("update /a hello world", exit::FAILURE),
        ("mk /b hello world", exit::FAILURE),
        ("rm /a /b", exit::FAILURE),
        ("rmdir /a /b", exit::FAILURE),
        ("mkdir /b /c", exit::FAILURE),
        ("setdir /a /b", exit::FAILURE),
        ("updatedir /a 60", exit::FAILURE),
        ("ls /a /b", exit::FAILURE),
        ("--api v2 get /a /b", exit::FAILURE),
        ("--api v2 watch /a /b", exit::FAILURE),
    ] {
        ctl.fails(line, code, "unexpected argument").await;
    }
    piped(&ctl, r"printf '\nput /a hello world\n\n\n'", "txn")
        .fails(exit::v3::INVALID_INPUT, "'world'")
        .await;
    assert_eq!(ctl.ok("tree").await, "/\n└── a = 1\n");
}

/// Runs quoratectl with the output of the shell command `source` as its input.
fn piped(ctl: &Ctl, source: &str, arguments: &str) -> Running {
    let script = format!("{source} | \"$0\" --endpoints {} {arguments}", ctl.0);
    Running::start(Command::new("sh").args(["-c", &script, ctl_program()]))
}

#[tokio::test]
async fn input_ends_at_the_largest_request() {
    let (_server, ctl) = with_server(&["--max-request-bytes=10MiB"]).await;
    // These end, so that a program without a limit cannot exhaust the machine's memory.
    let zeros = "head -c 50000000 /dev/zero";
    let requests = format!("(echo; yes put k {} | head -c 50000000)", "v".repeat(99));
    for (source, line, code) in [
        (zeros, "put k", exit::FAILURE),
        (zeros, "set k", exit::FAILURE),
        (zeros, "mk k", exit::FAILURE),
        (zeros, "txn", exit::v3::INVALID_INPUT),
        (&requests, "txn", exit::v3::INVALID_INPUT),
        (zeros, "watch -i", exit::v3::INVALID_INPUT),
        (zeros, "-u root ls", exit::FAILURE),
        (zeros, "user add a", exit::FAILURE),
        (zeros, "user add a --interactive=false", exit::FAILURE),
        (zeros, "--api v2 user add a", exit::FAILURE),
    ] {
        let mut running = piped(&ctl, source, line);
        running.fails(code, "standard input exceeds").await;
    }
    let mut largest = piped(
        &ctl,
        "head -c 10000000 /dev/zero",
        "--total-timeout=30s put k",
    );
    largest.exits(0).await;
}

#[tokio::test]
async fn tls_mistakes_are_explained() {
    let pair = |name| format!("--cert-file={0} --key-file={0}", tls_fixture(name));
    let flags = format!(
        "--listen-client-urls=https://127.0.0.1:0 --trusted-ca-file={} {}",
        tls_fixture("ca"),
        pair("leaf")
    );
    let secure = TestServer::start(&flags.split(' ').collect::<Vec<_>>()).await;
    let plain = TestServer::start(&[]).await;
    let trusting = |name| format!("--ca-file={} ls", tls_fixture(name));
    let presenting = |name| format!("{} {}", pair(name), trusting("ca"));
    for (scheme, server, arguments, advice) in [
        ("http", &secure, "ls".to_owned(), "use an https:// endpoint"),
        ("https", &plain, trusting("ca"), "use an http:// endpoint"),
        ("https", &secure, trusting("p521"), "pass that CA"),
        ("https", &secure, trusting("ca"), "requires a client"),
        ("https", &secure, presenting("v1-expired"), "has expired"),
        ("https", &secure, presenting("by-p521"), "does not trust"),
        ("https", &secure, presenting("server-only"), "its log"),
    ] {
        let ctl = Ctl(format!("{scheme}://{}", server.address));
        ctl.fails(&arguments, exit::NO_CONNECTION, advice).await;
    }
}

#[tokio::test]
async fn tree_draws_directories_of_any_depth() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    ctl.ok("set /app/db/host a\nb").await;
    ctl.ok("mkdir /app/empty").await;
    assert_eq!(
        ctl.ok("--api v2 tree /app").await,
        "/app/\n├── db/\n│   └── host = a\\nb\n└── empty/\n"
    );
    assert_eq!(ctl.ok("--api v2 tree -L 1").await, "/\n└── app/\n");
    ctl.set(&"/d".repeat(500)).await;
    assert_eq!(ctl.ok("--api v2 tree /d").await.lines().count(), 500);
}

#[tokio::test]
async fn exec_watch_passes_each_change_as_text() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    let start = ctl.set("/key").await;
    let script = r#"echo "$ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"; false"#;
    let mut watch = ctl.spawn_script(&format!("exec-watch --after-index {start} /key"), script);
    ctl.ok("set /key $(id)").await;
    ctl.ok("rm /key").await;
    assert_eq!(watch.line().await, "set /key $(id)");
    assert_eq!(watch.line().await, "delete /key");
}

#[tokio::test]
async fn a_unix_socket_is_an_endpoint() {
    let scratch = tempfile::tempdir().expect("a directory");
    let socket = scratch.path().join("kv:0").display().to_string();
    let listen =
        format!("--listen-client-urls=http://127.0.0.1:0,unix://{socket},unixs://{socket}");
    let _server = TestServer::start(&[&listen, "--auto-tls"]).await;
    let ctl = Ctl(format!("unix://{socket}"));
    ctl.ok("--no-sync set /key value").await;
    ctl.ok("--no-sync bench --api v2 --requests 1 --keys 1")
        .await;
    for flags in ["", "--insecure-skip-tls-verify "] {
        let read = ctl.ok(&format!("--api v3 {flags}get /key")).await;
        assert_eq!(read, "/key\nvalue\n");
    }
}

#[tokio::test]
async fn a_mistyped_subcommand_gets_a_suggestion_from_its_own_level() {
    for (line, expected) in [
        ("endpoint helth", "'health'"),
        ("--api v2 endpoint helth", "'health'"),
        ("member lst", "'list'"),
        ("access aply", "'apply'"),
    ] {
        let finished = Ctl(String::new()).spawn(line).finish().await;
        assert!(finished.stderr.contains(expected), "{finished:?}");
    }
}

#[tokio::test]
async fn completion_offers_the_values_of_flags() {
    let script = output_of(Command::new(ctl_program()).args(["completion", "bash"])).await;
    for values in [
        "simple json table",
        "ASCEND DESCEND",
        "read write readwrite",
    ] {
        assert!(script.contains(values), "{values}");
    }
}

#[tokio::test]
async fn completion_scripts_know_the_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let script = output_of(Command::new(ctl_program()).args(["completion", shell])).await;
        assert!(script.contains("swap-with-index"));
    }
}

#[tokio::test]
#[ignore = "needs unshare and user namespaces"]
async fn the_first_process_of_a_container_ends_on_a_signal() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("set /a 1").await;
    ctl.ok("set /a 2").await;
    let lease = ctl.ok("lease grant 600").await;
    let keep_alive = format!(
        "lease keep-alive {}",
        lease.split(' ').nth(1).expect("an ID")
    );
    // Each command prints a line at once. The codes are for SIGINT and SIGTERM.
    for (line, codes) in [
        ("--api v3 watch /a --rev 1", [130, 143]),
        (&keep_alive, [130, 143]),
        ("--api v2 watch /a --forever --after-index 1", [0, 143]),
        ("cluster-health --forever", [0, 143]),
        ("--api v3 lock a", [0, 0]),
    ] {
        for (signal, code) in [Signal::INT, Signal::TERM].into_iter().zip(codes) {
            let mut command = Command::new("unshare");
            command.args(["-rpf", "--kill-child", ctl_program(), "--endpoints", &ctl.0]);
            let mut running = Running::start(command.args(line.split(' ')));
            running.line().await;
            let id = running.child.id().expect("it runs");
            let child = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
            let child = child.expect("a list").trim().parse().expect("one process");
            let child = rustix::process::Pid::from_raw(child).expect("not zero");
            rustix::process::kill_process(child, signal).expect("signal sent");
            running.exits(code).await;
        }
    }
}
