//! Signed v3 tokens, in the form `USER.EXPIRY.SIGNATURE`.
//!
//! The signing key is replicated, so a token works on every member and across restarts until its
//! expiry. The signature also covers the user's password hash, so a password change invalidates the
//! token. As in etcd, use extends a token beyond that expiry only in the memory of the member that
//! sees it, so that a read causes no write to the log.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_backup::feed::now_ms;
use quorate_core::store::{Auth, AuthEdit};
use quorate_runtime::Node;
use quorate_util::random;
use ring::hmac;
use tracing::warn;

use crate::admission::lock;
use crate::http::Connection;

/// The most tokens that a member extends at a time, which take about 16 MiB.
const EXTENDED_MAX: usize = 200_000;

const PURGE_INTERVAL_MILLIS: u64 = 10_000;

/// A well-formed token. Neither its expiry nor its signature has been checked.
pub(super) struct Token {
    user: String,
    /// Milliseconds since the Unix epoch.
    expiry: u64,
    signature: [u8; 32],
    /// The signing key and the password hash with which the signature was found valid. Nothing else
    /// in the cluster affects it, so it needs no new check while both stay the same.
    verified_with: OnceLock<(Vec<u8>, String)>,
}

impl Token {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let parts = text.strip_prefix("Bearer ").unwrap_or(text).splitn(3, '.');
        let mut parts = parts.inspect(|part| crate::parse_work::count(part.len()));
        Some(Self {
            user: String::from_utf8(BASE64.decode(parts.next()?).ok()?).ok()?,
            expiry: parts.next()?.parse().ok()?,
            signature: BASE64.decode(parts.next()?).ok()?.try_into().ok()?,
            verified_with: OnceLock::new(),
        })
    }

    /// Shares this token among the calls of a connection, so that it is verified once.
    pub(super) fn shared_on(self, connection: &Connection, node: &Node) -> Arc<Self> {
        let mut memory = connection.memory();
        if let Some(last) = memory.get::<Arc<Self>>()
            && last.user == self.user
            && (last.expiry, last.signature) == (self.expiry, self.signature)
        {
            return Arc::clone(last);
        }
        let token = Arc::new(self);
        // A forged token can have a long name, for which the connection is not charged.
        if token.verify(&node.auth()).is_some() {
            memory.insert(Arc::clone(&token));
        }
        token
    }

    pub(super) fn claimed_user(&self) -> &str {
        &self.user
    }

    /// The token's user, if the signature is valid.
    pub(super) fn verify(&self, auth: &Auth) -> Option<&str> {
        let (secret, hash) = (
            auth.token_secret()?,
            &auth.users().get(&self.user)?.password,
        );
        if (self.verified_with.get()).is_none_or(|it| it.0 != secret || it.1 != *hash) {
            let (key, message) = signing_input(auth, &self.user, self.expiry)?;
            hmac::verify(&key, message.as_bytes(), &self.signature).ok()?;
            let _ = self.verified_with.set((secret.to_vec(), hash.clone()));
        }
        Some(&self.user)
    }
}

/// Decides whether tokens have expired on this member. The default extends no token.
#[derive(Default)]
pub(crate) struct TokenLifetimes {
    /// How long a token stays valid after a use.
    idle_ttl: Option<Duration>,
    extensions: Mutex<Extensions>,
}

#[derive(Default)]
struct Extensions {
    /// Maps verified signatures to their extended expiry.
    expiries: BTreeMap<[u8; 32], u64>,
    purged_at: u64,
}

impl TokenLifetimes {
    pub(crate) fn new(idle_ttl: Option<Duration>) -> Self {
        Self {
            idle_ttl,
            ..Self::default()
        }
    }

    /// Records a use of `token`. Returns false if it has expired.
    pub(super) fn touch(&self, token: &Token, node: &Node) -> bool {
        self.touch_at(token, now_ms(), || token.verify(&node.auth()).is_some())
    }

    fn touch_at(&self, token: &Token, now: u64, is_genuine: impl FnOnce() -> bool) -> bool {
        let Some(ttl) = self.idle_ttl.map(millis) else {
            return now < token.expiry;
        };
        let extended = now.saturating_add(ttl);
        // A token in the first 1% of its lifetime (3 s of a 300 s TTL) is not extended. A client
        // that logs in for each command then adds no entry to `extensions`.
        if extended.saturating_sub(ttl / 100) <= token.expiry && now < token.expiry {
            return true;
        }
        let mut extensions = lock(&self.extensions);
        if let Some(expiry) = extensions.expiries.get_mut(&token.signature)
            && now < *expiry
        {
            *expiry = extended;
            return true;
        }
        // Forged tokens must not use up the entries.
        if now < token.expiry && is_genuine() {
            extensions.insert(token.signature, extended, now);
        }
        now < token.expiry
    }
}

impl Extensions {
    /// Records an extension, unless the table is full. It never evicts a valid entry instead,
    /// because the client of that token may be unable to log in again.
    fn insert(&mut self, signature: [u8; 32], expiry: u64, now: u64) {
        if now.abs_diff(self.purged_at) >= PURGE_INTERVAL_MILLIS {
            self.purged_at = now;
            self.expiries.retain(|_, expiry| now < *expiry);
            if self.expiries.len() >= EXTENDED_MAX {
                warn!(
                    limit = EXTENDED_MAX,
                    "too many tokens are in use, so new ones are not extended; make clients reuse \
                     their tokens, or lower --auth-token-ttl"
                );
            }
        }
        if self.expiries.len() < EXTENDED_MAX {
            self.expiries.insert(signature, expiry);
        }
    }
}

/// Signs a token. `None` if the user or the signing key does not exist.
pub(crate) fn issue(auth: &Auth, user: &str, ttl: Duration) -> Option<String> {
    let expiry = now_ms().saturating_add(millis(ttl));
    let (key, message) = signing_input(auth, user, expiry)?;
    let signature = BASE64.encode(hmac::sign(&key, message.as_bytes()));
    Some(format!("{}.{expiry}.{signature}", BASE64.encode(user)))
}

/// An edit that installs a random signing key, and keeps [`Auth::log_revision`] at `revision`.
pub(crate) fn new_secret(revision: u64) -> AuthEdit {
    AuthEdit::token_secret_keeping(revision, &random::bytes::<32>())
}

/// The key and the message to sign. The name's length separates it from the password hash.
pub(super) fn signing_input(auth: &Auth, user: &str, expiry: u64) -> Option<(hmac::Key, String)> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, auth.token_secret()?);
    let hash = &auth.users().get(user)?.password;
    Some((key, format!("{expiry}.{}.{user}{hash}", user.len())))
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: u64 = 300_000;

    fn token(number: usize, issued: u64) -> Token {
        let mut signature = [0; 32];
        signature[..8].copy_from_slice(&(number as u64).to_be_bytes());
        Token {
            user: "user".to_owned(),
            expiry: issued + TTL,
            signature,
            verified_with: OnceLock::new(),
        }
    }

    fn extending() -> TokenLifetimes {
        TokenLifetimes::new(Some(Duration::from_millis(TTL)))
    }

    fn entries(lifetimes: &TokenLifetimes) -> usize {
        lifetimes.extensions.lock().unwrap().expiries.len()
    }

    #[test]
    fn use_extends_a_token_until_it_is_idle_for_its_lifetime() {
        let (lifetimes, token) = (extending(), token(0, 0));
        for round in 1..=10 {
            assert!(lifetimes.touch_at(&token, round * (TTL - 1), || true));
        }
        for _ in 0..2 {
            assert!(!lifetimes.touch_at(&token, 11 * TTL, || true));
        }
    }

    #[test]
    fn a_fixed_lifetime_is_not_extended() {
        let (lifetimes, token) = (TokenLifetimes::default(), token(0, 0));
        assert!(lifetimes.touch_at(&token, TTL - 1, || true));
        assert!(!lifetimes.touch_at(&token, TTL, || true));
    }

    #[test]
    fn forged_and_new_tokens_take_no_memory() {
        let lifetimes = extending();
        lifetimes.touch_at(&token(0, 0), TTL / 2, || false);
        assert!(lifetimes.touch_at(&token(1, 0), 50, || true));
        assert_eq!(entries(&lifetimes), 0);
    }

    #[test]
    fn a_full_table_keeps_the_tokens_in_use_and_recovers() {
        let lifetimes = extending();
        for number in 0..=EXTENDED_MAX {
            assert!(lifetimes.touch_at(&token(number, 0), TTL / 2, || true));
        }
        assert_eq!(entries(&lifetimes), EXTENDED_MAX);
        assert!(lifetimes.touch_at(&token(0, 0), TTL + 1, || true));
        assert!(!lifetimes.touch_at(&token(EXTENDED_MAX, 0), TTL + 1, || true));
        assert!(lifetimes.touch_at(&token(EXTENDED_MAX + 1, TTL + 1), 2 * TTL, || true));
        assert_eq!(entries(&lifetimes), 2);
    }

    #[test]
    fn parsing_a_token_is_linear() {
        let grammar = crate::parse_work::Grammar::new(b"Bearer ", &["cm9v", ".", "1"], b"");
        crate::parse_work::assert_linear(&grammar, 1, |pieces| {
            Token::parse(&String::from_utf8_lossy(&pieces.concat())).is_some()
        });
    }
}
