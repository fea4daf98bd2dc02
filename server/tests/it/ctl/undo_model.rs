//! Undoes random mistakes while other clients interfere. Whenever `undo` reports success, the keys
//! must equal those of a model. `QUORATE_UNDO_SEEDS` sets the number of seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate::client::GrpcClient;
use quorate::proto as pb;
use tokio::time::sleep;

use super::Ctl;
use super::undo::{contents, preview, respond};
use crate::support::harness::TestServer;
use crate::support::wait::eventually;
use crate::v3::{bytes, connect, get, grant, put, put_request};

/// `/app/short` gets a TTL that expires during the test, and `/app/long` one that does not.
const KEYS: [&str; 9] = [
    "/app/a",
    "/app/b",
    "/app/c",
    "/app/sub/a",
    "/app/short/a",
    "/app/short/sub/b",
    "/app/long/a",
    "/app/long/sub/b",
    "/outside",
];
const LEASES: [i64; 3] = [26, 27, 28];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry {
    Never,
    Lease(i64),
    /// A long v2 TTL, or the lease that stands in for one.
    Ttl,
}

type Keys = BTreeMap<String, (String, Expiry)>;

/// A server, and a model of the keys and leases that it must have.
struct World {
    server: TestServer,
    client: GrpcClient,
    random: DefaultHasher,
    keys: Keys,
    leases: BTreeSet<i64>,
    has_long_directory: bool,
}

#[tokio::test]
#[ignore = "a soak; the gate stress runs it"]
async fn reported_success_means_that_the_keys_equal_the_model() {
    let seeds = std::env::var("QUORATE_UNDO_SEEDS").map_or(24, |it| it.parse().expect("a number"));
    stream::iter(0..seeds).for_each_concurrent(6, run).await;
}

async fn run(seed: u64) {
    let mut world = World::new(seed).await;
    let ctl = Ctl::new(&[world.server.address]);
    world.v2("PUT", "/app/long?dir=true&ttl=9000").await;
    world.v2("PUT", "/app/short?dir=true").await;
    for _ in 0..20 {
        world.change(false).await;
    }
    let (to, earlier) = (contents(&world.client).await.0, world.keys.clone());
    world
        .v2("PUT", "/app/short?dir=true&prevExist=true&ttl=1")
        .await;
    for _ in 0..world.below(12) {
        world.change(true).await;
    }
    let read = || world.server.ask("GET", "/v2/keys/app/short", "");
    eventually("the TTL expires", async || read().await.status == 404).await;
    world.keys.retain(|key, _| !key.starts_with("/app/short/"));
    // The plan is never empty.
    world.write("/app/added", "mistake", Expiry::Never).await;

    let is_permanent = world.below(3) == 0;
    let mut expected = world.expected_after_undo(&earlier, is_permanent);
    let mut restored = expected.iter().filter(|it| !world.keys.contains_key(it.0));
    let victim = restored
        .next()
        .map(|it| it.0.clone())
        .filter(|_| seed % 4 == 1);
    let policy = if is_permanent { "permanent" } else { "skip" };
    let settle = if victim.is_some() { "4s" } else { "0" };
    let line = format!("undo /app/ --to {to} --expired {policy} --settle {settle}");
    let mut undo = preview(&ctl, &line).await;
    let mut must_fail = victim.is_some();
    if seed % 4 == 2 {
        let key = KEYS[world.below(4)];
        must_fail = world.keys.get(key) != expected.get(key);
        world.write(key, "theirs", Expiry::Never).await;
        expected.insert(key.to_owned(), ("theirs".to_owned(), Expiry::Never));
    }
    respond(&mut undo, "y\n").await;
    if let Some(key) = victim {
        while get(&world.client, &key).await.is_none() {
            sleep(Duration::from_millis(5)).await;
        }
        world.delete(&key).await;
        expected.remove(&key);
    }
    let finished = undo.finish().await;
    let context = format!("seed {seed}: {finished:?}");
    assert_eq!(world.actual().await, expected, "{context}");
    assert_eq!(
        finished.code,
        Some(if must_fail { 8 } else { 0 }),
        "{context}"
    );
    if seed.is_multiple_of(4) {
        let repeated = ctl.json(&format!("{line} --dry-run")).await;
        assert_eq!(repeated["planned"], 0, "{context}");
    }
}

impl World {
    async fn new(seed: u64) -> Self {
        let server = TestServer::start(&[]).await;
        let (client, mut random) = (connect(server.address), DefaultHasher::new());
        seed.hash(&mut random);
        for id in LEASES {
            grant(&client, id, 600).await;
        }
        Self {
            server,
            client,
            random,
            keys: Keys::new(),
            leases: LEASES.into(),
            has_long_directory: true,
        }
    }

    fn below(&mut self, end: usize) -> usize {
        end.hash(&mut self.random);
        usize::try_from(self.random.finish() % end as u64).expect("a small number")
    }

    /// Makes a random change. A mistake, which is a change to be undone, may also revoke leases and
    /// delete directories. It writes nothing into `/app/short`, which may expire at any moment.
    async fn change(&mut self, is_mistake: bool) {
        let (key, value) = (KEYS[self.below(KEYS.len())], self.below(3).to_string());
        let id = LEASES[self.below(LEASES.len())];
        let (lock, is_live) = (format!("/app/lock/{id:x}"), self.leases.contains(&id));
        match self.below(12) {
            0 | 1 => self.delete(key).await,
            2 if self.keys.contains_key(&lock) => self.delete(&lock).await,
            2 | 3 if is_live => self.write(&lock, "", Expiry::Lease(id)).await,
            4 if is_mistake && self.leases.remove(&id) => {
                let revoked = self.client.lease_revoke(pb::LeaseRevokeRequest { id });
                revoked.await.expect("a revocation");
                self.keys.retain(|_, it| it.1 != Expiry::Lease(id));
            }
            5 | 6 if is_mistake && self.has_long_directory => {
                // Removing an empty directory alone would not make a revision.
                self.write("/outside", "first", Expiry::Never).await;
                self.v2("DELETE", "/app/long?recursive=true").await;
                self.keys.retain(|key, _| !key.starts_with("/app/long/"));
                self.has_long_directory = false;
            }
            _ if is_mistake && key.starts_with("/app/short/") => self.delete(key).await,
            _ if !self.has_long_directory && key.starts_with("/app/long/") => {}
            7 if is_live => self.write(key, &value, Expiry::Lease(id)).await,
            8 => self.write(key, &value, Expiry::Ttl).await,
            _ => self.write(key, &value, Expiry::Never).await,
        }
    }

    async fn v2(&self, method: &str, target: &str) {
        let response = self
            .server
            .ask(method, &format!("/v2/keys{target}"), "")
            .await;
        assert!(response.status < 300, "{target}: {}", response.body);
    }

    async fn write(&mut self, key: &str, value: &str, expiry: Expiry) {
        match expiry {
            Expiry::Never => drop(put(&self.client, key, value).await),
            Expiry::Ttl => {
                self.v2("PUT", &format!("{key}?value={value}&ttl=5000"))
                    .await
            }
            Expiry::Lease(lease) => {
                let request = pb::PutRequest {
                    lease,
                    ..put_request(key, value)
                };
                self.client.put(request).await.expect("a put");
            }
        }
        self.keys.insert(key.to_owned(), (value.to_owned(), expiry));
    }

    async fn delete(&mut self, key: &str) {
        let request = pb::DeleteRangeRequest {
            key: bytes(key),
            ..Default::default()
        };
        self.client.delete_range(request).await.expect("a delete");
        self.keys.remove(key);
    }

    /// The keys after an undo to the state `earlier`, as the manual describes it.
    fn expected_after_undo(&self, earlier: &Keys, is_permanent: bool) -> Keys {
        let is_undone = |key: &str| key.starts_with("/app/") && !key.starts_with("/app/lock/");
        let mut keys = self.keys.clone();
        keys.retain(|key, _| !is_undone(key) || earlier.contains_key(key));
        for (key, (value, expiry)) in earlier.iter().filter(|it| is_undone(it.0)) {
            let has_ended = key.starts_with("/app/short/")
                || matches!(expiry, Expiry::Lease(id) if !self.leases.contains(id));
            let lost_directory = key.starts_with("/app/long/") && !self.has_long_directory;
            let expiry = match (expiry, self.keys.get(key)) {
                _ if has_ended && !is_permanent => continue,
                _ if has_ended => Expiry::Never,
                // An undo cannot tell a lease from the one that it would grant for the TTL.
                (Expiry::Ttl, Some((same, Expiry::Lease(_)))) if same == value => continue,
                (Expiry::Never, _) if lost_directory => Expiry::Ttl,
                (&expiry, _) => expiry,
            };
            keys.insert(key.clone(), (value.clone(), expiry));
        }
        keys
    }

    async fn actual(&self) -> Keys {
        let mut keys = Keys::new();
        for (key, (value, lease)) in contents(&self.client).await.1 {
            let [key, value] = [key, value].map(|it| String::from_utf8_lossy(&it).into_owned());
            let node = self.server.ask("GET", &format!("/v2/keys{key}"), "").await;
            let expiry = match node.body.contains("\"ttl\"") {
                _ if LEASES.contains(&lease) => Expiry::Lease(lease),
                true => Expiry::Ttl,
                false => Expiry::Never,
            };
            keys.insert(key, (value, expiry));
        }
        keys
    }
}
