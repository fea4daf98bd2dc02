//! Tests of `tree`, `export` and `import` with keys that v2 cannot represent.

use std::fs;

use bytes::Bytes;
use quorate_client::GrpcClient;
use serde_json::{Value, json};

use super::{Ctl, with_server};
use crate::support::exit;
use crate::support::harness::{Scratch, TestServer};
use crate::support::v3::{connect, grant, put_leased, range_request};

/// Keys and values. In v2, `/a` cannot be both a key and a directory, and every key is a path.
const KEYS: [(&[u8], &[u8]); 7] = [
    (b"/a", b"shadowed"),
    (b"/a-b", b"1"),
    (b"/a//c", b"2"),
    (b"/a/b", b"\xff\0"),
    (b"app/\xfe", b"3"),
    (b"app/leased", b"4"),
    (b"\0", b""),
];

async fn start_with_keys(flags: &[&str]) -> TestServer {
    let server = TestServer::start(flags).await;
    let client = connect(server.address);
    grant(&client, 7, 600).await;
    for (key, value) in KEYS {
        let lease = if key.ends_with(b"leased") { 7 } else { 0 };
        put_leased(&client, key, value, lease).await;
    }
    server
}

/// Each key, its value, and whether it has a lease.
async fn contents(client: &GrpcClient) -> Vec<(Bytes, Bytes, bool)> {
    let all = client.range(range_request("\0", "\0")).await;
    let kvs = all.expect("a range").kvs.into_iter();
    kvs.map(|kv| (kv.key, kv.value, kv.lease != 0)).collect()
}

#[tokio::test]
async fn a_tree_shows_every_key() {
    let app = "app/\n├── leased = 4 (lease 0000000000000007)\n└── \\xfe = 3\n";
    let server = start_with_keys(&["--enable-v2=false"]).await;
    let ctl = Ctl::new(&[server.address]);
    assert_eq!(
        ctl.ok("tree --keys-only").await,
        "/\n├── a\n├── a-b\n└── a/\n    ├── /\n    │   └── c\n    └── b\n\
         (no leading slash)\n├── \\u{0}\n└── app/\n    ├── leased (lease 0000000000000007)\n    \
         └── \\xfe\n"
    );
    assert_eq!(
        ctl.ok("tree /a -L 1").await,
        "/a = shadowed\n/a/\n├── /\n└── b = \\xff\\u{0}\n"
    );
    assert_eq!(ctl.ok("tree app").await, app);
    let last = json!({ "keyBase64": "YXBwL/4=", "value": "3" });
    assert_eq!(ctl.json("tree app/").await, last);
    ctl.request_fails("tree missing", "no keys").await;
    let get = "--api v3 get --prefix app/ --limit 1 -w json";
    assert_eq!(ctl.ok(&format!("{get} --stream")).await, ctl.ok(get).await);

    let server = start_with_keys(&[]).await;
    let ctl = Ctl::new(&[server.address]);
    assert_eq!(ctl.ok("tree app").await, app);
}

#[tokio::test]
async fn every_key_survives_an_export_and_an_import() {
    let scratch = Scratch::new();
    let file = scratch.join("keys.json").display().to_string();
    let source = start_with_keys(&[]).await;
    let expected = contents(&connect(source.address)).await;
    for export in ["export", "--api v3 export"] {
        let export = format!("{export} --to-file {file}");
        Ctl::new(&[source.address]).ok(&export).await;
        for flag in ["--enable-v2=true", "--enable-v2=false"] {
            let target = TestServer::start(&[flag]).await;
            let (ctl, client) = (Ctl::new(&[target.address]), connect(target.address));
            ctl.ok("put app/leased other").await;
            ctl.rejects(&format!("import {file}"), "app/leased").await;
            ctl.ok(&format!("import {file} --overwrite --dry-run"))
                .await;
            assert_eq!(contents(&client).await.len(), 1);
            assert_eq!(
                ctl.json(&format!("import {file} --overwrite")).await["keys"],
                7
            );
            assert_eq!(contents(&client).await, expected, "{export} {flag}");
            ctl.ok(&format!("import {file}")).await;
        }
    }
}

#[tokio::test]
async fn a_restricted_user_copies_a_subtree_without_v2() {
    let scratch = Scratch::new();
    let file = scratch.join("app.json").display().to_string();
    let server = start_with_keys(&["--enable-v2=false"]).await;
    let ctl = Ctl::new(&[server.address]);
    for change in [
        "user add root:secret",
        "user add alice:secret",
        "role add app",
        "role grant-permission app readwrite --prefix app/",
        "user grant-role alice app",
        "auth enable",
    ] {
        ctl.ok(change).await;
    }
    let alice = async |arguments: &str| ctl.ok(&format!("-u alice:secret {arguments}")).await;
    let before = alice("get --prefix app/ --hex").await;
    alice(&format!("export app --to-file {file}")).await;
    alice("del --prefix app/").await;
    alice("put app/surplus 1").await;
    alice(&format!("import {file} --prefix app --prune")).await;
    assert_eq!(alice("get --prefix app/ --hex").await, before);
    ctl.rejects("-u alice:secret export", "permission denied")
        .await;

    let open = TestServer::start(&["--enable-v2=false"]).await;
    let import = format!("import {file}");
    Ctl::new(&[open.address])
        .rejects(&import, "widen access")
        .await;
}

#[tokio::test]
async fn subtrees_are_read_in_pages_and_a_closed_pipe_ends_the_output() {
    let scratch = Scratch::new();
    let file = scratch.join("many.json");
    let keys = (0..5000).map(|n| json!({ "key": format!("many/{n:04}"), "value": "v".repeat(50) }));
    let keys = Value::from_iter(keys);
    fs::write(&file, json!({ "keys": keys }).to_string()).expect("written");
    let (_server, ctl) = with_server(&["--enable-v2=false"]).await;
    ctl.ok(&format!("import {}", file.display())).await;
    let exported: Value = serde_json::from_str(&ctl.ok("export many").await).expect("JSON");
    assert!(exported["keys"] == keys);
    assert_eq!(ctl.ok("tree many").await.lines().count(), 5001);
    for arguments in ["tree many", "export many", "get --prefix many"] {
        let mut running = ctl.spawn(arguments);
        running.line().await;
        drop(running.stdout);
        let output = running.child.wait_with_output().await.expect("an exit");
        assert_eq!(
            (output.status.code(), &*output.stderr),
            (Some(exit::BROKEN_PIPE), &b""[..])
        );
    }
}
