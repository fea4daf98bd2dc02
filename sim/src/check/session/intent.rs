//! A client's credentials and request, and whether one version of the users and roles allows it.

use quorate_core::session::Denial;
use quorate_core::store::v3::{Call, KeyRange, Op, Request};
use quorate_core::store::{
    AuthEdit, ClientRequest, Content, Filter, Operation, Path, Query, Scope, Value, When,
};

use crate::check::consistency::linearizability::Invocation;
use crate::check::model::{AllowedKinds, Rights, prefix_of, single};
use crate::check::v3::request::{Access, leases_in};

/// A password stands for a token too, since a change of the password invalidates both.
#[derive(Clone, Debug)]
pub(crate) enum Login {
    Anonymous,
    Password(&'static str, String),
    Certificate(&'static str),
    /// `move run`, with an administrator's certificate, replays etcd's writes in this epoch.
    Replayer(&'static str, u64),
}

/// A request. For v2, the first field is the path as the client sent it, before normalization.
#[derive(Clone, Debug)]
pub(crate) enum Intent {
    Call(Request),
    /// The creation of a v3 watch.
    Range(KeyRange),
    Edit(Vec<AuthEdit>),
    Read(Value, Query),
    Watch(Value, Filter),
    /// A v2 write, with its request ID.
    Write(Value, Operation, Option<ClientRequest>),
}

impl Login {
    pub(crate) const fn epoch(&self) -> Option<u64> {
        match *self {
            Self::Replayer(_, epoch) => Some(epoch),
            Self::Anonymous | Self::Password(..) | Self::Certificate(_) => None,
        }
    }

    /// The authenticated user, or `None` if authentication is disabled.
    pub(super) fn user(&self, rights: Rights<'_>) -> Result<Option<&str>, Denial> {
        let stored = |name: &str| rights.users.users.get(name);
        match *self {
            _ if !rights.users.enabled => Ok(None),
            Self::Anonymous => Err(Denial::Anonymous),
            Self::Certificate(name) | Self::Replayer(name, _) => {
                stored(name).map(|_| Some(name)).ok_or(Denial::Forbidden)
            }
            Self::Password(name, ref password) => stored(name)
                .filter(|user| user.password == *password)
                .map(|_| Some(name))
                .ok_or(Denial::InvalidCredentials),
        }
    }

    /// As [`Login::user`], but v2's guest role applies to any client that is not a user.
    fn v2_user(&self, rights: Rights<'_>) -> Result<Option<&str>, Denial> {
        match self.user(rights) {
            Err(Denial::Anonymous | Denial::Forbidden) => Ok(None),
            user => user,
        }
    }

    pub(super) fn may_read(&self, rights: Rights<'_>, keys: &KeyRange) -> Result<(), Denial> {
        require(rights.allows(self.user(rights)?, false, keys))
    }

    pub(super) fn readable_kinds(
        &self,
        rights: Rights<'_>,
        raw_path: &[u8],
        recursive: bool,
    ) -> Result<AllowedKinds, Denial> {
        Ok(rights.allowed_kinds(self.v2_user(rights)?, false, raw_path, recursive))
    }
}

impl Intent {
    /// Checks that `login` may do this. `is_directory` describes the node at a v2 path, if known.
    pub(super) fn authorize(
        &self,
        login: &Login,
        rights: Rights<'_>,
        is_directory: Option<bool>,
    ) -> Result<(), Denial> {
        let accepts = |AllowedKinds { key, directory }| match is_directory {
            Some(true) => directory,
            Some(false) => key,
            None => key || directory,
        };
        if matches!(self, Self::Call(request) if !Access::of_v3(request).is_read())
            && !rights.move_allows(login.epoch())
        {
            return Err(Denial::Moving);
        }
        require(match self {
            Self::Call(request) => allows_call(rights, login.user(rights)?, request),
            Self::Range(keys) => return login.may_read(rights, keys),
            Self::Edit(_) => rights.is_root(login.user(rights)?),
            Self::Read(raw_path, query) => {
                accepts(login.readable_kinds(rights, raw_path, query.recursive)?)
            }
            Self::Watch(raw_path, filter) => {
                let kinds = login.readable_kinds(rights, raw_path, filter.recursive)?;
                kinds.directory || kinds.key && !filter.recursive
            }
            Self::Write(raw_path, operation, _) => {
                let user = login.v2_user(rights)?;
                let mut kinds = rights.allowed_kinds(user, true, raw_path, self.is_recursive());
                let path = self.path().expect("a v2 write has a path");
                // A directory's expiry removes all keys below it, so its TTL needs access to them.
                if sets_directory_ttl(operation) {
                    kinds.directory &= rights.allows(user, true, &prefix_of(path));
                }
                let may_create = |directory| {
                    if directory {
                        kinds.directory
                    } else {
                        kinds.key
                    }
                };
                accepts(kinds) && creates_directory(operation).is_none_or(may_create)
            }
        })
    }

    pub(crate) fn is_recursive(&self) -> bool {
        matches!(self, Self::Read(_, query) if query.recursive)
            || matches!(self, Self::Watch(_, filter) if filter.recursive)
            || matches!(self, Self::Write(_, Operation::Delete(it), _) if it.scope == Scope::Tree)
    }

    pub(super) const fn path(&self) -> Option<&Path> {
        match self {
            Self::Write(_, Operation::Put(put), _) => Some(&put.path),
            Self::Write(_, Operation::Append(append), _) => Some(&append.directory),
            Self::Write(_, Operation::Delete(delete), _) => Some(&delete.path),
            Self::Read(_, query) => Some(&query.path),
            Self::Watch(_, filter) => Some(&filter.path),
            Self::Write(..) | Self::Call(_) | Self::Range(_) | Self::Edit(_) => None,
        }
    }
}

/// Returns a restricted user's transaction that names leases, which needs a read first.
pub(crate) fn lease_checked(invocation: &Invocation) -> Option<&Call> {
    let has_leases = |op: &Op| matches!(op, Op::Txn(_)) && !leases_in(op).is_empty();
    let call = invocation.v3().filter(|call| call.user.is_some());
    call.filter(|call| matches!(&call.request, Request::Kv(op) if has_leases(op)))
}

fn require(is_allowed: bool) -> Result<(), Denial> {
    if is_allowed {
        Ok(())
    } else {
        Err(Denial::Forbidden)
    }
}

fn allows_call(rights: Rights<'_>, user: Option<&str>, request: &Request) -> bool {
    let Request::Kv(op) = request else {
        let is_administrative = matches!(
            request,
            Request::Compact(_) | Request::HashKv(_) | Request::Import { .. }
        );
        return !is_administrative || rights.is_root(user);
    };
    allows_op(&|write, keys| rights.allows(user, write, keys), op)
}

/// Whether `allows(is_write, keys)` permits every branch of `op`.
fn allows_op(allows: &dyn Fn(bool, &KeyRange) -> bool, op: &Op) -> bool {
    let writes =
        |keys: &KeyRange, prev_kv: bool| allows(true, keys) && (!prev_kv || allows(false, keys));
    match op {
        Op::Range(range) => allows(false, &range.keys),
        Op::Put(put) => writes(&single(&put.key), put.prev_kv),
        Op::Delete(delete) => writes(&delete.keys, delete.prev_kv),
        Op::Txn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure);
            txn.compare.iter().all(|it| allows(false, &it.keys))
                && ops.all(|op| allows_op(allows, op))
        }
    }
}

/// Whether a write leaves a directory at its path, or `None` if it keeps the existing kind of node.
fn creates_directory(operation: &Operation) -> Option<bool> {
    if let Operation::Put(put) = operation {
        return (put.when != When::Exists).then_some(put.content == Content::Directory);
    }
    matches!(operation, Operation::Append(_)).then_some(true)
}

fn sets_directory_ttl(operation: &Operation) -> bool {
    let Operation::Put(put) = operation else {
        return matches!(operation, Operation::Append(it) if it.ttl.is_some() && it.value.is_none());
    };
    let has_value = matches!(&put.content, Content::Value(value) if !value.is_empty());
    put.ttl.is_some() && !has_value && creates_directory(operation) != Some(false)
}
