//! Identifies the user of a request and checks that user's permissions.
//!
//! A read is authorized against users and roles at least as new as the state it returns. A write is
//! authorized against those in force at its log position, whichever member receives it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use http::header::{self, HeaderMap};
use http::request::Parts;
use quorate_core::store::{Access, Auth, NodeKinds, Refusal};
use quorate_core::{Index, RequestError};
use quorate_runtime::Node;

use super::caller::{Caller, certificate_name, token_user, try_catch_up};
use super::passwords::{PasswordError, Passwords};
use crate::http::reply::Failure;

/// What etcd says to everybody it does not let in.
pub(crate) const DENIED: &str = "Insufficient credentials";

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
    /// What may be at the path of a keys request.
    pub(crate) kinds: NodeKinds,
}

impl Permit {
    const fn unrestricted(auth: Arc<Auth>) -> Self {
        Self {
            auth,
            kinds: NodeKinds::ALL,
        }
    }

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
    /// Authorizes an access to a path, whether it is a key or a directory.
    pub(crate) async fn admit(&self, head: &Parts, access: Access<'_>) -> Result<Permit, Denied> {
        self.admit_kinds(head, access, |kinds| kinds == NodeKinds::ALL)
            .await
    }

    /// Authorizes an access if the allowed kinds of node suffice. The caller must enforce them.
    pub(crate) async fn admit_kinds(
        &self,
        head: &Parts,
        access: Access<'_>,
        suffice: impl Fn(NodeKinds) -> bool,
    ) -> Result<Permit, Denied> {
        self.admit_if(head, |auth, user| {
            Some(auth.allowed_kinds(user, access)).filter(|&kinds| suffice(kinds))
        })
        .await
    }

    /// Authorizes a request that needs the root role. It may also carry a v3 token.
    pub(crate) async fn admit_root(&self, head: &Parts) -> Result<Permit, Denied> {
        if Credentials::read(&head.headers).is_err() {
            let caller = Caller::new(head, self.node, self.passwords);
            let admission = caller.authorize_root(self.node).await;
            return Ok(Permit::unrestricted(
                admission.map_err(|_| Denied::Credentials)?.auth,
            ));
        }
        self.admit_if(head, |auth, user| {
            auth.is_root(user?).then_some(NodeKinds::ALL)
        })
        .await
    }

    /// Like [`Self::admit_root`], against the given users and roles.
    pub(crate) async fn check_root(&self, head: &Parts, auth: Arc<Auth>) -> Result<(), Denied> {
        if Credentials::read(&head.headers).is_err() {
            let caller = Caller::new(head, self.node, self.passwords);
            let admission = caller.check_against(auth, |user| user.is_root());
            return admission.map(drop).map_err(|_| Denied::Credentials);
        }
        let is_root =
            |auth: &Auth, user: Option<&str>| auth.is_root(user?).then_some(NodeKinds::ALL);
        self.decide(head, auth, &is_root).await.map(drop)
    }

    /// Admits any user with a password or a token, and any trusted certificate.
    pub(crate) async fn admit_identified(&self, head: &Parts) -> Result<(), Denied> {
        if matches!(Credentials::read(&head.headers), Ok(Some(_))) {
            let admitted = self.admit_if(head, |_, user| user.map(|_| NodeKinds::ALL));
            return admitted.await.map(drop);
        }
        let caller = Caller::new(head, self.node, self.passwords);
        let identified = caller.identify(self.node).await;
        identified.map_err(|_| Denied::Credentials)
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
            self.admit_kinds(head, access, |kinds| kinds.includes(permit.kinds))
                .await?;
        }
        Ok(())
    }

    async fn admit_if(
        &self,
        head: &Parts,
        may: impl Fn(&Auth, Option<&str>) -> Option<NodeKinds>,
    ) -> Result<Permit, Denied> {
        let auth = self.node.auth();
        let decided = self.decide(head, Arc::clone(&auth), &may).await;
        if decided.is_ok() || decided == Err(Denied::Busy) {
            return decided;
        }
        // This member may lag behind a change that allows the request.
        try_catch_up(self.node).await;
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
        may: &impl Fn(&Auth, Option<&str>) -> Option<NodeKinds>,
    ) -> Result<Permit, Denied> {
        if !auth.is_enabled() {
            return Ok(Permit::unrestricted(auth));
        }
        let claim = Claim::of(head);
        let user = claim.verify(&auth, self.passwords).await?;
        let kinds = may(&auth, user).ok_or(Denied::Credentials)?;
        Ok(Permit { auth, kinds })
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
            certified: certificate_name(head),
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
            // v3 can create a user with an empty password.
            Ok(true) if user.is_some() && !password.is_empty() => Ok(Some(name)),
            Ok(_) => Err(Denied::Credentials),
            Err(PasswordError::Busy | PasswordError::Unfit) => Err(Denied::Busy),
        }
    }
}

/// Whom a request says it comes from, whether or not that counts now.
#[must_use]
pub fn claimed(head: &Parts) -> Option<String> {
    let credentials = Credentials::read(&head.headers).ok()?;
    credentials.map_or_else(
        || certificate_name(head),
        |credentials| Some(credentials.name),
    )
}

/// Like [`claimed`], but also reads the name in a v3 token, which the `/admin` routes accept.
pub(crate) fn claimed_by_any_credential(head: &Parts) -> Option<String> {
    match Credentials::read(&head.headers) {
        Ok(_) => claimed(head),
        Err(_) => token_user(head),
    }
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
