//! Undoes random mistakes while other clients interfere. Whenever `undo` reports success, the keys
//! must equal those of a model. `QUORATE_UNDO_SEEDS` sets the number of seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_client::GrpcClient;
use tokio::time::sleep;

use super::Ctl;
use super::undo::{contents, preview, respond};
use crate::support::exit;
use crate::support::harness::TestServer;
use crate::support::v3::{connect, delete, get, grant, put, put_leased, revoke};
use crate::support::wait::eventually;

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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scenario {
    /// The undo is planned again afterwards, and must find nothing to do.
    Repeat,
    /// Another client deletes a key as soon as the undo has recreated it.
    DeleteAfterRestore,
    /// Another client writes a key between the preview and the confirmation.
    WriteAfterPreview,
    Undisturbed,
}

/// Each key's value and expiry.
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
#[ignore = "a soak; the `stress` gate runs it"]
async fn reported_success_means_that_the_keys_equal_the_model() {
    let seeds = std::env::var("QUORATE_UNDO_SEEDS").map_or(24, |it| it.parse().expect("a number"));
    stream::iter(0..seeds).for_each_concurrent(6, run).await;
}

async fn run(seed: u64) {
    let scenario = match seed % 4 {
        0 => Scenario::Repeat,
        1 => Scenario::DeleteAfterRestore,
        2 => Scenario::WriteAfterPreview,
        _ => Scenario::Undisturbed,
    };
    let mut world = World::new(seed).await;
    let ctl = Ctl::new(&[world.server.address]);
    world.v2("PUT", "/app/long?dir=true&ttl=9000").await;
    world.v2("PUT", "/app/short?dir=true").await;
    for _ in 0..20 {
        let is_mistake = false;
        world.change(is_mistake).await;
    }
    let (revision, earlier) = (contents(&world.client).await.0, world.keys.clone());
    world
        .v2("PUT", "/app/short?dir=true&prevExist=true&ttl=1")
        .await;
    for _ in 0..world.random_below(12) {
        let is_mistake = true;
        world.change(is_mistake).await;
    }
    let read = || world.server.get("/v2/keys/app/short");
    eventually("the TTL expires", async || read().await.status == 404).await;
    world.keys.retain(|key, _| !key.starts_with("/app/short/"));
    // This mistake ensures that the undo has something to do, and so asks for confirmation.
    world.write("/app/added", "mistake", Expiry::Never).await;

    let is_permanent = world.random_below(3) == 0;
    let mut expected = world.expected_after_undo(&earlier, is_permanent);
    let victim = if scenario == Scenario::DeleteAfterRestore {
        let recreated = expected.keys().find(|&key| !world.keys.contains_key(key));
        recreated.cloned()
    } else {
        None
    };
    let policy = if is_permanent { "permanent" } else { "skip" };
    // `--settle` delays the final check of the undo, so that it sees the deletion.
    let settle = if victim.is_some() { "4s" } else { "0" };
    let line = format!("undo /app/ --to {revision} --expired {policy} --settle {settle}");
    let mut undo = preview(&ctl, &line).await;
    let mut must_fail = victim.is_some();
    if scenario == Scenario::WriteAfterPreview {
        let key = KEYS[world.random_below(4)];
        // The write is a conflict only if the plan changes this key.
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
        Some(if must_fail { exit::INCOMPLETE } else { 0 }),
        "{context}"
    );
    if scenario == Scenario::Repeat {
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

    fn random_below(&mut self, end: usize) -> usize {
        end.hash(&mut self.random);
        usize::try_from(self.random.finish() % end as u64).expect("a small number")
    }

    /// Makes a random change. A mistake, which is a change to be undone, may also revoke leases and
    /// delete directories. It writes nothing into `/app/short`, which may expire at any moment.
    async fn change(&mut self, is_mistake: bool) {
        let (key, value) = (
            KEYS[self.random_below(KEYS.len())],
            self.random_below(3).to_string(),
        );
        let id = LEASES[self.random_below(LEASES.len())];
        let (lock, is_live) = (format!("/app/lock/{id:x}"), self.leases.contains(&id));
        match self.random_below(12) {
            0 | 1 => self.delete(key).await,
            2 if self.keys.contains_key(&lock) => self.delete(&lock).await,
            2 | 3 if is_live => self.write(&lock, "", Expiry::Lease(id)).await,
            4 if is_mistake && is_live => {
                self.leases.remove(&id);
                revoke(&self.client, id).await;
                self.keys
                    .retain(|_, (_, expiry)| *expiry != Expiry::Lease(id));
            }
            5 | 6 if is_mistake && self.has_long_directory => {
                // Removing an empty directory alone would not make a revision.
                self.write("/outside", "first", Expiry::Never).await;
                self.v2("DELETE", "/app/long?recursive=true").await;
                self.keys.retain(|key, _| !key.starts_with("/app/long/"));
                self.has_long_directory = false;
            }
            _ if is_mistake && key.starts_with("/app/short/") => self.delete(key).await,
            // A write would recreate the deleted directory, without its TTL.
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
                put_leased(&self.client, key.as_bytes(), value.as_bytes(), lease).await;
            }
        }
        self.keys.insert(key.to_owned(), (value.to_owned(), expiry));
    }

    async fn delete(&mut self, key: &str) {
        delete(&self.client, key, "").await;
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
            let node = self.server.get(&format!("/v2/keys{key}")).await;
            let expiry = if LEASES.contains(&lease) {
                Expiry::Lease(lease)
            } else if node.body.contains("\"ttl\"") {
                Expiry::Ttl
            } else {
                Expiry::Never
            };
            keys.insert(key, (value, expiry));
        }
        keys
    }
}
