//! JSON Web Tokens with etcd's claims: `username`, `revision` and `exp`.
//!
//! etcd revokes tokens through `revision`: every change to users or roles outdates all earlier
//! tokens. quorate applies that rule only to tokens from an external issuer. A token that a member
//! issues after a password check, here called a *login*, instead has the claim `quorate_login`,
//! which ties it to the user's password. It ends under the same conditions as the native tokens of
//! [`token`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_backup::feed::now_ms;
use quorate_core::session::Identity;
use quorate_core::store::Auth;
use quorate_runtime::Node;
use quorate_util::LogThrottle;
use quorate_util::task::spawn_blocking;
use ring::{digest, hmac};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tracing::warn;

use super::token;
use crate::admission::{address_key, lock};
use crate::config::{JwtKey, V3Options};

/// Longer tokens are refused without being decoded.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// The most verified tokens that a member remembers, in about 4 MiB. It then starts over.
const VERIFIED_MAX: usize = 65_536;

/// The most wrong signatures per address and [`FAILURE_WINDOW`] that are checked on the threads
/// that serve connections. Anyone can cause a check, which takes up to milliseconds. Further
/// unknown tokens from that address queue for one blocking thread. The queue needs no limit of its
/// own, because each waiting call is charged to the client memory budget.
const FAILURES_MAX: u32 = 32;
const FAILURE_WINDOW: Duration = Duration::from_secs(1);

static WRONG_SIGNATURES: LogThrottle = LogThrottle::new(1, Duration::from_secs(60));

/// A well-formed token. Nothing about it has been checked.
pub(super) struct UnverifiedJwt<'a> {
    text: &'a str,
    /// The header and the claims, as encoded.
    message: &'a str,
    signature: Vec<u8>,
    header: Header,
    claims: Claims,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    /// Extensions that the recipient must understand. quorate supports none (RFC 7515 §4.1.11).
    crit: Option<IgnoredAny>,
}

/// Numbers may have a fraction (RFC 7519 §2). Times are seconds since the Unix epoch.
#[derive(Clone, Deserialize)]
pub(super) struct Claims {
    pub(super) username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
    /// A MAC of the user's password hash, under the cluster's token secret.
    quorate_login: Option<String>,
    /// The ID of the cluster that checked the password. Tokens of 0.2.0 have none.
    quorate_cluster: Option<String>,
}

impl<'a> UnverifiedJwt<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let text = text.strip_prefix("Bearer ").unwrap_or(text);
        if text.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (message, signature) = text.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let header: Header = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        if header.crit.is_some() {
            return None;
        }
        Some(Self {
            text,
            message,
            header,
            claims: serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?,
            signature: BASE64.decode(signature).ok()?,
        })
    }

    pub(super) fn claimed_user(&self) -> &str {
        &self.claims.username
    }

    fn digest(&self) -> [u8; 32] {
        let digest = digest::digest(&digest::SHA256, self.text.as_bytes());
        digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Checks the signature with the configured key's algorithm. The header never selects another.
    fn is_signed_by(&self, key: &JwtKey) -> bool {
        self.header.alg == key.method() && key.verify(self.message.as_bytes(), &self.signature)
    }
}

impl Claims {
    /// Whether this member's clock is within the token's lifetime. etcd allows no leeway either.
    pub(super) fn is_current(&self) -> bool {
        let now = now_ms() as f64 / 1000.0;
        self.exp.is_none_or(|end| now < end) && self.nbf.is_none_or(|start| start <= now)
    }

    /// Whether another issuer signed the token for older users and roles than `auth`.
    pub(super) fn is_outdated(&self, auth: &Auth) -> bool {
        self.quorate_login.is_none() && self.revision < auth.revision() as f64
    }

    pub(super) fn identify(&self, auth: &Auth) -> Identity<'_> {
        match self.quorate_login {
            Some(_) if self.is_login(auth) => Identity::User(&self.username),
            Some(_) => Identity::Invalid,
            // Like a certificate authority, the issuer may name a user that does not exist.
            None => Identity::Certificate(&self.username),
        }
    }

    /// Whether a member issued the token after checking the user's current password.
    fn is_login(&self, auth: &Auth) -> bool {
        let verify = || {
            let tag = BASE64.decode(self.quorate_login.as_ref()?).ok()?;
            let (key, message) = login_input(auth, &self.username)?;
            hmac::verify(&key, message.as_bytes(), &tag).ok()
        };
        verify().is_some()
    }
}

/// Checks tokens with the configured key, and limits the work that this takes.
pub(crate) struct JwtVerifier {
    key: Arc<JwtKey>,
    /// This cluster's `quorate_cluster`, if the member accepts the logins of other clusters.
    own_cluster: Option<String>,
    checks: Mutex<Checks>,
    /// Held during a postponed check. It is granted in the order of arrival.
    turn: Arc<tokio::sync::Mutex<()>>,
}

pub(super) enum Verdict {
    /// The token is current and has a valid signature.
    Valid(Claims),
    Invalid,
    /// The address has sent too many wrong signatures. Call [`JwtVerifier::verify_in_turn`].
    Postponed,
}

#[derive(Default)]
struct Checks {
    /// The SHA-256 digests of tokens with a valid signature.
    verified: BTreeSet<[u8; 32]>,
    /// Wrong signatures since `window_start`, by the address of the client.
    failures: BTreeMap<IpAddr, u32>,
    window_start: Option<Instant>,
}

impl JwtVerifier {
    /// `None` if there is no usable key.
    pub(crate) fn new(options: &V3Options, cluster_id: u64) -> Option<Self> {
        Some(Self {
            key: options.jwt_key.clone()?,
            // Only a member that cannot sign accepts the logins of other clusters. A restore
            // changes the cluster's ID, so on a member that signs, a login from "another cluster"
            // could be one of its own from before the restore, revoked since.
            own_cluster: options.is_verify_only.then(|| cluster_claim(cluster_id)),
            checks: Mutex::default(),
            turn: Arc::default(),
        })
    }

    pub(super) fn verify(
        &self,
        jwt: &UnverifiedJwt<'_>,
        auth: &Auth,
        address: Option<IpAddr>,
    ) -> Verdict {
        if !jwt.claims.is_current() {
            return Verdict::Invalid;
        }
        let (digest, mut checks) = (jwt.digest(), lock(&self.checks));
        if checks.verified.contains(&digest) {
            return Verdict::Valid(self.trusted_claims(jwt));
        }
        let is_throttled = checks.failures(address_key(address), Instant::now()) >= FAILURES_MAX;
        drop(checks);
        // A token with a valid `quorate_login` is never postponed. That claim is cheap to check and
        // cannot be forged, so a forger cannot delay real users who share its address.
        if is_throttled && !jwt.claims.is_login(auth) {
            return Verdict::Postponed;
        }
        self.record(jwt, jwt.is_signed_by(&self.key), address)
    }

    pub(super) async fn verify_in_turn(&self, text: &str, address: Option<IpAddr>) -> Verdict {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        // Parsed again, so that a waiting call holds only its headers.
        let Some(jwt) = UnverifiedJwt::parse(text).filter(|jwt| jwt.claims.is_current()) else {
            return Verdict::Invalid;
        };
        let (key, text) = (Arc::clone(&self.key), text.to_owned());
        let check = spawn_blocking(move || {
            // The turn lasts as long as the work, even if the client gives up.
            let _turn = turn;
            UnverifiedJwt::parse(&text).is_some_and(|jwt| jwt.is_signed_by(&key))
        });
        self.record(&jwt, check.await.unwrap_or(false), address)
    }

    fn record(&self, jwt: &UnverifiedJwt<'_>, is_signed: bool, address: Option<IpAddr>) -> Verdict {
        if !is_signed {
            let address = address_key(address);
            *lock(&self.checks).failures.entry(address).or_default() += 1;
            if WRONG_SIGNATURES.allow(()) {
                warn!(
                    method = self.key.method(),
                    client = %address,
                    "refused a JWT with another key or method; check that all members and issuers \
                     use the key in --auth-token"
                );
            }
            return Verdict::Invalid;
        }
        let (digest, mut checks) = (jwt.digest(), lock(&self.checks));
        if checks.verified.len() >= VERIFIED_MAX {
            checks.verified.clear();
        }
        checks.verified.insert(digest);
        Verdict::Valid(self.trusted_claims(jwt))
    }

    /// The claims of a verified token, adjusted if it is another cluster's login. Its password
    /// claim and its revision mean nothing in this cluster, so the former is removed, and the
    /// latter becomes infinite so that it is never outdated. Only the expiry ends such a token.
    fn trusted_claims(&self, jwt: &UnverifiedJwt<'_>) -> Claims {
        let mut claims = jwt.claims.clone();
        if let (Some(own), Some(issuer)) = (&self.own_cluster, &claims.quorate_cluster)
            && own != issuer
        {
            claims.quorate_login = None;
            claims.revision = f64::INFINITY;
        }
        claims
    }
}

impl Checks {
    fn failures(&mut self, address: IpAddr, now: Instant) -> u32 {
        let is_over = |start| now.saturating_duration_since(start) >= FAILURE_WINDOW;
        if self.window_start.is_none_or(is_over) {
            self.window_start = Some(now);
            self.failures.clear();
        }
        self.failures.get(&address).copied().unwrap_or(0)
    }
}

/// The member has only a public key.
#[derive(Debug, thiserror::Error)]
#[error("auth: token signing attempted with verify-only key")]
pub(crate) struct VerifyOnly;

/// Signs a token. `None` if the user or the token secret does not exist.
pub(crate) fn issue(
    key: &JwtKey,
    auth: &Auth,
    node: &Node,
    user: &str,
    ttl: Duration,
) -> Result<Option<String>, VerifyOnly> {
    let Some((secret, login)) = login_input(auth, user) else {
        return Ok(None);
    };
    let header = json!({"alg": key.method(), "typ": "JWT"});
    let end = Duration::from_millis(now_ms()).saturating_add(ttl);
    let claims = json!({
        "exp": end.as_secs(),
        "revision": node.auth().revision(),
        "username": user,
        "quorate_cluster": cluster_claim(node.cluster_id()),
        "quorate_login": BASE64.encode(hmac::sign(&secret, login.as_bytes())),
    });
    let message = [header, claims].map(|part| BASE64.encode(part.to_string()));
    let message = message.join(".");
    let signature = BASE64.encode(key.sign(message.as_bytes()).ok_or(VerifyOnly)?);
    Ok(Some(format!("{message}.{signature}")))
}

/// A string, because many JSON parsers round large numbers.
fn cluster_claim(cluster_id: u64) -> String {
    format!("{cluster_id:x}")
}

/// The key and the message for the claim `quorate_login`. They are those of a native token with
/// expiry 0, so anyone who uses the claim as a native token's signature gets a token that expired
/// in 1970.
fn login_input(auth: &Auth, user: &str) -> Option<(hmac::Key, String)> {
    token::signing_input(auth, user, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_count_for_one_address_and_window() {
        let [forger, other] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let (mut checks, start) = (Checks::default(), Instant::now());
        assert_eq!(checks.failures(forger, start), 0);
        checks.failures.insert(forger, FAILURES_MAX);
        assert_eq!(checks.failures(other, start), 0);
        let within = start + FAILURE_WINDOW / 2;
        assert_eq!(checks.failures(forger, within), FAILURES_MAX);
        assert_eq!(checks.failures(forger, start + FAILURE_WINDOW), 0);
    }

    #[test]
    fn a_long_token_and_by_rfc_7515_4_1_11_a_critical_extension_are_refused() {
        for (header, padding, is_parsed) in [
            (json!({"alg": "HS256", "a": 1}), 0, true),
            (json!({"alg": "HS256", "a": 1, "crit": ["a"]}), 0, false),
            (json!({"alg": "HS256", "crit": []}), 0, false),
            (json!({"alg": "HS256"}), 8_000, true),
            (json!({"alg": "HS256"}), TOKEN_BYTES_MAX, false),
        ] {
            let claims = json!({"username": "a", "revision": 1, "other": "x".repeat(padding)});
            let parts = [&header, &claims].map(|it| BASE64.encode(it.to_string()));
            let text = parts.join(".") + ".";
            assert_eq!(UnverifiedJwt::parse(&text).is_some(), is_parsed, "{header}");
        }
    }
}
