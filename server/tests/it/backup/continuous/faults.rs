//! Runs a seeded load on both APIs while members, the backup process and the destination are
//! killed. A server restored to a revision must then serve what the cluster served at that
//! revision. `QUORATE_SEED` selects another seed.

use std::net::SocketAddr;

use quorate_core::rng::Rng;
use serde_json::{Value as Json, json};

use super::stores::{Directory, Seaweed, Store};
use super::{SHORT_LOG, call, extract, fails, put, send, succeeds, timelines};
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::harness::Scratch;
use crate::support::process::Process;
use crate::support::v3::b64;
use crate::support::workload::{Kind, PAUSE, Workload};

const RESTORES: usize = 20;

/// Far from a multiple of 1000, so that `round_ttls` gives one result throughout a run.
const TTL: u64 = 8900;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Leader,
    AllMembers,
    Backup,
    BackupAndLeader,
    BackupAndAllMembers,
    Store,
}

#[tokio::test]
#[ignore = "a soak; the `stress` gate runs it"]
async fn restores_from_a_directory_equal_the_recorded_state() {
    let scratch = Scratch::new();
    run(&mut Directory::new(scratch.join("store"))).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS; the `continuous_backup` gate runs it"]
async fn restores_from_s3_equal_the_recorded_state() {
    let scratch = Scratch::new();
    let mut store = Seaweed::start(scratch.join("store"));
    run(&mut store).await;

    // A full backup of several parts, and deletions.
    let (cluster, url) = (Cluster::start(1, &[]).await, store.url());
    let (url, mut rng) = (url.replace("some/prefix", "large"), Rng::new(1));
    let mut noise = || char::from(b'!' + u8::try_from(rng.below(94)).expect("small"));
    let values: Vec<String> = (0..11)
        .map(|_| (0..1 << 20).map(|_| noise()).collect())
        .collect();
    for (key, value) in ('a'..).zip(&values) {
        put(&cluster.addresses(), &key.to_string(), value);
    }
    let flags = format!("--to {url} --full-interval=1s --retention=1ms");
    Runner::start(&cluster, &flags).wait_for_log("deleted objects");
    let found = extract(&cluster, &format!("--from {url} --at latest"));
    assert!(found.into_values().eq(values));
    let missing = url.replace("backups", "no-such-bucket");
    fails(&cluster, &format!("backup list --from {missing}"), &[]);
}

/// Injects each fault once, in random order, and records the state at several revisions. Then
/// restores some of those revisions and compares them with the records.
async fn run(store: &mut impl Store) {
    let seed = std::env::var("QUORATE_SEED").map_or(1, |it| it.parse().expect("a number"));
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start(3, SHORT_LOG).await;
    let members = cluster.addresses();
    cluster.wait_for_agreement().await;
    let endpoints: Vec<_> = members.iter().map(SocketAddr::to_string).collect();
    let (url, endpoints) = (store.url(), endpoints.join(","));
    let flags = format!("--to {url} --full-interval=3s --endpoints={endpoints}");
    let mut runner = Runner::caught_up(&cluster, &flags);
    // Keeps writes in flight during every fault.
    let background = Workload::start(2 * PAUSE, [(Kind::Overwrite(10), members.clone())]);

    let mut faults = vec![
        Fault::Leader,
        Fault::AllMembers,
        Fault::Backup,
        Fault::BackupAndLeader,
        Fault::BackupAndAllMembers,
        Fault::Store,
    ];
    let mut recorded = Vec::new();
    let mut load = |rng: &mut Rng| {
        for _ in 0..2 {
            (0..8).for_each(|_| send_random_request(&members, rng));
            let revision = put(&members, "marker", &rng.next_u64().to_string());
            recorded.push((revision, observe(&members, revision)));
        }
    };
    while !faults.is_empty() {
        let fault = take_random(&mut faults, &mut rng);
        let victims = match fault {
            Fault::Leader | Fault::BackupAndLeader => vec![cluster.leader().await],
            Fault::AllMembers | Fault::BackupAndAllMembers => vec![0, 1, 2],
            Fault::Backup | Fault::Store => vec![],
        };
        let surviving_runner = match fault {
            Fault::Leader | Fault::AllMembers | Fault::Store => Some(runner),
            Fault::Backup | Fault::BackupAndLeader | Fault::BackupAndAllMembers => {
                drop(runner);
                None
            }
        };
        if let (Fault::Store, Some(runner)) = (fault, &surviving_runner) {
            let before = runner.metric("failures_total");
            store.kill();
            let has_failed = || runner.metric("failures_total") > before;
            runner.eventually("the backup notices the store's failure", has_failed);
        }
        load(&mut rng);
        victims.iter().for_each(|&member| cluster.kill(member));
        if victims.len() < 3 {
            load(&mut rng);
        }
        victims.iter().for_each(|&member| cluster.run(member));
        if matches!(fault, Fault::Store) {
            store.restart();
        }
        load(&mut rng);
        runner = surviving_runner.unwrap_or_else(|| Runner::start(&cluster, &flags));
        runner.catch_up();
        assert!(!runner.log().contains("gap"), "{fault:?}: {}", runner.log());
        cluster.leader().await;
    }
    background.stop();
    assert_eq!(runner.stop(), Some(0));

    let report = &timelines(&cluster, &format!("verify --from {url}"))[0];
    assert_eq!(report["restorable"].as_array().map(Vec::len), Some(1));
    assert!(report["replayed"] == true && report["fullBackups"].as_u64() > Some(1));
    for _ in 0..RESTORES {
        let (revision, expected) = take_random(&mut recorded, &mut rng);
        let line = format!("snapshot restore --from {url} --at {revision} --data-dir restored");
        succeeds(&cluster, &line);
        let server = Process::start(&cluster.path("restored"), &[]);
        let found = observe(&[server.address], 0);
        if let Some(difference) = difference(&found, &expected) {
            panic!("revision {revision} with seed {seed}: {difference}");
        }
        drop(server);
        std::fs::remove_dir_all(cluster.path("restored")).expect("removed");
    }
}

fn difference(found: &Json, expected: &Json) -> Option<String> {
    let inner = match (found, expected) {
        (Json::Object(a), Json::Object(b)) if a.keys().eq(b.keys()) => a
            .iter()
            .find_map(|(name, a)| Some(format!("{name}: {}", difference(a, &b[name])?))),
        (Json::Array(a), Json::Array(b)) if a.len() == b.len() => {
            a.iter().zip(b).find_map(|(a, b)| difference(a, b))
        }
        _ => None,
    };
    inner.or_else(|| (found != expected).then(|| format!("restored {found}, recorded {expected}")))
}

fn take_random<T>(items: &mut Vec<T>, rng: &mut Rng) -> T {
    items.swap_remove(usize::try_from(rng.below(items.len() as u64)).expect("an index"))
}

/// Sends a random write through v2 or v3. The cluster may refuse it; that is useful too, because a
/// refused write can also be in the log.
fn send_random_request(members: &[SocketAddr], rng: &mut Rng) {
    let (a, b, value) = (rng.below(3), rng.below(4), rng.next_u64());
    let v2 = |method, target: String| drop(send(members, method, &format!("/v2/keys{target}"), ""));
    let v3 = |path, request| drop(call(members, path, request));
    let (key, data) = (b64(&format!("/app/{a}/{b}")), b64(&value.to_string()));
    let (user, role) = (format!("user{a}"), format!("role{}", b % 2));
    match rng.below(18) {
        0 => v2("PUT", format!("/app/{a}/{b}?value={value}")),
        1 => v2("PUT", format!("/app/{a}/{b}?value={value}&ttl={TTL}")),
        2 => v2("PUT", format!("/app/dir{b}?dir=true&ttl={TTL}")),
        3 => v2("POST", format!("/app/queue?value={value}")),
        4 => v2("DELETE", format!("/app/{a}?recursive=true")),
        5 => v3("kv/put", json!({"key": key, "value": data})),
        6 | 7 => v3("kv/put", json!({"key": key, "value": data, "lease": b + 1})),
        8 => {
            let absent = json!({"key": key, "target": "VERSION", "version": 0});
            let binary = json!({"request_put": {"key": "AP8=", "value": data}});
            let delete = json!({"request_delete_range": {"key": key}});
            let request = json!({"compare": [absent], "success": [binary], "failure": [delete]});
            v3("kv/txn", request);
        }
        9 | 10 => v3("lease/grant", json!({"ID": b + 1, "TTL": TTL + a})),
        11 => v3("lease/revoke", json!({ "ID": b + 1 })),
        12 => v3(
            "auth/user/add",
            json!({"name": user, "options": {"no_password": true}}),
        ),
        13 => v3("auth/role/add", json!({ "name": role })),
        14 => v3("auth/user/grant", json!({"user": user, "role": role})),
        15 => v3(
            "auth/role/grant",
            json!({"name": role, "perm": {"key": key}}),
        ),
        16 => v3("auth/user/delete", json!({ "name": user })),
        _ => v3("auth/role/delete", json!({ "role": format!("role{a}") })),
    }
}

/// Everything that clients can read, without exact remaining TTLs. Only the keys that the
/// background load writes can have changed since `revision`, and they are read at that revision.
fn observe(members: &[SocketAddr], revision: i64) -> Json {
    let list = |path, field: &str| {
        let items = call(members, path, json!({}))[field].as_array().cloned();
        let mut items = items.unwrap_or_default();
        items.sort_by_key(Json::to_string);
        items.into_iter()
    };
    let leases = list("lease/leases", "leases").map(|lease| {
        let request = json!({"ID": lease["ID"], "keys": true});
        let lease = call(members, "lease/timetolive", request);
        json!([lease["ID"], lease["grantedTTL"], lease["keys"]])
    });
    let users = list("auth/user/list", "users").map(|name| {
        json!([
            name,
            call(members, "auth/user/get", json!({ "name": name }))["roles"]
        ])
    });
    let roles = list("auth/role/list", "roles").map(|name| {
        json!([
            name,
            call(members, "auth/role/get", json!({ "role": name }))["perm"]
        ])
    });
    let everything = json!({"key": "AA==", "range_end": "AA==", "revision": revision});
    let keys = call(members, "kv/range", everything)["kvs"].take();
    assert!(keys.is_array(), "no keys at revision {revision}");
    let target = "/v2/keys/app?recursive=true&sorted=true&quorum=true";
    let mut tree = send(members, "GET", target, "").document()["node"].take();
    round_ttls(&mut tree);
    json!({
        "keys": keys,
        "tree": tree,
        "leases": leases.collect::<Vec<_>>(),
        "users": users.collect::<Vec<_>>(),
        "roles": roles.collect::<Vec<_>>(),
    })
}

/// Removes expiration dates from a v2 tree, and rounds its TTLs up to thousands of seconds.
fn round_ttls(node: &mut Json) {
    let Some(fields) = node.as_object_mut() else {
        return;
    };
    fields.remove("expiration");
    if let Some(ttl) = fields.get_mut("ttl") {
        *ttl = ttl.as_u64().map(|it| it.div_ceil(1000)).into();
    }
    let children = fields.get_mut("nodes").and_then(Json::as_array_mut);
    children.into_iter().flatten().for_each(round_ttls);
}
