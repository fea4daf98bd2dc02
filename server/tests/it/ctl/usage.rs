//! Tests of `quoratectl du` and `top`: their sums, what each user may see, and the escaping of
//! control characters in names.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use proptest::collection::vec;
use proptest::sample::select;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use quorate_proto as pb;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::{Ctl, TIMEOUT, with_cluster};
use crate::support::assert_contains;
use crate::support::cluster::Cluster;
use crate::support::ctl::output_of;
use crate::support::harness::TestServer;
use crate::support::programs::ctl_program;
use crate::support::session::basic;
use crate::support::v3::{
    Watches, compact, connect, enable_auth, op, post, put, put_op, put_request, range_request,
    txn_request, watch_request,
};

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
        let written = client.txn(txn_request(puts)).await;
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
    let (cluster, ctl) = with_cluster(1, &[]).await;
    let client = connect(cluster.addresses()[0]);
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
}

#[tokio::test]
async fn du_counts_a_burst_exactly_in_memory_from_indexes_and_without_them() {
    let (mut cluster, ctl) = with_cluster(1, &["--history-bytes=64MiB"]).await;
    let address = cluster.addresses()[0];
    let client = connect(address);
    // Long keys fill several slices, batches and passes quickly. Each is written four times.
    let key = |number: usize| format!("/burst/{:08000}", number * 7 % 1000);
    let mut revisions = Vec::new();
    for first in (0..4000).step_by(100) {
        let puts = (first..first + 100).map(|number| put_op(&key(number), ""));
        client.txn(txn_request(puts)).await.expect("a transaction");
        revisions.push(put(&client, "/large/key", &"x".repeat(100_000)).await);
    }
    // These take no revision.
    cluster.put(0, "/v2/keys/lock/a", "value=v&ttl=600").await;
    for _ in 0..9 {
        cluster
            .put(0, "/v2/keys/lock/a", "refresh=true&ttl=600")
            .await;
    }
    let burst = |count| json!({"name": "/burst/", "count": count, "bytes": count * 8007});
    let expected = json!([
        burst(4000),
        {"name": "/large/", "count": 40, "bytes": 40 * 10 + 79 * 100_000},
        {"name": "/lock/", "count": 10, "bytes": 10 * 7 + 19},
    ]);
    let check = async || {
        let history = &ctl.json("du --depth 1").await["history"];
        assert_eq!(history["prefixes"], expected);
        assert_eq!(history["isEstimate"], false);
        let history = &ctl.json("du /burst/").await["history"];
        assert_eq!(
            [&history["count"], &history["largest"][9]["count"]],
            [4000, 4]
        );
    };
    check().await;
    // Releases up to 0.3.0 write no indexes.
    cluster.shut_down(0).await;
    let files = fs::read_dir(cluster.data_dir(0).join("history")).expect("a directory");
    let paths = files.map(|it| it.expect("an entry").path());
    let indexes = Vec::from_iter(paths.filter(|it| it.extension() == Some("1".as_ref())));
    assert!(indexes.len() >= 4, "{indexes:?}");
    indexes
        .iter()
        .for_each(|it| fs::remove_file(it).expect("removed"));
    cluster.run(0);
    cluster.leader().await;
    check().await;

    compact(&connect(address), revisions[14], false).await;
    enable_auth(address, "app", ["READ", "/burst/", "/burst0"]).await;
    for (user, expected) in [("app", json!([burst(2500)])), ("root", expected.clone())] {
        let space = ctl.json(&format!("-u {user}:secret du --depth 1")).await;
        assert_eq!(space["history"]["prefixes"], expected, "{user}");
    }
}

#[tokio::test]
async fn the_commands_that_etcdctl_lacks_take_its_flag_for_json() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    ctl.set("/a").await;
    let keygen = format!("backup keygen {}", cluster.path("key").display());
    let reads = ["du", "top", "status", "limit list", "tree", "history /"];
    for line in reads
        .into_iter()
        .chain(["undo /b --to 1", "purge now -y", &keygen])
    {
        let text = ctl.ok(&format!("{line} -w json")).await;
        assert!(
            serde_json::from_str::<Value>(&text).is_ok(),
            "{line}: {text}"
        );
    }
    assert_contains(&ctl.ok("get /a -w json").await, r#""kvs":"#);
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
    let set = || async { cluster.put(2, "/v2/keys/app/a/b", "value=v").await };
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
        let traffic = cluster.get(0, "/admin/traffic").await.document();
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
    let (mut impostor, claim) = (cluster.client(0).await, basic("victim:wrong"));
    let headers = [("Authorization", &*claim)];
    impostor.ask_with("GET", "/version", &headers, "").await;
    for command in ["du", "top"] {
        ctl.request_fails(command, "Insufficient credentials").await;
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
    let value = "\u{2066}\u{200b}\u{3164}\u{e0041}";
    put(&connect(cluster.addresses()[0]), HOSTILE, value).await;
    let (mut client, agent) = (
        cluster.client(0).await,
        [("User-Agent", "a\u{9b}2J/1 (more)")],
    );
    client.ask_with("GET", "/version", &agent, "").await;
    for (command, expected) in [
        ("du", ESCAPED),
        (
            "history /",
            r"\u{202e}<b>/key = \u{2066}\u{200b}\u{3164}\u{e0041}",
        ),
        ("undo / --to 1 --dry-run", r"\u{202e}"),
        ("--api v2 tree", r"\u{202e}"),
        ("--api v3 tree", r"\u{202e}"),
        ("top --last 10m --by prefix", ESCAPED),
        ("top --last 10m --by request", ESCAPED),
        ("top --last 10m --by client", r"127.0.0.1 (a\xc2\x9b2J/1)"),
    ] {
        let text = ctl.ok(command).await;
        let is_plain = text
            .chars()
            .all(|it| matches!(it, ' '..='~' | '\n' | '└' | '─'));
        assert!(is_plain && text.contains(expected), "{command}: {text}");
    }
    assert_eq!(
        ctl.ok(&format!("--api v2 get {HOSTILE}")).await,
        format!("{value}\n")
    );
    ctl.request_fails("--api v2 get /\u{202e}", r"(/\u{202e})")
        .await;
}

#[tokio::test]
async fn top_counts_each_member_once_through_one_url() {
    let mut cluster = Cluster::new(3, &[]);
    let addresses = cluster.addresses();
    let shared = format!("--advertise-client-urls=http://{}", addresses[0]);
    for index in 0..3 {
        cluster.run_with(index, &[&shared]);
    }
    cluster.wait_for_agreement().await;
    let agent = [("User-Agent", "heavy/1")];
    for _ in 0..50 {
        let mut client = cluster.client(2).await;
        client.ask_with("GET", "/version", &agent, "").await;
    }
    let ctl = Ctl::new(&addresses[..1]);
    let is_complete = || async {
        let top = ctl.json("top --last 10m").await;
        (column(&top["members"], "error") == ["", "", ""]).then_some(top)
    };
    let top = cluster.until("all members report", is_complete).await;
    assert_eq!(column(&top["members"], "name"), ["m0", "m1", "m2"]);
    let heavy = column(&top["clients"], "library")
        .iter()
        .position(|it| *it == "heavy/1");
    let rate = top["clients"][heavy.expect("the client of m2")]["calls"].as_f64();
    let calls = rate.zip(top["members"][2]["seconds"].as_f64());
    assert_eq!(
        calls.map(|(rate, seconds)| (rate * seconds).round()),
        Some(50.0)
    );

    // With the default timeouts, `top` leaves the hung member, and outlasts the next one's wait.
    cluster.pause(0).await;
    let text = Ctl::new(&addresses)
        .ok("top --last 10m --total-timeout=5s")
        .await;
    assert_contains(&text, "m0 is not counted: ");
    assert_contains(&text, "(heavy/1)");
}

#[tokio::test]
async fn top_counts_a_lease_for_its_last_client_until_it_ends() {
    let cluster = Cluster::start(3, &[]).await;
    let (ctl, addresses) = (Ctl::new(&cluster.addresses()), cluster.addresses());
    let send = async |member: usize, library, method, id: i64, ttl: i64| {
        let (path, agent) = (format!("lease/{method}"), [("User-Agent", library)]);
        let response = post(
            addresses[member],
            &path,
            &agent,
            json!({"ID": id, "TTL": ttl}),
        )
        .await;
        assert_eq!(response.0, 200, "{response:?}");
    };
    let held = async || {
        let top = ctl.json("top --last 1s").await;
        let clients = top["clients"].as_array().expect("clients").iter();
        let holders = clients.filter(|it| it["leasesHeld"].as_u64() > Some(0));
        Value::from_iter(holders.map(|it| {
            (
                it["library"].as_str().expect("a name"),
                it["leasesHeld"].clone(),
            )
        }))
    };
    for id in 1..=3 {
        send(0, "a", "grant", id, 600).await;
    }
    send(1, "a", "grant", 4, 600).await;
    send(1, "b", "keepalive", 404, 0).await;
    assert_eq!(held().await, json!({"a": 4}));
    assert!(!ctl.ok("top").await.contains("LEASES "));
    assert!(ctl.ok("top --sort leases").await.contains("LEASES "));

    send(2, "b", "revoke", 1, 0).await;
    send(2, "expiring", "grant", 5, 2).await;
    let has_moved = async || {
        send(2, "b", "keepalive", 2, 0).await;
        held().await == json!({"a": 2, "b": 1})
    };
    cluster
        .eventually("only live leases count, and each once", has_moved)
        .await;
}

/// `top` on a pseudo-terminal of 80 by 24.
struct Terminal {
    script: Child,
    device: String,
    pid: String,
}

impl Terminal {
    async fn start(ctl: &Ctl) -> Self {
        let line = r#"stty cols 80 rows 24; modes=$(stty -g)
            sh -c 'echo "$(tty) $$ started"; exec "$CTL" --total-timeout=10m top --last 10m'
            status=$?; [ "$modes" = "$(stty -g)" ] && echo "restored, status $status.""#;
        let mut command = Command::new("script");
        command.args(["-qec", line, "/dev/null"]).env_clear();
        command.envs([("CTL", ctl_program()), ("ETCDCTL_ENDPOINTS", &ctl.0)]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut this = Self {
            script: command.kill_on_drop(true).spawn().expect("script starts"),
            device: String::new(),
            pid: String::new(),
        };
        let first = this.shows(" started").await;
        let words = Vec::from_iter(first.split(' '));
        (this.device, this.pid) = (words[0].into(), words[1].into());
        this.shows("q quit").await;
        this
    }

    /// Returns the output up to the next `text`.
    async fn shows(&mut self, text: &str) -> String {
        let (stdout, mut output) = (self.script.stdout.as_mut().expect("piped"), Vec::new());
        while !output.ends_with(text.as_bytes()) {
            let Ok(Ok(byte)) = timeout(TIMEOUT, stdout.read_u8()).await else {
                panic!("no {text:?} in {:?}", String::from_utf8_lossy(&output));
            };
            output.push(byte);
            // The screen is redrawn every second, so the timeout alone would never end this.
            assert!(output.len() < 200_000, "no {text:?} on the screen");
        }
        String::from_utf8(output).expect("UTF-8")
    }

    async fn press(&mut self, keys: &str) {
        let stdin = self.script.stdin.as_mut().expect("piped");
        stdin.write_all(keys.as_bytes()).await.expect("typed");
    }

    async fn exits(&mut self, status: i32) {
        // Shows the cursor, wraps lines and leaves the alternate screen.
        self.shows("\x1b[?25h\x1b[?7h\x1b[?1049l").await;
        self.shows(&format!("restored, status {status}.")).await;
    }
}

#[tokio::test]
#[ignore = "needs script(1)"]
async fn top_follows_keys_and_resizes_and_restores_the_terminal() {
    let (mut cluster, ctl) = with_cluster(1, &[]).await;
    let shell = async |line: String| {
        output_of(Command::new("sh").args(["-c", &line])).await;
    };
    put(&connect(cluster.addresses()[0]), HOSTILE, "value").await;
    let mut top = Terminal::start(&ctl).await;
    top.press("\t").await;
    let mut output = top.shows(ESCAPED).await;
    top.press("\r").await;
    output += &top.shows(&format!("Put  {ESCAPED}key")).await;
    assert!(!output.contains("\x1b[2J") && !output.contains('\u{202e}'));
    shell(format!("stty cols 20 rows 5 < {}", top.device)).await;
    top.shows("\x1b[5;1H\x1b[2K\x1b[1mq quit  tab table  …\x1b[0m")
        .await;

    cluster.pause(0).await;
    top.shows("No report for").await;
    top.press("q").await;
    top.exits(0).await;
    let mut top = Terminal::start(&ctl).await;
    top.press("\x03").await;
    top.exits(130).await;

    cluster.kill(0);
    let mut top = Terminal::start(&ctl).await;
    top.shows("retrying: client: etcd cluster is unavailable")
        .await;
    cluster.run(0);
    top.shows("MEMBER").await;
    shell(format!("kill -TERM {}", top.pid)).await;
    top.exits(143).await;
}
