//! Signed v3 tokens, in the form `USER.EXPIRY.SIGNATURE`.
//!
//! The signing key is replicated, so a token works on every member and across restarts. The
//! signature also covers the user's password hash, so a password change invalidates the token.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use quorate_core::store::{Auth, AuthEdit, Value};
use ring::hmac;

use crate::random;

/// A token that had not expired when it was parsed. Its signature is not yet verified.
#[derive(Clone)]
pub(super) struct Token {
    user: String,
    /// Milliseconds since the Unix epoch.
    expiry: u128,
    signature: Vec<u8>,
}

impl Token {
    /// `None` if the token is malformed or has expired.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix("Bearer ").unwrap_or(text).splitn(3, '.');
        let token = Self {
            user: String::from_utf8(BASE64.decode(parts.next()?).ok()?).ok()?,
            expiry: parts.next()?.parse().ok()?,
            signature: BASE64.decode(parts.next()?).ok()?,
        };
        (now_millis() < token.expiry).then_some(token)
    }

    /// The token's user, if the signature is valid.
    pub(super) fn verify(&self, auth: &Auth) -> Option<&str> {
        let (key, message) = signing_input(auth, &self.user, self.expiry)?;
        hmac::verify(&key, message.as_bytes(), &self.signature).ok()?;
        Some(&self.user)
    }
}

/// Signs a token. `None` if the user or the signing key does not exist.
pub(crate) fn issue(auth: &Auth, user: &str, ttl: Duration) -> Option<String> {
    let expiry = now_millis() + ttl.as_millis();
    let (key, message) = signing_input(auth, user, expiry)?;
    let signature = BASE64.encode(hmac::sign(&key, message.as_bytes()));
    Some(format!("{}.{expiry}.{signature}", BASE64.encode(user)))
}

/// An edit that installs a random signing key.
pub(crate) fn new_secret() -> AuthEdit {
    AuthEdit::TokenSecret(Value::new(&random::bytes::<32>()))
}

fn signing_input(auth: &Auth, user: &str, expiry: u128) -> Option<(hmac::Key, String)> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, auth.token_secret()?);
    let hash = &auth.users().get(user)?.password;
    Some((key, format!("{expiry}.{}.{user}{hash}", user.len())))
}

fn now_millis() -> u128 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_millis()
}
