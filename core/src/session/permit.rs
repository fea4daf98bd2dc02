//! Checks a request's required permission against one version of the users and roles.
//!
//! A user may be allowed only one kind of node at a v2 path: a v3 grant can cover the key `/a`
//! without the keys below `/a/`, or the reverse. The check does not see the store, so a permit
//! records the allowed kinds, and they are enforced when the request runs.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ids::Index;
use crate::protocol::v3::{Call, KeyRange, Request};
use crate::protocol::{AuthEdit, ClientRequest, Command, Operation};
use crate::store::{Access, Auth, NodeKinds, Permissions};

/// The result of verifying a client's credentials against one version of the users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity<'a> {
    /// There are no credentials.
    Anonymous,
    /// The password or token is not valid.
    Invalid,
    /// A valid password or token of this user.
    User(&'a str),
    /// The common name of a trusted certificate, which may not be a user.
    Certificate(&'a str),
}

/// Credentials that can be verified without waiting.
pub trait Credentials {
    /// Verifies them against `auth`.
    fn identify(&self, auth: &Auth) -> Identity<'_>;
}

/// The permission that a request needs.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    /// Any authenticated user.
    User,
    /// The root role.
    Root,
    /// The permissions that follow from a v3 request alone. The store checks those that depend on
    /// stored keys.
    Call(&'a Request),
    /// Reading a range through v3.
    Range(&'a KeyRange),
    /// Reading at least one kind of node through v2.
    Read(Access<'a>),
    /// Watching a path through v2.
    Watch(Access<'a>),
    /// A v2 write.
    Write {
        /// The path as the client spelled it.
        access: Access<'a>,
        /// The write.
        operation: &'a Operation,
        /// Whether the client gave a request ID, so that it may get a stored response.
        has_id: bool,
    },
    /// A v2 access to all of these kinds of node.
    Kinds(Access<'a>, NodeKinds),
    /// A write that a move replays from etcd in this epoch. It needs the root role.
    Replay(u64),
}

/// Why a request is not allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// It needs a user, and has no credentials.
    Anonymous,
    /// Its password or token is not valid.
    InvalidCredentials,
    /// Its user lacks a permission.
    Forbidden,
    /// Users or roles changed during every attempt.
    Outdated,
    /// The cluster's part in a move from etcd does not allow this write.
    Moving,
}

/// Allows a request under one version of the users and roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    auth: Arc<Auth>,
    user: Option<String>,
    kinds: NodeKinds,
}

impl Permit {
    /// Checks `need` for a client whose identity was verified against `auth`.
    ///
    /// # Errors
    /// The reason for refusing the request.
    pub fn new(auth: Arc<Auth>, identity: Identity<'_>, need: Need<'_>) -> Result<Self, Denial> {
        let (user, kinds) = need.check(&auth, identity)?;
        let user = user.map(String::from);
        Ok(Self { auth, user, kinds })
    }

    /// The users and roles that allow the request.
    #[must_use]
    pub const fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The version of those users and roles.
    #[must_use]
    pub fn version(&self) -> Index {
        self.auth.changed()
    }

    /// The user of a v3 request, unless it is unrestricted.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Whether a v3 request is root's, or authentication is off.
    ///
    /// Do not use this for a v2 request. Its permit names no user, so the result is always true;
    /// [`Permit::kinds`] has its restrictions.
    #[must_use]
    pub const fn is_unrestricted(&self) -> bool {
        self.user.is_none()
    }

    /// The kinds of node that a v2 request may find at its path.
    #[must_use]
    pub const fn kinds(&self) -> NodeKinds {
        self.kinds
    }

    /// The `call` and `admitted` fields of [`Input::Call`](crate::replica::Input::Call).
    #[must_use]
    pub fn into_call(self, request: Request) -> (Call, Option<Index>) {
        let admitted = Some(self.version());
        let user = self.user;
        (Call { user, request }, admitted)
    }

    /// The command for a v2 write, or `None` if this permit does not allow it.
    #[must_use]
    pub fn write(&self, client: Option<ClientRequest>, operation: Operation) -> Option<Command> {
        Some(self.command(client, self.kinds.restrict(operation)?))
    }

    /// The command for edits that were computed from [`Permit::auth`].
    #[must_use]
    pub fn edit(&self, edits: Vec<AuthEdit>) -> Command {
        self.command(None, Operation::Authorize(edits))
    }

    /// The store refuses the command if users or roles have changed by its position in the log, so
    /// a lagging member cannot write with revoked permissions.
    fn command(&self, client: Option<ClientRequest>, operation: Operation) -> Command {
        Command {
            client,
            admitted: Some(self.version()),
            operation,
        }
    }
}

impl Need<'_> {
    fn is_barred_by_move(self, auth: &Auth) -> bool {
        if let Self::Replay(epoch) = self {
            return !auth.move_allows(Some(epoch));
        }
        let (Self::Call(request), Some(_)) = (self, auth.move_state()) else {
            return false;
        };
        // An import skips revisions, which cannot be replayed into etcd.
        matches!(request, Request::Import { .. }) || request.is_write() && !auth.move_allows(None)
    }

    /// Returns the restricted v3 user, if any, and the allowed kinds of node.
    pub(super) fn check<'i>(
        self,
        auth: &Auth,
        identity: Identity<'i>,
    ) -> Result<(Option<&'i str>, NodeKinds), Denial> {
        if self.is_barred_by_move(auth) {
            return Err(Denial::Moving);
        }
        if !auth.is_enabled() {
            return Ok((None, NodeKinds::ALL));
        }
        // The error is kept for later, because only v3 refuses a client that is not a user.
        let user = match identity {
            Identity::Anonymous => Err(Denial::Anonymous),
            Identity::Invalid => return Err(Denial::InvalidCredentials),
            Identity::User(name) => Ok(name),
            Identity::Certificate(name) if auth.users().contains_key(name) => Ok(name),
            Identity::Certificate(_) => Err(Denial::Forbidden),
        };
        // v3 needs a user. Root passes every check, and any other user must satisfy `is_allowed`.
        let v3 = |is_allowed: &dyn Fn(Permissions<'_>) -> bool| {
            let name = user?;
            match auth.permissions(Some(name)) {
                permissions if permissions.is_root() => Ok((None, NodeKinds::ALL)),
                permissions if is_allowed(permissions) => Ok((Some(name), NodeKinds::ALL)),
                _ => Err(Denial::Forbidden),
            }
        };
        // In v2, a client that is not a user counts as a guest.
        let allowed = |access| auth.allowed_kinds(user.ok(), access);
        let v2 =
            |kinds, is_enough: bool| is_enough.then_some((None, kinds)).ok_or(Denial::Forbidden);
        match self {
            Self::User => v3(&|_| true),
            Self::Root | Self::Replay(_) => v3(&|_| false),
            Self::Call(request) => v3(&|user| user.allows(request)),
            Self::Range(keys) => v3(&|user| user.can_read(&keys.key, &keys.end)),
            Self::Read(access) => {
                let kinds = allowed(access);
                v2(kinds, kinds.directory || kinds.key)
            }
            Self::Watch(access) => {
                let kinds = allowed(access);
                v2(kinds, kinds.directory || kinds.key && !access.recursive)
            }
            Self::Write {
                access, operation, ..
            } => {
                let kinds = auth.writable_kinds(user.ok(), access, operation);
                let is_all = kinds == NodeKinds::ALL;
                v2(kinds, is_all || kinds.restrict(operation.clone()).is_some())
            }
            Self::Kinds(access, needed) => {
                let kinds = allowed(access);
                v2(kinds, kinds.includes(needed))
            }
        }
    }
}
