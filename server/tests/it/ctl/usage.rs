//! Tests of `quoratectl du` and `top`: their sums, what each user may see, and the escaping of
//! control characters in names.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use proptest::collection::vec;
use proptest::sample::select;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use quorate::proto as pb;
use serde_json::{Value, json};

use super::{Ctl, with_cluster};
use crate::support::cluster::Cluster;
use crate::support::exit;
use crate::support::harness::TestServer;
use crate::support::v3::{Watches, connect, op, put, put_request, range_request, watch_request};

/// A key that, if printed raw, would clear the screen, start a line and reverse the text.
const HOSTILE: &str = "/\x1b[2J\n\u{202e}<b>/key";
const ESCAPED: &str = r"/\x1b[2J\x0a\xe2\x80\xae<b>/";

/// One field of each row, in order.
fn column<'a>(rows: &'a Value, name: &str) -> Vec<&'a str> {
    let rows = rows.as_array().expect("rows").iter();
    rows.map(|row| row[name].as_str().unwrap_or("")).collect()
}

/// The expected output of `du`, from a listing of the keys.
fn expected_space(listing: &[pb::KeyValue], prefix: &[u8], depth: usize, limit: usize) -> Value {
    // Both map a name to its number of keys and their bytes.
    let (mut prefixes, mut keys) = (BTreeMap::new(), BTreeMap::new());
    for kv in listing.iter().filter(|kv| kv.key.starts_with(prefix)) {
        // As in the quota, each key has 128 bytes of overhead.
        let bytes = kv.key.len() + kv.value.len() + 128;
        keys.insert(&kv.key[..], (1, bytes));
        let slashes = (prefix.len().max(1)..kv.key.len()).filter(|&at| kv.key[at] == b'/');
        for slash in slashes.take(depth) {
            let sum: &mut (usize, usize) = prefixes.entry(&kv.key[..=slash]).or_default();
            *sum = (sum.0 + 1, sum.1 + bytes);
        }
    }
    let largest = |sums: &BTreeMap<&[u8], (usize, usize)>, limit| {
        let mut sums = Vec::from_iter(sums);
        sums.sort_by_key(|(_, sum)| std::cmp::Reverse(sum.1));
        Vec::from_iter(sums.iter().take(limit).map(|(name, (count, bytes))| {
            json!({"name": name.escape_ascii().to_string(), "count": count, "bytes": bytes})
        }))
    };
    json!({
        "count": keys.len(),
        "bytes": keys.values().map(|sum| sum.1).sum::<usize>(),
        "prefixes": largest(&prefixes, limit),
        "largest": largest(&keys, 10),
    })
}

#[tokio::test]
async fn du_equals_a_full_listing() {
    let server = TestServer::start(&[]).await;
    let (client, mut runner) = (connect(server.address), TestRunner::deterministic());
    let name = |length| vec(select(&b"///ab0\0\xff"[..]), length);
    let writes = vec((name(1..8), 0..3_usize), 0..30);
    let cases = (writes, vec((name(0..3), 0..5_usize, 0..30_usize), 8));
    for _ in 0..24 {
        let (writes, queries) = cases.new_tree(&mut runner).expect("a case").current();
        let puts = BTreeMap::from_iter(writes).into_iter().map(|(key, size)| {
            let mut request = put_request("", &"v".repeat(size * size * 50));
            request.key = key.into();
            op(pb::request_op::Request::RequestPut(request))
        });
        let written = client.txn(crate::support::v3::txn_request(puts)).await;
        written.expect("a transaction");
        let listing = client.range(range_request("\0", "\0")).await;
        let listing = listing.expect("a range").kvs;
        for (prefix, depth, limit) in queries {
            let encoded = STANDARD.encode(&prefix);
            let target = format!("/admin/du?prefix={encoded}&depth={depth}&limit={limit}");
            let space = server.ask("GET", &target, "").await.document();
            let expected = expected_space(&listing, &prefix, depth, limit);
            assert_eq!(space["keys"], expected, "{target}");
        }
    }
    for query in [
        "du?depth=65",
        "du?limit=-1",
        "du?prefix=*",
        "top?seconds=601",
    ] {
        let response = server.ask("GET", &format!("/admin/{query}"), "").await;
        assert_eq!(response.status, 400, "{query}");
    }
}

#[tokio::test]
async fn du_counts_the_history_and_a_backup_file() {
    let cluster = Cluster::start(1, &[]).await;
    let (ctl, client) = (
        Ctl::new(&cluster.addresses()),
        connect(cluster.addresses()[0]),
    );
    for _ in 0..10 {
        put(&client, "/busy/key", "1").await;
    }
    put(&client, "/large/key", &"x".repeat(50)).await;
    let space = ctl.json("du").await;
    assert_eq!(
        column(&space["keys"]["prefixes"], "name"),
        ["/large/", "/busy/"]
    );
    // Ten changes of a 9-byte key, with ten new and nine old values of one byte.
    let busy = json!({"name": "/busy/", "count": 10, "bytes": 10 * 9 + 10 + 9});
    assert_eq!(space["history"]["prefixes"][0], busy);
    assert_eq!(space["history"]["isEstimate"], false);
    let file = cluster.path("backup").display().to_string();
    ctl.ok(&format!("snapshot save {file}")).await;
    assert_eq!(
        ctl.json(&format!("du --file {file}")).await["keys"],
        space["keys"]
    );

    // With 40 changes of 500 kB, the history is too large to read in full, so `du` estimates it.
    for _ in 0..40 {
        put(&client, "/churn/key", &"x".repeat(500_000)).await;
    }
    let history = &ctl.json("du").await["history"];
    assert_eq!(history["isEstimate"], true);
    let bytes = history["prefixes"][0]["bytes"].as_u64().expect("a size");
    assert!((30_000_000..50_000_000).contains(&bytes), "{history}");
}

#[tokio::test]
async fn top_and_the_charts_add_up_all_members() {
    let cluster = Cluster::start(3, &["--election-timeout=3000"]).await;
    let (ctl, mut watches) = (Ctl::new(&cluster.addresses()), Vec::new());
    for address in cluster.addresses() {
        watches
            .push(Watches::open(&connect(address), watch_request("/app/a/", "/app/a0", 0)).await);
    }
    let mut v2_watch = cluster.client(0).await;
    v2_watch
        .open("/v2/keys/app/a/b?wait=true&stream=true")
        .await;
    let set = || async { cluster.ask(2, "PUT", "/v2/keys/app/a/b", "value=v").await };
    cluster
        .until("a write", || async { set().await.is_done().then_some(()) })
        .await;
    let is_counted = || async {
        let top = ctl.json("top --last 10m").await;
        let prefix = &top["prefixes"][0];
        (prefix["watches"] == 4 && prefix["events"].as_f64() > Some(0.0)).then_some(top)
    };
    let top = cluster.until("all watches are counted", is_counted).await;
    assert_eq!(column(&top["members"], "name"), ["m0", "m1", "m2"]);
    assert_eq!(column(&top["prefixes"], "key"), ["/app/a/"]);
    for method in ["Watch", "v2 watch", "v2 PUT"] {
        assert!(column(&top["methods"], "method").contains(&method), "{top}");
    }
    assert!(top["clients"][0]["memoryBytes"].as_u64() > Some(0), "{top}");
    let is_charted = async || {
        let traffic = cluster.ask(0, "GET", "/admin/traffic", "").await.document();
        let mut points = traffic["points"].as_array().expect("points").iter();
        let has_write = points.any(|point| point["v2"].as_f64() > Some(0.0));
        has_write && traffic["missing"] == json!([])
    };
    cluster
        .eventually("m0 charts the write to m2", is_charted)
        .await;
}

#[tokio::test]
async fn a_user_sees_only_its_own_clients_and_readable_keys() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    for command in [
        "user add root:secret",
        "user add app:secret",
        "role add app",
        "role grant-permission app readwrite /shared/app/ --prefix",
        "role grant-permission app write /drop/ --prefix",
        "user grant-role app app",
        "auth enable",
        "--user root:secret put /shared/hidden/key value",
        "--user root:secret put /shared/app/root value",
        "--user app:secret put /shared/app/own value",
        "--user app:secret put /drop/hidden value",
    ] {
        ctl.ok(&format!("--api v3 {command}")).await;
    }
    let mut impostor = cluster.client(0).await;
    let claim = format!("Basic {}", STANDARD.encode("victim:wrong"));
    impostor
        .ask_with("GET", "/version", &[("Authorization", &claim)], "")
        .await;
    for command in ["du", "top"] {
        ctl.fails(command, exit::REQUEST_FAILED, "Insufficient credentials")
            .await;
    }
    let space = ctl.json("-u app:secret du").await;
    for part in ["keys", "history"] {
        assert_eq!(space[part]["count"], 2, "{space}");
        assert_eq!(
            column(&space[part]["prefixes"], "name"),
            ["/shared/", "/shared/app/"]
        );
    }
    let own = ctl.json("-u app:secret top --last 10m").await;
    assert_eq!(column(&own["prefixes"], "key"), ["/shared/app/"]);
    assert!(
        column(&own["requests"], "key").contains(&"/shared/app/own"),
        "{own}"
    );
    assert!(
        column(&own["clients"], "user")
            .iter()
            .all(|it| *it == "app"),
        "{own}"
    );
    assert!(!own.to_string().contains("root") && !format!("{own}{space}").contains("hidden"));
    let all = ctl.json("-u root:secret top --last 10m").await;
    assert_eq!(column(&all["prefixes"], "key").len(), 3, "{all}");
    let users = column(&all["clients"], "user");
    assert!(users.contains(&"app") && users.contains(&"root") && !users.contains(&"victim"));
}

#[tokio::test]
async fn names_stay_text_in_the_terminal() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    put(&connect(cluster.addresses()[0]), HOSTILE, "value").await;
    let (mut client, agent) = (
        cluster.client(0).await,
        [("User-Agent", "a\u{9b}2J/1 (more)")],
    );
    client.ask_with("GET", "/version", &agent, "").await;
    for (command, expected) in [
        ("du", ESCAPED),
        ("top --last 10m --by prefix", ESCAPED),
        ("top --last 10m --by request", ESCAPED),
        ("top --last 10m --by client", r"127.0.0.1 (a\xc2\x9b2J/1)"),
    ] {
        let text = ctl.ok(command).await;
        let is_plain = text.chars().all(|it| matches!(it, ' '..='~' | '\n'));
        assert!(is_plain && text.contains(expected), "{command}: {text}");
    }
}
