//! Identifies the user of a request and checks that user's permissions.
//!
//! A read is authorized against users and roles at least as new as the state it returns. A write is
//! authorized against those in force at its log position, whichever member receives it.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use http::header::{self, HeaderMap};
use http::request::Parts;
use quorate_core::store::{Access, Auth, Refusal};
use quorate_core::{Index, RequestError};
use quorate_runtime::Node;
use tokio::time::timeout;

use super::passwords::{PasswordError, Passwords};
use crate::http::reply::Failure;
use crate::tls::CommonName;

/// What etcd says to everybody it does not let in.
pub(crate) const DENIED: &str = "Insufficient credentials";

/// How long a refusal waits for news of users and roles.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a request does not go on. The client acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denied {
    /// It may not, or not as whom it says it comes from.
    Credentials,
    /// Whom it comes from could not be checked now: too many wait for that.
    Busy,
}

/// That a request may go on, under the users and roles of one moment.
#[derive(Debug, PartialEq, Eq)]
pub struct Permit {
    auth: Arc<Auth>,
}

impl Permit {
    /// The users and roles that allow it.
    #[must_use]
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// What a command says of them.
    #[must_use]
    pub fn at(&self) -> Index {
        self.auth.changed()
    }
}

/// Checks requests against the users and roles that a member knows.
pub(crate) struct Authorizer<'a> {
    pub(crate) node: &'a Node,
    pub(crate) passwords: &'a Passwords,
}

impl Authorizer<'_> {
    /// Whether a request may do this to a key.
    ///
    /// # Errors
    /// See [`Denied`].
    pub(crate) async fn admit(&self, head: &Parts, access: Access<'_>) -> Result<Permit, Denied> {
        let may = |auth: &Auth, who: Option<&str>| auth.allows(who, access);
        self.admit_if(head, may).await
    }

    /// Whether a request may manage the cluster.
    ///
    /// # Errors
    /// See [`Denied`].
    pub(crate) async fn admit_root(&self, head: &Parts) -> Result<Permit, Denied> {
        let may = |auth: &Auth, who: Option<&str>| who.is_some_and(|name| auth.is_root(name));
        self.admit_if(head, may).await
    }

    /// Authorizes a completed read again if users or roles changed after `permit` was granted.
    ///
    /// # Errors
    /// See [`Denied`].
    pub(crate) async fn confirm(
        &self,
        head: &Parts,
        access: Access<'_>,
        permit: Permit,
    ) -> Result<(), Denied> {
        if !Arc::ptr_eq(&permit.auth, &self.node.auth()) {
            self.admit(head, access).await?;
        }
        Ok(())
    }

    async fn admit_if(
        &self,
        head: &Parts,
        may: impl Fn(&Auth, Option<&str>) -> bool,
    ) -> Result<Permit, Denied> {
        let auth = self.node.auth();
        let decided = self.decide(head, Arc::clone(&auth), &may).await;
        if decided.is_ok() || decided == Err(Denied::Busy) {
            return decided;
        }
        // Whoever was let in a moment ago elsewhere is not sent away by a member that lags.
        let _ = timeout(CATCH_UP_TIMEOUT, self.node.catch_up()).await;
        let newer = self.node.auth();
        if Arc::ptr_eq(&auth, &newer) {
            return decided;
        }
        self.decide(head, newer, &may).await
    }

    async fn decide(
        &self,
        head: &Parts,
        auth: Arc<Auth>,
        may: &impl Fn(&Auth, Option<&str>) -> bool,
    ) -> Result<Permit, Denied> {
        if !auth.is_enabled() {
            return Ok(Permit { auth });
        }
        let claim = Claim::of(head);
        let user = claim.verify(&auth, self.passwords).await?;
        if may(&auth, user) {
            Ok(Permit { auth })
        } else {
            Err(Denied::Credentials)
        }
    }
}

/// The identity that a request claims, not yet verified.
pub(super) struct Claim {
    credentials: Result<Option<Credentials>, Denied>,
    certified: Option<String>,
}

impl Claim {
    pub(super) fn of(head: &Parts) -> Self {
        Self {
            credentials: Credentials::read(&head.headers),
            certified: certified(head),
        }
    }

    /// The authenticated user, or `None` for a guest.
    pub(super) async fn verify(
        &self,
        auth: &Auth,
        passwords: &Passwords,
    ) -> Result<Option<&str>, Denied> {
        let credentials = self.credentials.as_ref().map_err(|&denied| denied)?;
        let Some(Credentials { name, password }) = credentials else {
            return Ok(self
                .certified
                .as_deref()
                .filter(|&name| auth.users().contains_key(name)));
        };
        let user = auth.users().get(name);
        let hash = user.map(|user| &*user.password);
        match passwords.is_right(name, password, hash).await {
            Ok(true) if user.is_some() => Ok(Some(name)),
            Ok(_) => Err(Denied::Credentials),
            Err(PasswordError::Busy | PasswordError::Unfit) => Err(Denied::Busy),
        }
    }
}

/// Whom a request says it comes from, whether or not that counts now.
#[must_use]
pub fn claimed(head: &Parts) -> Option<String> {
    let credentials = Credentials::read(&head.headers).ok()?;
    credentials.map_or_else(|| certified(head), |credentials| Some(credentials.name))
}

/// The name in the client's certificate, which speaks for whoever says nothing else, but not for
/// the clients of the proxy that has it.
fn certified(head: &Parts) -> Option<String> {
    let named = head.extensions.get::<CommonName>();
    let named = named.filter(|_| !head.headers.contains_key(header::VIA));
    named.map(|CommonName(name)| name.to_string())
}

/// Whether a command was refused only because users or roles have changed since it was let in. This
/// member knows the new ones by then.
#[must_use]
pub fn is_outdated(error: &RequestError) -> bool {
    matches!(error, RequestError::Store { error, .. } if error.reason == Refusal::AuthChanged)
}

/// What HTTP Basic authentication carries (RFC 7617).
#[derive(Debug, PartialEq, Eq)]
struct Credentials {
    name: String,
    password: Vec<u8>,
}

impl Credentials {
    /// Those of a request, if there are any. An empty header counts as none.
    fn read(headers: &HeaderMap) -> Result<Option<Self>, Denied> {
        let given = headers.get(header::AUTHORIZATION);
        let Some(given) = given.filter(|given| !given.is_empty()) else {
            return Ok(None);
        };
        Self::parse(given.as_bytes())
            .map(Some)
            .ok_or(Denied::Credentials)
    }

    fn parse(header: &[u8]) -> Option<Self> {
        const SCHEME: &[u8] = b"Basic ";
        let (scheme, rest) = header.split_at_checked(SCHEME.len())?;
        if !scheme.eq_ignore_ascii_case(SCHEME) {
            return None;
        }
        let mut name = STANDARD.decode(rest).ok()?;
        let colon = name.iter().position(|&byte| byte == b':')?;
        let password = name.split_off(colon + 1);
        name.truncate(colon);
        Some(Self {
            name: String::from_utf8(name).ok()?,
            password,
        })
    }
}

impl From<Denied> for Failure {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Credentials => Self::new(StatusCode::UNAUTHORIZED, DENIED),
            Denied::Busy => Self::busy(PasswordError::Busy.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_basic_ones() {
        let credentials = |name: &str, password: &str| {
            let (name, password) = (name.to_owned(), password.into());
            Some(Credentials { name, password })
        };
        for (header, expected) in [
            ("Basic cm9vdDpycA==", credentials("root", "rp")),
            ("basic cm9vdDpyOnA=", credentials("root", "r:p")),
            ("Basic Og==", credentials("", "")),
            ("Basic cm9vdA==", None),
            ("Basic cm9vdDpycA", None),
            ("Basic !!!", None),
            ("Basic", None),
            ("Bearer cm9vdDpycA==", None),
        ] {
            assert_eq!(Credentials::parse(header.as_bytes()), expected, "{header}");
        }
    }
}
