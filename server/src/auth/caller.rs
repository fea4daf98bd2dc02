//! Identifies the caller of a v3 request by token or certificate.

use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;

use http::header;
use http::request::Parts;
use quorate_core::session::{Authorization, Credentials, Denial, Identity, Need, Permit};
use quorate_core::store::Auth;
use quorate_core::store::v3::Request;
use quorate_runtime::Node;
use tonic::{Code, Status};

use super::driver::{Verifier, admit};
use super::jwt::{Claims, UnverifiedJwt, Verdict};
use super::passwords::Passwords;
use super::token::Token;
use crate::admission::Record;
use crate::http::Connection;
use crate::http::grpc_metadata::Metadata;
use crate::tls::CommonName;

#[derive(Clone)]
pub(crate) struct Caller(Result<Credential, AuthError>);

#[derive(Clone)]
enum Credential {
    Token(Arc<Token>),
    /// A JWT with a valid signature.
    Jwt(Claims),
    /// A JWT from this address that [`Caller::finish`] checks. Until then, it is invalid.
    Postponed(Option<IpAddr>),
    /// The user that an expired token or an invalid JWT names.
    Refused(String),
    /// The common name, which may be empty.
    Certificate(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthError {
    #[error("etcdserver: user name is empty")]
    Anonymous,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    #[error("etcdserver: revision of auth store is old")]
    Outdated,
    #[error(
        "etcdserver: this cluster is a copy of etcd, and takes writes after `quoratectl move \
         switch quorate` or `move finish`; imports need the latter"
    )]
    Moving,
}

impl Caller {
    /// Reads the credentials of a new request, which counts as a use of its token.
    ///
    /// The token's expiry is checked here, in [`Self::finish`] and in [`Self::renew`]. Permission
    /// checks disregard it, so that an open watch outlives its token.
    pub(crate) fn new(head: &Parts, node: &Node, passwords: &Passwords) -> Self {
        let address = Record::of(head).map(|it| it.address());
        let parse = |text| Credential::from_token(text, Arc::new, address, node, passwords);
        Self::of(head, token_header(head).map(parse))
    }

    /// Like [`Self::new`], for a v3 call whose `token` header has been found already.
    pub(crate) fn on_connection(
        head: &Parts,
        token: Option<&str>,
        connection: &Connection,
        node: &Node,
        passwords: &Passwords,
    ) -> Self {
        let address = connection.record().client().map(|it| it.ip());
        let share = |token: Token| token.shared_on(connection, node);
        let parse = |text| Credential::from_token(text, share, address, node, passwords);
        Self::of(head, token.map(parse))
    }

    fn of(head: &Parts, token: Option<Result<Credential, AuthError>>) -> Self {
        Self(token.unwrap_or_else(|| {
            let name = certificate_name(head).ok_or(AuthError::Anonymous)?;
            Ok(Credential::Certificate(name))
        }))
    }

    /// Waits for a check that [`Caller::new`] has postponed, if there is one.
    pub(crate) async fn finish(&mut self, head: &Parts, passwords: &Passwords) {
        if let Ok(Credential::Postponed(address)) = self.0
            && let (Some(verifier), Some(text)) = (passwords.jwts(), token_header(head))
        {
            // Boxed to keep the future of an ordinary call small.
            let verdict = Box::pin(verifier.verify_in_turn(text, address)).await;
            let user = token_user(head).unwrap_or_default();
            self.0 = Ok(Credential::from_jwt(verdict, &user, address));
        }
    }

    /// Counts a further request on an open stream as a use of the token, unless it has expired.
    pub(crate) fn renew(&self, node: &Node, passwords: &Passwords) -> Result<(), AuthError> {
        let has_expired = match &self.0 {
            Ok(Credential::Token(token)) => !passwords.tokens().touch(token, node),
            Ok(Credential::Jwt(claims)) => !claims.is_current(),
            _ => false,
        };
        if has_expired && node.auth().is_enabled() {
            return Err(AuthError::InvalidToken);
        }
        Ok(())
    }

    /// The user name in the credentials, for logs. Anyone can put any name in a token, so a token's
    /// name is returned only if `is_checked`: the call's credentials get verified.
    pub(crate) fn claimed_user(&self, is_checked: bool) -> Option<String> {
        match self.0.as_ref().ok()? {
            Credential::Token(token) => is_checked.then(|| token.claimed_user().to_owned()),
            Credential::Jwt(claims) => Some(claims.username.clone()),
            Credential::Postponed(_) => None,
            Credential::Refused(user) => is_checked.then(|| user.clone()),
            Credential::Certificate(name) => Some(name.clone()),
        }
    }

    /// Admits any authenticated user, and any trusted certificate or JWT even if it names no user.
    pub(crate) async fn admit_identified(&self, node: &Node) -> Result<(), AuthError> {
        if matches!(self.identify(&node.auth()), Identity::Certificate(_)) {
            return Ok(());
        }
        self.authenticate(node).await.map(drop)
    }

    pub(crate) async fn authenticate(&self, node: &Node) -> Result<Permit, AuthError> {
        admit(node, self, Need::User).await
    }

    pub(crate) async fn authorize_root(&self, node: &Node) -> Result<Permit, AuthError> {
        admit(node, self, Need::Root).await
    }

    /// Checks against the given users and roles, without catching up.
    pub(crate) fn check(&self, auth: Arc<Auth>, need: Need<'_>) -> Result<Permit, AuthError> {
        let identity = self.identify(&auth);
        Ok(Permit::new(auth, identity, need)?)
    }
}

impl Credential {
    /// Parses one of the cluster's own tokens, or else a JWT. The former are accepted even if this
    /// member has a JWT key, because other members may still issue them.
    fn from_token(
        text: &str,
        share: impl FnOnce(Token) -> Arc<Token>,
        address: Option<IpAddr>,
        node: &Node,
        passwords: &Passwords,
    ) -> Result<Self, AuthError> {
        if let Some(token) = Token::parse(text).map(share) {
            return Ok(if passwords.tokens().touch(&token, node) {
                Self::Token(token)
            } else {
                Self::Refused(token.claimed_user().to_owned())
            });
        }
        let verifier = passwords.jwts().ok_or(AuthError::InvalidToken)?;
        let jwt = UnverifiedJwt::parse(text).ok_or(AuthError::InvalidToken)?;
        let verdict = verifier.verify(&jwt, &node.auth(), address);
        Ok(Self::from_jwt(verdict, jwt.claimed_user(), address))
    }

    fn from_jwt(verdict: Verdict, claimed_user: &str, address: Option<IpAddr>) -> Self {
        match verdict {
            Verdict::Valid(claims) => Self::Jwt(claims),
            Verdict::Invalid => Self::Refused(claimed_user.to_owned()),
            Verdict::Postponed => Self::Postponed(address),
        }
    }
}

impl Credentials for Caller {
    fn identify(&self, auth: &Auth) -> Identity<'_> {
        match &self.0 {
            Ok(Credential::Token(token)) => {
                token.verify(auth).map_or(Identity::Invalid, Identity::User)
            }
            Ok(Credential::Jwt(claims)) => claims.identify(auth),
            Ok(Credential::Certificate(name)) => Identity::Certificate(name),
            Err(AuthError::Anonymous) => Identity::Anonymous,
            Ok(Credential::Postponed(_) | Credential::Refused(_)) | Err(_) => Identity::Invalid,
        }
    }
}

impl Verifier for Caller {
    type Error = AuthError;

    fn verify(
        &self,
        authorization: &mut Authorization,
        auth: Arc<Auth>,
        need: Need<'_>,
    ) -> impl Future<Output = Result<(), AuthError>> + Send {
        if let Ok(Credential::Jwt(claims)) = &self.0
            && auth.is_enabled()
            && claims.is_outdated(&auth)
            && needs_current_revision(need, auth.is_root(&claims.username))
        {
            return ready(Err(AuthError::Outdated));
        }
        let identity = match (self.identify(&auth), need) {
            // As in etcd, a trusted name without a user may do what a user without roles may.
            (Identity::Certificate(name), Need::Call(_)) => Identity::User(name),
            (identity, _) => identity,
        };
        authorization.identified(auth, identity, need);
        ready(Ok(()))
    }
}

impl From<Denial> for AuthError {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Anonymous => Self::Anonymous,
            Denial::InvalidCredentials => Self::InvalidToken,
            Denial::Outdated => Self::Outdated,
            Denial::Moving => Self::Moving,
            Denial::Forbidden => Self::PermissionDenied,
        }
    }
}

impl From<AuthError> for Denial {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::Anonymous => Self::Anonymous,
            AuthError::InvalidToken => Self::InvalidCredentials,
            AuthError::PermissionDenied => Self::Forbidden,
            AuthError::Outdated => Self::Outdated,
            AuthError::Moving => Self::Moving,
        }
    }
}

impl From<AuthError> for Status {
    fn from(error: AuthError) -> Self {
        let code = match error {
            AuthError::Anonymous | AuthError::Outdated => Code::InvalidArgument,
            AuthError::InvalidToken => Code::Unauthenticated,
            AuthError::PermissionDenied => Code::PermissionDenied,
            AuthError::Moving => Code::FailedPrecondition,
        };
        Self::new(code, error.to_string())
    }
}

/// Whether this request is refused if its JWT is *outdated*: issued at an older revision of the
/// users and roles. This follows etcd, which compares those revisions only when it checks the
/// permission for a key. Lease requests check the lease's keys, except for root. Open watches are
/// not affected.
const fn needs_current_revision(need: Need<'_>, is_root: bool) -> bool {
    let Need::Call(request) = need else {
        return matches!(need, Need::Range(_));
    };
    let uses_keys_of_lease = matches!(
        request,
        Request::Revoke(_)
            | Request::KeepAlive(_)
            | Request::TimeToLive { keys: true, .. }
            | Request::Leases
    );
    matches!(request, Request::Kv(_) | Request::Import { .. }) || uses_keys_of_lease && !is_root
}

fn token_header(head: &Parts) -> Option<&str> {
    Metadata::of(&head.headers).token_text()
}

/// The unverified name in a request's token.
pub(super) fn token_user(head: &Parts) -> Option<String> {
    let text = token_header(head)?;
    Some(match Token::parse(text) {
        Some(token) => token.claimed_user().to_owned(),
        None => UnverifiedJwt::parse(text)?.claimed_user().to_owned(),
    })
}

/// The common name of the client's certificate. A proxy's certificate never identifies its clients.
pub(crate) fn certificate_name(head: &Parts) -> Option<String> {
    let CommonName(name) = head.extensions.get()?;
    (!head.headers.contains_key(header::VIA)).then(|| name.to_string())
}
