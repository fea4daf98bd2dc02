//! Data directories written by released versions must open with all their contents.
//!
//! `testdata/data-dirs/generate.py` creates the archives and records the expected responses.

use std::fs;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;
use quorate_harness::Signal;
use serde_json::{Value, json};
use x509_parser::pem::parse_x509_pem;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use crate::support::client::Client;
use crate::support::ctl::Ctl;
use crate::support::files::unpack;
use crate::support::harness::Scratch;
use crate::support::process::{Process, check_refused};
use crate::support::wait::eventually;
use crate::support::{assert_contains, errors, v3};

/// `root:secret`.
const ROOT: [(&str, &str); 1] = [("Authorization", "Basic cm9vdDpzZWNyZXQ=")];

#[tokio::test]
async fn opens_the_cleanly_stopped_directories_of_every_release() {
    check_every_release("stopped").await;
}

#[tokio::test]
async fn opens_the_killed_directories_of_every_release() {
    check_every_release("killed").await;
}

#[tokio::test]
async fn opens_what_an_emergency_has_left() {
    for release in ["eb0e7c5b", "42133de8"] {
        check_emergency(release).await;
    }
}

#[tokio::test]
async fn keeps_the_revocations_of_0_6_0() {
    let (scratch, ctl) = (Scratch::new(), Ctl(String::new()));
    unpack("42133de8-emergency.tar.gz", &scratch.join(""));
    let root = scratch.join("cluster");
    // The lists are then written again, with the next revocation.
    ctl.ok(&format!("cert revoke {} root", root.display()))
        .await;
    let der = |path| {
        let pem = fs::read(scratch.join(path)).expect(path);
        parse_x509_pem(&pem).expect("PEM").1.contents
    };
    let (certificate, list) = (der("revoked.crt"), der("cluster/a/client-ca.revoked.crl"));
    let (_, certificate) = parse_x509_certificate(&certificate).expect("a certificate");
    let (_, list) = parse_x509_crl(&list).expect("a revocation list");
    let mut revoked = list.iter_revoked_certificates();
    assert!(revoked.any(|it| *it.serial() == certificate.serial));
}

/// The archive has the snapshot in `testdata/etcd-v3/3.5`, after `snapshot restore --for-move`.
#[tokio::test]
async fn opens_an_unfinished_move_of_0_6_0() {
    let scratch = Scratch::new();
    unpack("42133de8-move.tar.gz", &scratch.join(""));
    let keys = fs::read(scratch.join("keys.json")).expect("recorded keys");
    let keys: Value = serde_json::from_slice(&keys).expect("JSON");
    let server = Process::start(&scratch.join("data"), &[]);
    let call =
        async |path, headers, request| v3::post(server.address, path, headers, request).await;
    let root = json!({"name": "root", "password": "secret"});
    let (_, login) = call("auth/authenticate", &[], root).await;
    let token = [("Authorization", login["token"].as_str().expect("a token"))];
    let all = json!({"key": v3::b64("\0"), "range_end": v3::b64("\0")});
    assert_eq!(call("kv/range", &token, all).await.1["kvs"], keys);
    let (_, refusal) = call("kv/put", &token, json!({"key": v3::b64("a")})).await;
    assert_contains(&refusal.to_string(), "move");

    // A one-way switch of 0.6.0 left this role, in which the cluster serves with frozen leases.
    let role = json!({"role": "HANDOVER", "owner": 1});
    call("migration/move", &token, role).await;
    let ctl = Ctl(format!("http://{}", server.address));
    let doctor = ctl
        .spawn("--user root:secret doctor --strict")
        .finish()
        .await;
    assert_contains(&doctor.stdout, "has frozen the leases");
    let finish = format!("--user root:secret move finish --to {} --force", ctl.0);
    ctl.ok(&format!("{finish} --yes")).await;
    let doctor = ctl.spawn("--user root:secret doctor").finish().await;
    assert!(!doctor.stdout.contains("move from etcd"));
    ctl.ok("--user root:secret put a b").await;
}

/// The archive has the directory of `init`. In it, b was demoted and has then replaced the cluster.
async fn check_emergency(release: &str) {
    let (scratch, ctl) = (Scratch::new(), Ctl(String::new()));
    unpack(&format!("{release}-emergency.tar.gz"), &scratch.join(""));
    let [root, replaced, forced] =
        ["", "a/a.quorate", "b/b.quorate"].map(|it| scratch.join("cluster").join(it));
    let renewed = ctl.ok(&format!("cert renew {}", root.display())).await;
    assert!(renewed.contains("b, root"), "{renewed}");

    check_refused(&replaced, &[], &["started by \"b\", has replaced"]);
    let mut flags = Vec::new();
    for directory in [forced, replaced] {
        let server = Process::start(
            &directory,
            &Vec::from_iter(flags.iter().map(String::as_str)),
        );
        let mut client = Client::connect(server.address).await;
        assert_eq!(client.get("/v2/keys/kept").await.field("value"), "yes");
        let members = client.get("/v2/members").await;
        assert_eq!(members.body.matches("peerURLs").count(), 1);
        // The replaced member goes back, by replacing its successor.
        let id = members.header("X-Etcd-Cluster-Id").expect("the header");
        flags = vec![
            "--force-new-cluster".to_owned(),
            format!("--replaces-cluster={id}"),
        ];
        let events = client.get("/admin/events").await.body;
        assert!(events.contains("(learner)"), "{events}");
    }
}

/// Releases are named by their commits, which runtime/storage/FORMATS.md lists. The directories of
/// b0e18c17 have been through a purge.
async fn check_every_release(ending: &str) {
    let releases = [
        "db3e498",
        "0c427947-format-2",
        "0c427947",
        "b0e18c17",
        "31e47ec0",
        "5c324b6d",
        "9cb0e16a",
        "9cb0e16a-lost-slice",
        "eb0e7c5b",
        "42133de8",
    ];
    for release in releases {
        let archive = format!("{release}-{ending}.tar.gz");
        let checked = AssertUnwindSafe(check(&archive)).catch_unwind();
        checked.await.expect(&archive);
    }
}

async fn check(archive: &str) {
    let scratch = Scratch::new();
    unpack(archive, &scratch.join(""));
    let recorded = fs::read(scratch.join("responses.json")).expect("recorded responses");
    let recorded: Vec<Value> = serde_json::from_slice(&recorded).expect("JSON");
    assert!(!recorded.is_empty());

    let lacked_v3 = archive.starts_with("db3e498") || archive.contains("format-2");
    // The later starts read this version's log, and then its checkpoint.
    for signal in [Signal::KILL, Signal::TERM, Signal::TERM] {
        let server = Process::start(&scratch.join("data"), &[]);
        let mut client = Client::connect(server.address).await;
        for exchange in &recorded {
            replay(&mut client, exchange).await;
        }
        let written = client
            .ask_with("POST", "/v2/keys/_new", &ROOT, "value=1")
            .await;
        assert_eq!(written.status, 201, "{}", written.body);
        let is_expired = async || {
            let mut client = Client::connect(server.address).await;
            let read = client.ask_with("GET", "/v2/keys/_expiring", &ROOT, "");
            read.await.status == 404
        };
        eventually("a stored TTL expires", is_expired).await;
        let members = client.get("/v2/members").await;
        assert_eq!(members.header("X-Quorate-Cluster-Format"), Some("6"));
        check_v3(server.address, &mut client, lacked_v3).await;
        server.signal_and_wait(signal);
    }
}

/// v3 shows the same keys and values, and enforces the stored roles.
async fn check_v3(address: SocketAddr, v2: &mut Client, was_written_without_v3: bool) {
    let client = v3::connect_as_user(address, "root").await;
    for directory in ["/first", "/second"] {
        let range = v3::range_request(&format!("{directory}/"), &format!("{directory}0"));
        let kvs = client.range(range).await.expect("a range").kvs;
        assert_eq!(kvs.len(), 6, "{kvs:?}");
        for kv in kvs {
            let target = format!("/v2/keys{}", kv.key.escape_ascii());
            let response = v2.ask_with("GET", &target, &ROOT, "").await;
            let node = &serde_json::from_str::<Value>(&response.body).expect("JSON")["node"];
            assert_eq!(kv.value, node["value"].as_str().expect("a value"));
            if was_written_without_v3 {
                assert_eq!(node["modifiedIndex"], kv.mod_revision - 1);
            }
            assert_eq!(kv.lease, 0);
        }
    }
    v3::put(&client, "written-by-v3", "1").await;
    let client = v3::connect_as_user(address, "first").await;
    assert!(v3::get(&client, "/first/swapped").await.is_some());
    let denied = client.range(v3::range_request("/second/swapped", "")).await;
    v3::assert_fails(denied, errors::PERMISSION_DENIED);
}

async fn replay(client: &mut Client, exchange: &Value) {
    fn text(value: &Value) -> &str {
        value.as_str().expect("a string")
    }
    let headers = exchange["headers"].as_object().expect("headers").iter();
    let headers: Vec<_> = headers
        .map(|(name, value)| (name.as_str(), text(value)))
        .collect();
    let (method, target) = (text(&exchange["method"]), text(&exchange["target"]));
    let response = client.ask_with(method, target, &headers, "").await;
    assert_eq!(
        exchange["status"], response.status,
        "{target}: {}",
        response.body
    );
    let actual = serde_json::from_str(&response.body).expect("JSON");
    let expected = &exchange["response"];
    assert!(
        equal_ignoring_time(expected, &actual),
        "{target}:\n{expected}\n{actual}"
    );
}

/// TTLs count down only while the member runs, and expiration dates follow today's clock.
fn equal_ignoring_time(expected: &Value, actual: &Value) -> bool {
    match (expected, actual) {
        (Value::Object(old), Value::Object(new)) => {
            old.keys().eq(new.keys())
                && old.iter().all(|(name, value)| match name.as_str() {
                    "expiration" => true,
                    "ttl" => {
                        let ttls = value.as_i64().zip(new[name].as_i64());
                        ttls.is_some_and(|(old, new)| (-2..300).contains(&(old - new)))
                    }
                    _ => equal_ignoring_time(value, &new[name]),
                })
        }
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(a, b)| equal_ignoring_time(a, b))
        }
        _ => expected == actual,
    }
}
