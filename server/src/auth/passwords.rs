//! Hashes and verifies passwords. Hashing is deliberately slow, so it runs on a blocking thread,
//! one password at a time, and results are cached.
//!
//! A check that misses the cache passes three stages: the queue of its address, the queue of its
//! user, and the single hash worker. That limits guessing without locking users out:
//! - After a repeated wrong password, the user's queue pauses for nine times as long as the check
//!   took (the *penalty*). Guessing thus gets a tenth of a core per user. All unknown users share
//!   one queue.
//! - Only the head of each queue competes for the worker, so guessing mostly delays the targeted
//!   user, and only on a cache miss.
//! - An address has one check at a time in a user's queue, so a guesser cannot crowd out the user's
//!   logins from other addresses.
//! - An address whose last password for the user was not wrong uses a separate queue, which has no
//!   penalties.
//! - Cache keys are HMACs under a per-process key. They cover the stored hash, so a password change
//!   invalidates them.
//! - A check and its penalty run to completion even if the client disconnects.
//!
//! Limitation: checking an unknown user takes as long as checking a hash that quorate has made. An
//! imported hash may have another cost, so timing can reveal that its user exists.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use std::{fmt, mem};

use argon2::Argon2;
use argon2::password_hash::PasswordVerifier as _;
use argon2::password_hash::phc::PasswordHash;
use bcrypt::{HashParts, Version};
use quorate_backup::etcd::BCRYPT_COSTS;
use quorate_util::random;
use ring::hmac;
use tokio::sync::OwnedMutexGuard;

use super::jwt::JwtVerifier;
use super::token::TokenLifetimes;
use crate::admission::{Limit, Record, lock};

/// The size of one generation of the result cache, for correct and for wrong passwords each.
const GENERATION_SIZE: usize = 8192;

/// The number of queues that user names are hashed into. A collision only causes extra waiting.
const QUEUE_COUNT: usize = 64;

/// How long a check may wait in its queue before it fails as busy. The number of waiting checks
/// needs no limit here, because each request is charged to the client budget.
const TIMEOUT: Duration = Duration::from_secs(60);

/// After a wrong password, its queue pauses for this multiple of the time that the check took.
const PENALTY_FACTOR: u32 = 9;

/// The most memory, in KiB, and the most passes that an imported Argon2 hash may use.
const ARGON2_MAX: (u32, u32) = (64 << 10, 4);

/// bcrypt ignores the bytes after these, so etcd refuses a longer password.
const PASSWORD_BYTES_MAX: usize = 72;

/// etcd's default for `--bcrypt-cost`.
const DEFAULT_COST: u32 = 10;

/// The salt and digest of the hash that is checked for unknown users, so that timing does not
/// reveal whether a user exists. Its password is unknown.
const DUMMY_DIGEST: &str = "Zk3xq0V1d9yJ7uPa5sLw2eH8mTn4bRc6gYf1iKo0vXz9jQe7hUd3a";

/// Why a password could not be checked or hashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PasswordError {
    /// The check has waited too long. The client may retry.
    #[error("quorate: too many pending password checks")]
    Busy,
    /// The password is itself a hash, but a malformed one or one that is too expensive to check.
    #[error("quorate: the password hash is malformed or its cost is too high")]
    Unfit,
    /// bcrypt would ignore the end of the password. The text is etcd's.
    #[error("bcrypt: password length exceeds {PASSWORD_BYTES_MAX} bytes")]
    TooLong,
}

/// Checks passwords, and tracks the use of the tokens issued for them. Clones share their state.
#[derive(Clone)]
pub(crate) struct Passwords(Arc<Shared>);

struct Shared {
    key: hmac::Key,
    /// The bcrypt cost of new hashes.
    cost: u32,
    dummy_hash: String,
    name_hasher: RandomState,
    /// The queues for existing users. Each pauses after a wrong password.
    queues: [Queue; QUEUE_COUNT],
    /// The same queues without the delay, for the addresses that are not in `guessers`.
    first_attempts: [Queue; QUEUE_COUNT],
    /// Pairs of an address and a user whose last password was wrong.
    guessers: Mutex<LruSet>,
    unknown_users: Queue,
    /// A check first waits in the queue of its address, so that each address has only one check at
    /// a time in each of the queues above.
    address_queues: Mutex<AddressQueues>,
    new_passwords: Queue,
    worker: HashWorker,
    tokens: TokenLifetimes,
    jwts: Option<JwtVerifier>,
}

/// Runs one hash computation at a time, and caches the results of checks.
#[derive(Default)]
struct HashWorker {
    turn: FairLock,
    right: Mutex<LruSet>,
    wrong: Mutex<LruSet>,
}

/// Only the head of a queue, which holds its lock, competes for the `HashWorker`.
type Queue = Arc<FairLock>;
type FairLock = tokio::sync::Mutex<()>;

#[derive(Default)]
struct AddressQueues {
    /// By address and position in `queues`, which is `None` for unknown users.
    queues: BTreeMap<(Option<IpAddr>, Option<usize>), Weak<FairLock>>,
    /// Unused entries are removed when there are more than this many entries.
    prune_above: usize,
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").finish_non_exhaustive()
    }
}

#[cfg(test)]
impl Default for Passwords {
    fn default() -> Self {
        Self::new(TokenLifetimes::default(), None, DEFAULT_COST.into())
    }
}

impl Passwords {
    /// `cost` is `--bcrypt-cost`. As in etcd, one that bcrypt does not define means the default.
    pub(crate) fn new(tokens: TokenLifetimes, jwts: Option<JwtVerifier>, cost: u64) -> Self {
        let cost = match u32::try_from(cost) {
            Ok(cost @ 4..=31) => cost.min(*BCRYPT_COSTS.end()),
            Ok(_) | Err(_) => DEFAULT_COST,
        };
        Self(Arc::new(Shared {
            cost,
            dummy_hash: format!("$2b${cost:02}${DUMMY_DIGEST}"),
            key: hmac::Key::new(hmac::HMAC_SHA256, &random::bytes::<32>()),
            name_hasher: RandomState::new(),
            queues: std::array::from_fn(|_| Queue::default()),
            first_attempts: std::array::from_fn(|_| Queue::default()),
            guessers: Mutex::default(),
            unknown_users: Queue::default(),
            address_queues: Mutex::default(),
            new_passwords: Queue::default(),
            worker: HashWorker::default(),
            tokens,
            jwts,
        }))
    }

    pub(super) fn tokens(&self) -> &TokenLifetimes {
        &self.0.tokens
    }

    pub(super) fn jwts(&self) -> Option<&JwtVerifier> {
        self.0.jwts.as_ref()
    }

    /// Whether the user exists, and this is its password. A refusal is counted against `record`.
    pub(crate) async fn check_for(
        &self,
        record: Option<&Record>,
        name: &str,
        password: &[u8],
        hash: Option<&str>,
    ) -> Result<bool, PasswordError> {
        let address = record.map(|it| it.address());
        let checked = self.is_right(address, name, password, hash).await;
        if let (Some(record), Err(_)) = (record, checked) {
            record.refuse(Limit::Passwords);
        }
        Ok(checked? && hash.is_some())
    }

    /// Checks `password` against `hash`, the stored hash of the user `name`. `hash` is `None` if
    /// that user does not exist. The checks of different addresses take turns. Fails if the check
    /// has waited too long.
    async fn is_right(
        &self,
        address: Option<IpAddr>,
        name: &str,
        password: &[u8],
        hash: Option<&str>,
    ) -> Result<bool, PasswordError> {
        let cache_key = self.cache_key(name, password, hash);
        if let Some(known) = self.0.worker.cached_result(&cache_key) {
            return Ok(known);
        }
        let position = hash.map(|_| self.0.name_hasher.hash_one(name) % QUEUE_COUNT as u64);
        let position = position.map(|it| usize::try_from(it).expect("there are few lanes"));
        let address_queue = lock(&self.0.address_queues).get(address, position);
        let address_head = reach_head(&address_queue).await?;
        // The key in `guessers` has the user's name, not the queue's index. Otherwise a guesser
        // could clear its record by logging in as another user who shares the queue.
        let guesser_key = self.cache_key(name, format!("{address:?}").as_bytes(), None);
        let is_first_attempt =
            position.is_some() && address.is_some() && !lock(&self.0.guessers).touch(&guesser_key);
        let queue = match position {
            Some(position) if is_first_attempt => &self.0.first_attempts[position],
            Some(position) => &self.0.queues[position],
            None => &self.0.unknown_users,
        };
        let head = reach_head(queue).await?;
        // A client often opens many connections at once, and the first check has filled the cache.
        if let Some(known) = self.0.worker.cached_result(&cache_key) {
            return Ok(known);
        }
        let hash = hash.unwrap_or(&self.0.dummy_hash).to_owned();
        let password = password.to_vec();
        let shared = Arc::clone(&self.0);
        let check = tokio::spawn(async move {
            // The next check of this address must see the result of this one.
            let _address_head = address_head;
            let (worker, began) = (&shared.worker, Instant::now());
            let is_right = worker.work(move || verify(&password, &hash)).await;
            let took = began.elapsed();
            worker.remember(cache_key, is_right);
            match is_right {
                true => lock(&shared.guessers).remove(&guesser_key),
                false if position.is_some() => lock(&shared.guessers).add(guesser_key),
                // Guesses for unknown users must not evict the entries of `guessers`.
                false => {}
            }
            if !is_right && !is_first_attempt {
                // The penalty: keep the head of the queue for a while.
                tokio::spawn(async move {
                    tokio::time::sleep(took * PENALTY_FACTOR).await;
                    drop(head);
                });
            }
            is_right
        });
        Ok(check.await.expect("checking a password does not panic"))
    }

    /// The result of [`is_right`](Self::is_right), if it is cached.
    pub(super) fn cached_result(
        &self,
        name: &str,
        password: &[u8],
        hash: Option<&str>,
    ) -> Option<bool> {
        let cache_key = self.cache_key(name, password, hash);
        self.0.worker.cached_result(&cache_key)
    }

    /// Hashes a new password for storage. A value that is already a hash is returned unchanged, so
    /// that users can be imported.
    pub(crate) async fn hash(&self, password: String) -> Result<String, PasswordError> {
        if is_hash(&password)? {
            return Ok(password);
        }
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(PasswordError::TooLong);
        }
        let head = reach_head(&self.0.new_passwords).await?;
        let (shared, cost) = (Arc::clone(&self.0), self.0.cost);
        let hash = tokio::spawn(async move {
            let hash = shared.worker.work(move || hash(&password, cost)).await;
            drop(head);
            hash
        });
        Ok(hash.await.expect("hashing a password does not panic"))
    }

    fn cache_key(&self, name: &str, password: &[u8], hash: Option<&str>) -> CacheKey {
        let mut context = hmac::Context::with_key(&self.0.key);
        let hash = hash.unwrap_or(&self.0.dummy_hash);
        for part in [name.as_bytes(), password, hash.as_bytes()] {
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }
        let tag = context.sign();
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

impl HashWorker {
    async fn work<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let _turn = self.turn.lock().await;
        let task = tokio::task::spawn_blocking(work);
        task.await.expect("work on a password does not panic")
    }

    fn remember(&self, cache_key: CacheKey, is_right: bool) {
        let cache = if is_right { &self.right } else { &self.wrong };
        lock(cache).add(cache_key);
    }

    fn cached_result(&self, cache_key: &CacheKey) -> Option<bool> {
        if lock(&self.right).touch(cache_key) {
            return Some(true);
        }
        lock(&self.wrong).touch(cache_key).then_some(false)
    }
}

async fn reach_head(queue: &Queue) -> Result<OwnedMutexGuard<()>, PasswordError> {
    let head = tokio::time::timeout(TIMEOUT, Arc::clone(queue).lock_owned());
    head.await.or(Err(PasswordError::Busy))
}

impl AddressQueues {
    fn get(&mut self, address: Option<IpAddr>, position: Option<usize>) -> Queue {
        if self.queues.len() > self.prune_above {
            self.queues.retain(|_, queue| queue.strong_count() > 0);
            self.prune_above = QUEUE_COUNT + 2 * self.queues.len();
        }
        let entry = self.queues.entry((address, position)).or_default();
        let queue = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&queue);
        queue
    }
}

/// The HMAC of a user name, a password and the stored hash.
type CacheKey = [u8; 32];

/// An approximate LRU set in two generations. A key that goes unused for a whole generation is
/// evicted.
#[derive(Default)]
struct LruSet {
    young: BTreeSet<CacheKey>,
    old: BTreeSet<CacheKey>,
}

impl LruSet {
    /// Returns whether the key is in the set, and marks it as recently used.
    fn touch(&mut self, cache_key: &CacheKey) -> bool {
        if self.young.contains(cache_key) {
            return true;
        }
        let known = self.old.remove(cache_key);
        if known {
            self.add(*cache_key);
        }
        known
    }

    fn remove(&mut self, cache_key: &CacheKey) {
        self.young.remove(cache_key);
        self.old.remove(cache_key);
    }

    fn add(&mut self, cache_key: CacheKey) {
        if self.young.len() >= GENERATION_SIZE {
            self.old = mem::take(&mut self.young);
        }
        self.young.insert(cache_key);
    }
}

/// etcd can verify the result, so a password still works after its data is restored there.
fn hash(password: &str, cost: u32) -> String {
    let hash = bcrypt::hash_with_salt(password, cost, random::bytes::<16>());
    hash.expect("the cost is valid")
        .format_for_version(Version::TwoB)
}

/// Whether quorate made this hash. etcd labels the same algorithm `2a`, and releases up to 0.6.0
/// used Argon2.
pub(crate) fn is_own_hash(hash: &str) -> bool {
    hash.starts_with("$2b$") || hash.starts_with("$argon2")
}

fn verify(password: &[u8], hash: &str) -> bool {
    match PasswordHash::new(hash) {
        Ok(hash) => Argon2::default().verify_password(password, &hash).is_ok(),
        Err(_) => bcrypt::verify(password, hash).unwrap_or(false),
    }
}

/// Whether `text` is a bcrypt or Argon2 hash. Fails for one that is unsupported or too expensive.
pub(crate) fn is_hash(text: &str) -> Result<bool, PasswordError> {
    let is_acceptable = if let Ok(parts) = text.parse::<HashParts>() {
        BCRYPT_COSTS.contains(&parts.get_cost())
    } else if text.starts_with("$argon2")
        && let Ok(hash) = PasswordHash::new(text)
        && let Ok(parameters) = argon2::Params::try_from(&hash)
    {
        let (memory, passes) = ARGON2_MAX;
        let is_known = argon2::Algorithm::new(hash.algorithm).is_ok() && hash.hash.is_some();
        is_known && parameters.m_cost() <= memory && parameters.t_cost() <= passes
    } else {
        return Ok(false);
    };
    is_acceptable.then_some(true).ok_or(PasswordError::Unfit)
}

#[cfg(test)]
mod tests {
    use argon2::password_hash::PasswordHasher as _;
    use futures_util::FutureExt as _;

    use super::*;

    /// The hash that etcd stores for the password "rp".
    const FROM_ETCD: &str = "$2a$10$7JWmjzdEWU.FiN3/9HibFO57c03Vxh9UPN1P12MGyfY9JKXthU81.";

    /// A hash as releases up to 0.6.0 stored it.
    fn argon2_hash(password: &str) -> String {
        let hash: PasswordHash = Argon2::default()
            .hash_password(password.as_bytes())
            .expect("valid parameters");
        hash.to_string()
    }

    #[tokio::test]
    async fn new_hashes_and_the_dummy_have_the_configured_cost() {
        for (flag, cost) in [(4, 4), (0, 10), (13, 12), (32, 10)] {
            let passwords = Passwords::new(TokenLifetimes::default(), None, flag);
            let (new, dummy) = (passwords.hash("rp".into()).await, &passwords.0.dummy_hash);
            for hash in [&new.expect("a hash"), dummy] {
                assert_eq!(hash.parse::<HashParts>().unwrap().get_cost(), cost);
            }
            assert_eq!(bcrypt::verify("rp", dummy).ok(), Some(false));
        }
    }

    #[tokio::test]
    async fn passwords_are_verified_against_every_hash_format() {
        let passwords = Passwords::default();
        let ours = passwords.hash("rp".into()).await.expect("no hash");
        assert!(ours.starts_with("$2b$10$"), "{ours}");
        for hash in [&ours, FROM_ETCD, &argon2_hash("rp")] {
            for _ in 0..2 {
                let right = passwords.is_right(None, "root", b"rp", Some(hash)).await;
                assert_eq!(right, Ok(true), "{hash}");
            }
        }
        let wrong = passwords.is_right(None, "root", b"rq", Some(&ours)).await;
        assert_eq!(wrong, Ok(false));
    }

    #[tokio::test]
    async fn a_started_check_finishes_after_the_client_disconnects() {
        let passwords = Passwords::default();
        let check_in_progress = passwords.is_right(None, "root", b"rq", Some(FROM_ETCD));
        let hung_up = tokio::time::timeout(Duration::from_millis(1), check_in_progress).await;
        assert!(hung_up.is_err(), "a check takes longer");
        let queues = &passwords.0.queues;
        let busy = queues.iter().filter(|it| it.try_lock().is_err());
        assert_eq!(busy.count(), 1, "the user's queue is still occupied");
        let again = passwords
            .is_right(None, "root", b"rq", Some(FROM_ETCD))
            .await;
        assert_eq!(again, Ok(false));
    }

    #[tokio::test]
    async fn imported_hashes_are_kept_unless_they_cost_too_much() {
        let passwords = Passwords::default();
        let kept = passwords.hash(FROM_ETCD.into()).await;
        assert_eq!(kept.as_deref(), Ok(FROM_ETCD));
        let argon2 = argon2_hash("rp");
        assert_eq!(is_hash(&argon2), Ok(true));
        for cost in ["$20$", "$03$"] {
            let other = FROM_ETCD.replace("$10$", cost);
            assert_eq!(is_hash(&other), Err(PasswordError::Unfit), "{other}");
        }
        let costly = argon2.replace("m=19456", "m=1945600");
        assert_eq!(is_hash(&costly), Err(PasswordError::Unfit));
        for text in ["", "rp", "$2a$10$short", "$argon2id$", "$1$abc$def"] {
            assert_eq!(is_hash(text), Ok(false), "{text}");
        }
    }

    #[test]
    fn entries_in_use_stay_cached() {
        let mut cache = LruSet::default();
        let cache_key = |number: usize| {
            let mut cache_key = [0; 32];
            cache_key[..8].copy_from_slice(&number.to_le_bytes());
            cache_key
        };
        for number in 0..10 * GENERATION_SIZE {
            cache.add(cache_key(number));
            assert!(cache.touch(&cache_key(0)), "{number}");
            assert!(cache.young.len() + cache.old.len() <= 2 * GENERATION_SIZE);
        }
        assert!(!cache.touch(&cache_key(1)));
    }

    #[tokio::test]
    async fn a_thousand_clients_behind_one_address_log_in_at_once() {
        let (passwords, address) = (Passwords::default(), Some([10, 0, 0, 1].into()));
        let hash = bcrypt::hash("rp", 4).expect("a valid cost");
        let logins = (0..1000).map(|_| passwords.is_right(address, "a", b"rp", Some(&hash)));
        let results = futures_util::future::join_all(logins).await;
        assert_eq!(results, [Ok(true); 1000]);
    }

    #[tokio::test]
    async fn a_new_address_does_not_wait_behind_those_that_guessed() {
        let passwords = Passwords::default();
        let hash = bcrypt::hash("rp", 4).expect("a valid cost");
        let check = async |host: u8, password: String| {
            let (address, password) = (Some([10, 0, 0, host].into()), password.as_bytes());
            (passwords.is_right(address, "root", password, Some(&hash))).await
        };
        for host in 0..30 {
            assert_eq!(check(host, format!("first {host}")).await, Ok(false));
        }
        let guesses = (0..30).map(|host| Box::pin(check(host, format!("second {host}"))));
        let mut guesses: Vec<_> = guesses.collect();
        guesses.retain_mut(|guess| guess.now_or_never().is_none());
        let guessing = async {
            for guess in &mut guesses {
                assert_eq!(guess.await, Ok(false));
            }
        };
        tokio::select! {
            biased;
            () = guessing => panic!("root waited behind all guesses"),
            result = check(30, "rp".into()) => assert_eq!(result, Ok(true)),
        }
    }

    #[tokio::test]
    async fn guesses_from_one_address_do_not_lock_out_another() {
        let passwords = Passwords::default();
        let hash = bcrypt::hash("rp", 4).expect("a valid cost");
        let check = async |host: u8, password: String| {
            let (address, password) = (Some([10, 0, 0, host].into()), password.as_bytes());
            (passwords.is_right(address, "root", password, Some(&hash))).await
        };
        let guesses = (0..500).map(|number| Box::pin(check(1, number.to_string())));
        let mut guesses: Vec<_> = guesses.collect();
        guesses.retain_mut(|guess| guess.now_or_never().is_none());
        assert_eq!(guesses.len(), 500);
        let guessing = async {
            for guess in guesses.iter_mut().take(10) {
                assert_eq!(guess.await, Ok(false));
            }
        };
        tokio::select! {
            result = check(2, "rp".into()) => assert_eq!(result, Ok(true)),
            () = guessing => panic!("root waits behind at most two guesses"),
        }
    }
}
