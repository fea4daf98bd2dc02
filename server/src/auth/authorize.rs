//! Identifies the user of an HTTP request by password, token or certificate. Core decides what that
//! user may do.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use quorate_core::session::{self, Authorization, Completion, Denial, Identity, Need};
use quorate_core::store::{Auth, Refusal};
use quorate_core::{Index, RequestError};
use quorate_runtime::Node;

use super::caller::{Caller, certificate_name, token_user};
use super::driver::{self, Verifier};
use super::passwords::{PasswordError, Passwords};
use crate::admission::Record;
use crate::http::reply::Failure;
use crate::parse_work;

/// etcd's message for every authentication or authorization failure.
pub(crate) const DENIED: &str = "Insufficient credentials";

/// Why a request was not authorized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Denied {
    /// The credentials are invalid, or lack the permission.
    Credentials,
    /// The password could not be checked, because too many checks are waiting.
    Busy,
}

/// Proof that a request was authorized under one version of the users and roles.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Permit(session::Permit);

impl Permit {
    /// The users and roles under which the request was authorized.
    #[must_use]
    pub(crate) fn auth(&self) -> &Auth {
        self.0.auth()
    }

    /// The version of those users and roles. A command carries it in `admitted`, and is refused if
    /// they have changed by the time it is applied.
    #[must_use]
    pub(crate) fn at(&self) -> Index {
        self.0.version()
    }
}

pub(crate) struct Authorizer<'a> {
    pub(crate) node: &'a Node,
    pub(crate) passwords: &'a Passwords,
    pub(crate) head: &'a Parts,
}

impl Authorizer<'_> {
    /// Authorizes the request, and passes the permit to `submit`. `completion` classifies the
    /// result, to decide whether to authorize and submit again. See [`driver::run`].
    pub(crate) fn run<F: Future>(
        &self,
        need: Need<'_>,
        submit: impl FnMut(session::Permit) -> F,
        completion: fn(&F::Output) -> Completion<'_>,
    ) -> impl Future<Output = Result<F::Output, Denied>> {
        driver::run(self.node, self, need, submit, completion)
    }

    /// Authorizes the request without submitting anything. See [`driver::admit`].
    pub(crate) async fn admit(&self, need: Need<'_>) -> Result<Permit, Denied> {
        driver::admit(self.node, self, need).await.map(Permit)
    }

    /// Authorizes by v3's rules, with a password, a token or a certificate.
    pub(crate) async fn admit_any(&self, need: Need<'_>) -> Result<session::Permit, Denied> {
        // `read` fails if `Authorization` is present but not Basic. It may then hold a v3 token.
        if Credentials::read(&self.head.headers).is_ok() {
            return driver::admit(self.node, self, need).await;
        }
        let permit = driver::admit(self.node, &self.caller().await, need).await;
        permit.map_err(|_| Denied::Credentials)
    }

    pub(crate) async fn check_root(&self, auth: Arc<Auth>) -> Result<(), Denied> {
        driver::check(self, auth, Need::Root).await??;
        Ok(())
    }

    /// Admits any user with a password or a token, and any trusted certificate.
    pub(crate) async fn admit_identified(&self) -> Result<(), Denied> {
        if matches!(Credentials::read(&self.head.headers), Ok(Some(_))) {
            return self.admit(Need::User).await.map(drop);
        }
        let identified = self.caller().await.admit_identified(self.node).await;
        identified.map_err(|_| Denied::Credentials)
    }

    async fn caller(&self) -> Caller {
        let mut caller = Caller::new(self.head, self.node, self.passwords);
        caller.finish(self.head, self.passwords).await;
        caller
    }
}

impl Verifier for Authorizer<'_> {
    type Error = Denied;

    async fn verify(
        &self,
        authorization: &mut Authorization,
        auth: Arc<Auth>,
        need: Need<'_>,
    ) -> Result<(), Denied> {
        if !auth.is_enabled() {
            authorization.identified(auth, Identity::Anonymous, need);
        } else if matches!(need, Need::Root) && Credentials::read(&self.head.headers).is_err() {
            // Administration also accepts a v3 token.
            let caller = self.caller().await;
            let identity = session::Credentials::identify(&caller, &auth);
            authorization.identified(auth, identity, need);
        } else {
            let claim = Claim::of(self.head);
            let identity = claim.verify(&auth, self.passwords).await?;
            authorization.identified(auth, identity, need);
        }
        Ok(())
    }
}

/// The identity that a request claims, not yet verified.
pub(super) struct Claim {
    credentials: Result<Option<Credentials>, Denied>,
    certificate_user: Option<String>,
    record: Option<Record>,
}

impl Claim {
    pub(super) fn of(head: &Parts) -> Self {
        Self {
            credentials: Credentials::read(&head.headers),
            certificate_user: certificate_name(head),
            record: Record::of(head).cloned(),
        }
    }

    /// Like [`Claim::verify`] with authentication on, but uses only cached password checks. `None`
    /// on a cache miss.
    pub(super) fn verify_cached(&self, auth: &Auth, passwords: &Passwords) -> Option<Identity<'_>> {
        Some(match (&self.credentials, &self.certificate_user) {
            (Ok(Some(credentials @ Credentials { name, password })), _) => {
                let hash = auth.users().get(name).map(|user| &*user.password);
                let is_right = passwords.cached_result(name, password, hash)?;
                credentials.identity(is_right && hash.is_some())
            }
            (Ok(None), Some(name)) => Identity::Certificate(name),
            (Ok(None), None) => Identity::Anonymous,
            (Err(_), _) => Identity::Invalid,
        })
    }

    /// Fails only if the password cannot be checked now.
    pub(super) async fn verify(
        &self,
        auth: &Auth,
        passwords: &Passwords,
    ) -> Result<Identity<'_>, Denied> {
        let credentials = match (&self.credentials, &self.certificate_user) {
            (Ok(Some(credentials)), _) if auth.is_enabled() => credentials,
            (Ok(None), Some(name)) => return Ok(Identity::Certificate(name)),
            (Ok(None), None) => return Ok(Identity::Anonymous),
            (Ok(Some(_)) | Err(_), _) => return Ok(Identity::Invalid),
        };
        let Credentials { name, password } = credentials;
        let hash = auth.users().get(name).map(|user| &*user.password);
        let checked = passwords.check_for(self.record.as_ref(), name, password, hash);
        Ok(credentials.identity(checked.await.or(Err(Denied::Busy))?))
    }
}

/// The user name in a request's credentials or certificate, without checking any password.
#[must_use]
pub(crate) fn claimed(head: &Parts) -> Option<String> {
    match Credentials::read(&head.headers).ok()? {
        Some(credentials) => Some(credentials.name),
        None => certificate_name(head),
    }
}

/// Like [`claimed`], but also reads the name in a v3 token, which the `/admin` routes accept.
pub(crate) fn claimed_by_any_credential(head: &Parts) -> Option<String> {
    match Credentials::read(&head.headers) {
        Ok(_) => claimed(head),
        Err(_) => token_user(head),
    }
}

/// Whether a request has a password that was verified, a valid token or a user's certificate.
pub(crate) fn has_valid_credentials(node: &Node, passwords: &Passwords, head: &Parts) -> bool {
    let claim = Claim::of(head);
    let caller = Caller::new(head, node, passwords);
    let identity = claim.verify_cached(&node.auth(), passwords);
    identity.is_some_and(|it| session::Permit::new(node.auth(), it, Need::User).is_ok())
        || caller.check(node.auth(), Need::User).is_ok()
}

/// Whether a command was refused only because users or roles changed after it was authorized. This
/// member has applied that change by then, so it can authorize the command again.
#[must_use]
pub(crate) fn is_outdated(error: &RequestError) -> bool {
    matches!(error, RequestError::Store { error, .. } if error.reason == Refusal::AuthChanged)
}

/// HTTP Basic credentials (RFC 7617).
#[derive(Debug, PartialEq, Eq)]
struct Credentials {
    name: String,
    password: Vec<u8>,
}

impl Credentials {
    /// The user that they prove, given whether the password matches a stored hash.
    fn identity(&self, matches: bool) -> Identity<'_> {
        // v3 can create a user with an empty password, but that must not work as a Basic login.
        if matches && !self.password.is_empty() {
            Identity::User(&self.name)
        } else {
            Identity::Invalid
        }
    }

    fn read(headers: &HeaderMap) -> Result<Option<Self>, Denied> {
        match headers
            .get(header::AUTHORIZATION)
            .map(HeaderValue::as_bytes)
        {
            None | Some(b"") => Ok(None),
            Some(given) => Self::parse(given).map(Some).ok_or(Denied::Credentials),
        }
    }

    fn parse(header: &[u8]) -> Option<Self> {
        const SCHEME: &[u8] = b"Basic ";
        let (scheme, rest) = header.split_at_checked(SCHEME.len())?;
        if !scheme.eq_ignore_ascii_case(SCHEME) {
            return None;
        }
        parse_work::count(2 * rest.len());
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

impl From<Denial> for Denied {
    fn from(_: Denial) -> Self {
        Self::Credentials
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
    fn only_basic_credentials_are_parsed() {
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

    #[test]
    fn an_empty_password_proves_no_user_even_if_it_matches() {
        for (password, expected) in [("", false), ("secret", true)] {
            let (name, password) = ("app".to_owned(), password.into());
            let credentials = Credentials { name, password };
            let is_user = |matches| matches!(credentials.identity(matches), Identity::User("app"));
            assert_eq!((is_user(true), is_user(false)), (expected, false));
        }
    }

    #[test]
    fn parsing_credentials_is_linear() {
        let grammar = parse_work::Grammar::new(b"Basic ", &["Ojo6", "cm9v", "===="], b"");
        parse_work::assert_linear(&grammar, 2, |pieces| Credentials::parse(&pieces.concat()));
    }
}
