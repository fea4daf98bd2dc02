//! Replays etcd's permission checks, and its changes to users and roles.
//!
//! etcd's log also holds the requests that it refused, so an import must repeat each decision. The
//! auth revision counts the changes to users and roles. A request's header has the auth revision at
//! which it was admitted, and etcd refuses the request if that is stale.

use std::error::Error;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_core::store::{Auth, Permissions};
use quorate_proto as pb;
use quorate_proto::request_op::Request as Op;

use super::accounts::{Accounts, bcrypt_hash};
use super::proto::{AuthCommand, RequestHeader, V3Command};
use super::schema::{Role, User};
use super::v3_store::V3Store;

/// The error for a request whose result depends on the patch release of etcd 3.6 or earlier. The
/// files do not record that release, so such an entry cannot be replayed.
const AMBIGUOUS: &str = "some versions of etcd accept this request and others refuse it. The safe \
    way is to restore a snapshot from a member that is still running. Otherwise copy the \
    directory, start etcd, write any key, and stop it cleanly. Warning: when etcd 3.6 or earlier \
    starts, it may apply a transaction that it had refused, which changes the data. etcd 3.7 \
    does not, and can start on the data of 3.6, but it decides this request by its own rules";

pub(super) fn permits(
    store: &V3Store,
    header: &RequestHeader,
    command: &V3Command,
) -> Result<bool, &'static str> {
    let accounts = &store.accounts;
    if !accounts.is_enabled {
        return Ok(true);
    }
    let user = accounts.users.get(&header.user);
    let auth = accounts.permissions_of(&header.user);
    let check = Check {
        store,
        permissions: (user.is_some() && header.auth_revision >= accounts.revision)
            .then(|| auth.permissions(Some(&header.user))),
    };
    Ok(match command {
        V3Command::Put(put) => check.put(put),
        V3Command::Delete(delete) => check.delete(delete),
        // Decide by the strict rules of recent versions, then by the lax ones of older versions. If
        // only the lax rules allow it, the outcome is known only for 3.7, which is strict.
        V3Command::Txn(txn) => match (check.txn(txn, true), check.txn(txn, false)) {
            (false, true) if !store.is_3_7() => return Err(AMBIGUOUS),
            (is_allowed, _) => is_allowed,
        },
        // The leader revokes an expired lease as root.
        V3Command::Revoke(revoke) => match check.lease(revoke.id) {
            // For root, the check fails only if the lease has keys and the request's auth revision
            // is stale. Recent versions allow that, and older ones refuse it.
            false if user.is_some_and(is_root) => {
                if !store.is_3_7() {
                    return Err(AMBIGUOUS);
                }
                true
            }
            is_allowed => is_allowed,
        },
        V3Command::Compact(_) | V3Command::Grant(_) | V3Command::Alarm(_) => true,
    })
}

struct Check<'a> {
    store: &'a V3Store,
    /// `None` if the user is unknown, or was admitted before the last change to users or roles.
    permissions: Option<Permissions<'a>>,
}

impl Check<'_> {
    fn read(&self, key: &[u8], end: &[u8]) -> bool {
        self.permissions.is_some_and(|it| it.can_read(key, end))
    }

    fn write(&self, key: &[u8], end: &[u8]) -> bool {
        self.permissions.is_some_and(|it| it.can_write(key, end))
    }

    /// Whether the user may use or revoke this lease, which needs write access to all its keys.
    fn lease(&self, id: i64) -> bool {
        self.permissions.is_some_and(Permissions::is_root)
            || self.store.keys_of(id).all(|key| self.write(key, b""))
    }

    fn put(&self, put: &pb::PutRequest) -> bool {
        self.write(&put.key, b"")
            && self.lease(put.lease)
            && (!put.prev_kv || self.read(&put.key, b""))
    }

    fn delete(&self, delete: &pb::DeleteRangeRequest) -> bool {
        self.write(&delete.key, &delete.range_end)
            && (!delete.prev_kv || self.read(&delete.key, &delete.range_end))
    }

    /// Whether the transaction is allowed. `strict` selects the rules of recent etcd versions,
    /// which also check nested transactions, and a put's lease and `prev_kv`.
    fn txn(&self, txn: &pb::TxnRequest, strict: bool) -> bool {
        let mut ops = txn.success.iter().chain(&txn.failure);
        let may_compare = |compare: &pb::Compare| self.read(&compare.key, &compare.range_end);
        txn.compare.iter().all(may_compare)
            && ops.all(|op| match &op.request {
                Some(Op::RequestRange(range)) => self.read(&range.key, &range.range_end),
                Some(Op::RequestPut(put)) if strict => self.put(put),
                Some(Op::RequestPut(put)) => self.write(&put.key, b""),
                Some(Op::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Op::RequestTxn(nested)) => !strict || self.txn(nested, strict),
                None => true,
            })
    }
}

pub(super) fn change(
    store: &mut V3Store,
    header: &RequestHeader,
    command: AuthCommand,
) -> Result<(), Box<dyn Error>> {
    let (checks_ranges, accounts) = (store.is_3_7(), &mut store.accounts);
    if accounts.is_enabled && !accounts.users.get(&header.user).is_some_and(is_root) {
        return Ok(());
    }
    let Accounts {
        is_enabled,
        users,
        roles,
        ..
    } = accounts;
    let was_enabled = *is_enabled;
    // While authentication is on, the root user and the root role cannot be removed.
    let is_protected = |name: &str| was_enabled && name == Auth::ROOT;
    // Each arm applies its change, and yields whether etcd raises the auth revision for it.
    let is_new_revision = match command {
        AuthCommand::Enable(_) => {
            *is_enabled |= users.get(Auth::ROOT).is_some_and(is_root);
            false
        }
        AuthCommand::Disable(_) => std::mem::take(is_enabled),
        AuthCommand::UserAdd(add) if !add.name.is_empty() && !users.contains_key(&add.name) => {
            let mut user = User {
                name: add.name.clone(),
                options: add.options,
                ..User::default()
            };
            set_password(&mut user, &add.password, &add.hashed_password)?;
            users.insert(add.name, user);
            true
        }
        AuthCommand::UserDelete(delete) => {
            !is_protected(&delete.name) && users.remove(&delete.name).is_some()
        }
        AuthCommand::ChangePassword(change) => (users.get_mut(&change.name))
            .map(|user| set_password(user, &change.password, &change.hashed_password))
            .transpose()?
            .is_some(),
        AuthCommand::GrantRole(grant) => {
            let exists = grant.role == Auth::ROOT || roles.contains_key(&grant.role);
            let user = users.get_mut(&grant.user);
            let user = user.filter(|user| exists && !user.roles.contains(&grant.role));
            user.is_some_and(|user| {
                user.roles.push(grant.role);
                user.roles.sort();
                true
            })
        }
        AuthCommand::RevokeRole(revoke) => {
            let user = users.get_mut(&revoke.name);
            !(is_protected(&revoke.name) && revoke.role == Auth::ROOT)
                && user.is_some_and(|user| remove(&mut user.roles, |role| *role == revoke.role))
        }
        AuthCommand::RoleAdd(add) if !add.name.is_empty() && !roles.contains_key(&add.name) => {
            let role = Role {
                name: add.name.clone(),
                permissions: Vec::new(),
            };
            roles.insert(add.name, role);
            true
        }
        AuthCommand::RoleDelete(delete)
            if !is_protected(&delete.role) && roles.contains_key(&delete.role) =>
        {
            roles.remove(&delete.role);
            for user in users.values_mut() {
                user.roles.retain(|role| *role != delete.role);
            }
            true
        }
        AuthCommand::GrantPermission(grant) => (roles.get_mut(&grant.name).zip(grant.perm))
            .filter(|(_, permission)| !(checks_ranges && is_empty_range(permission)))
            .map(|(role, permission)| grant_permission(role, permission))
            .transpose()?
            .is_some(),
        AuthCommand::RevokePermission(revoke) => roles.get_mut(&revoke.role).is_some_and(|role| {
            remove(&mut role.permissions, |it| {
                (&it.key, &it.range_end) == (&revoke.key, &revoke.range_end)
            })
        }),
        AuthCommand::UserAdd(_) | AuthCommand::RoleAdd(_) | AuthCommand::RoleDelete(_) => false,
    };
    accounts.revision = accounts.revision.saturating_add(is_new_revision.into());
    Ok(())
}

fn is_root(user: &User) -> bool {
    user.roles.iter().any(|role| role == Auth::ROOT)
}

/// etcd 3.4 logs the password itself, and later versions its hash in base64.
fn set_password(user: &mut User, plain: &str, hashed: &str) -> Result<(), Box<dyn Error>> {
    user.password = match (plain, hashed) {
        _ if user.has_no_password() => String::new(),
        ("", "") => String::new(),
        (plain, "") => bcrypt_hash(plain.as_bytes())?,
        (_, hashed) => String::from_utf8(STANDARD.decode(hashed)?)?,
    };
    Ok(())
}

fn is_empty_range(permission: &pb::Permission) -> bool {
    let (key, end) = (&permission.key, &permission.range_end);
    key.is_empty() || !matches!(**end, [] | [0]) && end <= key
}

fn grant_permission(role: &mut Role, new: pb::Permission) -> Result<(), &'static str> {
    if is_empty_range(&new) {
        return Err(AMBIGUOUS);
    }
    // etcd compares only the first permission that starts at this key.
    let first = role.permissions.iter_mut().find(|old| old.key == new.key);
    match first.filter(|old| old.range_end == new.range_end) {
        Some(old) => *old = new,
        None => {
            role.permissions.push(new);
            role.permissions.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
    Ok(())
}

fn remove<T>(items: &mut Vec<T>, is_unwanted: impl Fn(&T) -> bool) -> bool {
    items.extract_if(.., |item| is_unwanted(item)).count() > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_an_ambiguous_entry_gives_the_safe_way_first_and_warns_of_a_restart() {
        let advice = grant_permission(&mut Role::default(), pb::Permission::default()).unwrap_err();
        let parts = ["a snapshot", "start etcd", "it had refused", "3.7 does not"];
        let positions = parts.map(|part| advice.find(part).expect(part));
        assert!(positions.is_sorted(), "{advice}");
    }
}
