//! Identifies the caller of a v3 request by token or certificate, and checks its permissions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::header;
use http::request::Parts;
use quorate_core::Index;
use quorate_core::store::{Auth, Permissions};
use quorate_runtime::Node;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::passwords::Passwords;
use super::token::Token;
use crate::tls::CommonName;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The credentials of one call or stream.
#[derive(Clone)]
pub(crate) struct Caller(Result<Credential, AuthError>);

#[derive(Clone)]
enum Credential {
    Token(Token),
    ExpiredToken(Token),
    /// The common name, which may be empty.
    Certificate(String),
}

/// Why a v3 call is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthError {
    #[error("etcdserver: user name is empty")]
    Anonymous,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
}

/// The result of a successful check against one version of the users and roles.
#[derive(Clone, Debug)]
pub(crate) struct Admission {
    pub(crate) auth: Arc<Auth>,
    user: Option<String>,
}

impl Caller {
    /// Reads the credentials of a new request, which counts as a use of its token.
    ///
    /// The checks below disregard the token's expiry, so that an open watch outlives it.
    pub(crate) fn new(head: &Parts, node: &Node, passwords: &Passwords) -> Self {
        Self(match token_header(head) {
            Some(token) => match Token::parse(token) {
                Some(token) if passwords.tokens().touch(&token, node) => {
                    Ok(Credential::Token(token))
                }
                Some(token) => Ok(Credential::ExpiredToken(token)),
                None => Err(AuthError::InvalidToken),
            },
            None => certificate_name(head)
                .map(Credential::Certificate)
                .ok_or(AuthError::Anonymous),
        })
    }

    /// Counts a further request on an open stream as a use of the token, unless it has expired.
    pub(crate) fn renew(&self, node: &Node, passwords: &Passwords) -> Result<(), AuthError> {
        match &self.0 {
            Ok(Credential::Token(token))
                if !passwords.tokens().touch(token, node) && node.auth().is_enabled() =>
            {
                Err(AuthError::InvalidToken)
            }
            _ => Ok(()),
        }
    }

    /// The name in the credentials, for logs. A token that nothing checks may name anyone.
    pub(crate) fn claimed_user(&self, is_checked: bool) -> Option<String> {
        match self.0.as_ref().ok()? {
            Credential::Token(token) | Credential::ExpiredToken(token) => {
                is_checked.then(|| token.claimed_user().to_owned())
            }
            Credential::Certificate(name) => Some(name.clone()),
        }
    }

    /// Admits any authenticated user, and any trusted certificate even if it names no user.
    pub(crate) async fn identify(&self, node: &Node) -> Result<(), AuthError> {
        if matches!(self.0, Ok(Credential::Certificate(_))) {
            return Ok(());
        }
        self.authenticate(node).await.map(drop)
    }

    /// Admits any authenticated user.
    pub(crate) async fn authenticate(&self, node: &Node) -> Result<Admission, AuthError> {
        self.authorize(node, |_| true).await
    }

    /// Admits users with the root role.
    pub(crate) async fn authorize_root(&self, node: &Node) -> Result<Admission, AuthError> {
        self.authorize(node, |user| user.is_root()).await
    }

    /// Like [`Caller::check`], but catches up before it refuses, in case this member lags.
    pub(crate) async fn authorize(
        &self,
        node: &Node,
        is_allowed: impl Fn(Permissions<'_>) -> bool,
    ) -> Result<Admission, AuthError> {
        if let Ok(admission) = self.check(node, &is_allowed) {
            return Ok(admission);
        }
        // Boxed to keep the future of an admitted call small.
        Box::pin(try_catch_up(node)).await;
        self.check(node, is_allowed)
    }

    /// Checks against the users and roles that this member has applied. Root is always admitted.
    pub(crate) fn check(
        &self,
        node: &Node,
        is_allowed: impl FnOnce(Permissions<'_>) -> bool,
    ) -> Result<Admission, AuthError> {
        self.check_against(node.auth(), is_allowed)
    }

    /// Like [`Caller::check`], against the given users and roles.
    pub(crate) fn check_against(
        &self,
        auth: Arc<Auth>,
        is_allowed: impl FnOnce(Permissions<'_>) -> bool,
    ) -> Result<Admission, AuthError> {
        if !auth.is_enabled() {
            return Ok(Admission { auth, user: None });
        }
        let name = match self.0.as_ref().map_err(|&error| error)? {
            Credential::Token(token) => token.verify(&auth).ok_or(AuthError::InvalidToken)?,
            Credential::ExpiredToken(_) => return Err(AuthError::InvalidToken),
            Credential::Certificate(name) if auth.users().contains_key(name) => name,
            Credential::Certificate(_) => return Err(AuthError::PermissionDenied),
        };
        let permissions = auth.permissions(Some(name));
        let user = (!permissions.is_root()).then(|| name.to_owned());
        if user.is_some() && !is_allowed(permissions) {
            return Err(AuthError::PermissionDenied);
        }
        Ok(Admission { auth, user })
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").finish_non_exhaustive()
    }
}

impl Admission {
    /// The value for `Command::admitted`.
    pub(crate) fn at(&self) -> Index {
        self.auth.changed()
    }

    /// The user, or `None` if the caller is unrestricted.
    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }
}

impl From<AuthError> for Status {
    fn from(error: AuthError) -> Self {
        let code = match error {
            AuthError::Anonymous => Code::InvalidArgument,
            AuthError::InvalidToken => Code::Unauthenticated,
            AuthError::PermissionDenied => Code::PermissionDenied,
        };
        Self::new(code, error.to_string())
    }
}

/// Brings this member up to date, unless it cannot reach a quorum promptly.
pub(crate) async fn try_catch_up(node: &Node) {
    let _ = timeout(CATCH_UP_TIMEOUT, node.catch_up()).await;
}

fn token_header(head: &Parts) -> Option<&str> {
    let value = ["token", "authorization"]
        .into_iter()
        .find_map(|name| head.headers.get(name).filter(|value| !value.is_empty()))?;
    Some(value.to_str().unwrap_or_default())
}

/// The unverified name in a request's token.
pub(super) fn token_user(head: &Parts) -> Option<String> {
    Some(Token::parse(token_header(head)?)?.claimed_user().to_owned())
}

/// The common name of the client's certificate. A proxy's certificate never identifies its clients.
pub(crate) fn certificate_name(head: &Parts) -> Option<String> {
    let CommonName(name) = head.extensions.get()?;
    (!head.headers.contains_key(header::VIA)).then(|| name.to_string())
}
