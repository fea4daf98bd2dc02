//! Tests that settings which restrict access take effect, and that refused ones are all named.

use std::fs;
use std::process::Command;

use serde_json::json;
use tonic::Code;

use crate::support::assert_contains;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, free_port};
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::{Process, check_refused, command, run};
use crate::support::v3::{
    assert_code, b64, connect, connect_as_user, enable_auth, post, put, put_request,
};

#[tokio::test]
async fn turning_the_gateway_off_turns_v2_off_unless_it_is_asked_for() {
    let off = "--enable-grpc-gateway=false";
    for (flags, status) in [(&[][..], 200), (&[off], 404), (&[off, "--enable-v2"], 200)] {
        let server = TestServer::start(flags).await;
        assert_eq!(server.get("/v2/keys/").await.status, status, "{flags:?}");
    }
}

#[tokio::test]
async fn http_urls_serve_only_what_etcd_serves_there() {
    for (flag, v2, gateway) in [
        ("--enable-grpc-gateway=false", 404, 404),
        ("--enable-grpc-gateway=true", 404, 200),
        ("--enable-v2", 200, 200),
    ] {
        let urls = format!("--listen-client-http-urls=http://{}", free_port());
        let server = TestServer::start(&[&urls, flag]).await;
        let address = server.addresses[1];
        let mut client = Client::connect(address).await;
        for (targets, status) in [
            ("/health /readyz /livez /metrics /version /debug/vars", 200),
            ("/v2/keys/ /v2/members", v2),
            (
                "/admin/backup /%61dmin/backup /admin/history /ui/ /new",
                404,
            ),
            ("/health/../admin/backup", 301),
            ("/v3/../admin/backup", 404),
        ] {
            for target in targets.split(' ') {
                assert_eq!(client.get(target).await.status, status, "{flag} {target}");
            }
        }
        let range = post(address, "kv/range", &[], json!({"key": b64("a")})).await;
        assert_eq!(range.0, gateway, "{flag}");
        let grpc = connect(address).put(put_request("a", "1")).await;
        assert_code(grpc, Code::Unimplemented);
        put(&connect(server.address), "a", "1").await;
    }
}

#[tokio::test]
async fn bitnamis_root_password_withholds_keys_until_authentication_is_on() {
    for variable in ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"] {
        let mut cluster = Cluster::new(1, &[]);
        cluster.set_variable(0, variable, "secret".into());
        cluster.run(0);
        cluster.wait_for_health(0).await;
        cluster.wait_for_log(0, variable).await;
        let address = cluster.addresses()[0];
        for target in [
            "/v2/keys/",
            "/v2/%6beys/",
            "/new",
            "/admin/backup",
            "/admin/backup/image",
            "/admin/history",
            "/admin/log",
            "/admin/du",
        ] {
            let response = cluster.get(0, target).await;
            assert_eq!(response.status, 403, "{target}");
            assert_contains(&response.body, variable);
        }
        for path in [
            "kv/range",
            "kv/put",
            "watch",
            "lock/lock",
            "maintenance/snapshot",
        ] {
            let (_, body) = post(address, path, &[], json!({})).await;
            assert_contains(&body.to_string(), variable);
        }
        let refused = connect(address).put(put_request("a", "1")).await;
        assert_code(refused, Code::FailedPrecondition);
        // An upgrade must stop at the first member that serves no key.
        assert_contains(&cluster.get(0, "/readyz").await.body, variable);
        let ctl = crate::support::ctl::Ctl::new(&[address]);
        for (line, code) in [("status", 5), ("doctor", 5), ("endpoint health", 1)] {
            ctl.exits(line, code).await;
        }
        enable_auth(address, "app", ["READWRITE", "a", "b"]).await;
        put(&connect_as_user(address, "app").await, "a", "1").await;
    }
}

#[tokio::test]
async fn the_default_history_age_follows_compaction_and_yields_to_a_flag() {
    let scratch = Scratch::new();
    for (flag, applied) in [
        ("--auto-compaction-retention=168h", Some("604800.")),
        ("", Some("3153600000.")),
        ("--history-age=72h", Some("259200.")),
        ("", None),
    ] {
        let (server, log) = Process::start_capturing_log(&scratch.join("data"), &[flag]);
        let log = log + &server.shut_down();
        let age = log.split_once("\"age\":\"").map(|(_, rest)| rest);
        let is_expected = age
            .zip(applied)
            .is_some_and(|(age, it)| age.starts_with(it));
        assert!(is_expected || age == applied, "{flag}: {log}");
    }
}

#[test]
fn a_dry_run_names_every_refusal_and_the_decision() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    Process::start(&data, &[]).shut_down();
    let flags = [
        "--dry-run",
        "--history-age=72",
        "--experimental-enable-v2v3=/v2",
        "--auth-token=jwt,sign-method=HS256,priv-key=missing",
        "--audit-log-file=/missing/audit",
    ];
    let mut dry_run = command(&data, &flags);
    let output = dry_run.env("QUORATE_ENABLE_IU", "false").output();
    let output = output.expect("the program runs");
    let text = String::from_utf8(output.stdout).expect("text");
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.starts_with("decision: refuse\n"), "{text}");
    assert_eq!(text.matches("\nreason: ").count(), 5, "{text}");
    for part in [
        "72h",
        "v2v3",
        "--auth-token",
        "/missing/audit",
        "_ENABLE_UI",
    ] {
        assert_contains(&text, part);
    }
    assert_contains(&text, "\notherwise: resume: ");
}

#[test]
fn endless_files_are_refused() {
    let scratch = Scratch::new();
    let (data, pipe) = (scratch.join("data"), scratch.join("pipe"));
    let https = [
        "--listen-client-urls=https://127.0.0.1:0",
        "--key-file=/dev/zero",
    ];
    let flags = [&https[..], &["--cert-file=/dev/zero"]].concat();
    check_refused(&data, &flags, &["/dev/zero", "larger than the limit"]);
    run(Command::new("mkfifo").arg(&pipe));
    let _writer = (fs::File::options().read(true).write(true).open(&pipe)).expect("a pipe");
    let flag = format!("--config-file={}", pipe.display());
    check_refused(&data, &[&flag], &["pipe", "no complete input"]);
}
