//! Evaluates the permission rules of `docs/security.md` key by key, on the model's users and roles.

use std::collections::BTreeMap;

use quorate_core::Index;
use quorate_core::store::v3::{Call, KeyRange, MoveRole, MoveState, Op, Request};
use quorate_core::store::{Auth, AuthEdit, Grant, GuardedWrite, Path, Refusal, Value};

use super::{Model, Users};

#[derive(Clone, Debug, Default)]
pub(super) struct Grants {
    by_role: BTreeMap<String, Vec<Grant>>,
    refuses_guests: bool,
    pub(super) move_state: Option<MoveState>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Rights<'a> {
    pub users: &'a Users,
    grants: &'a Grants,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AllowedKinds {
    pub key: bool,
    pub directory: bool,
}

/// A key range: its first key, and its exclusive end if it has one.
type Span = (Vec<u8>, Option<Vec<u8>>);

/// Converts etcd's `key` and `range_end`: an empty end means one key, and a zero byte no end.
fn span(key: &[u8], end: &[u8]) -> Span {
    let end = match end {
        [] => Some([key, b"\0"].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    };
    (key.to_vec(), end)
}

fn contains((first, end): &Span, key: &[u8]) -> bool {
    **first <= *key && end.as_ref().is_none_or(|end| *key < **end)
}

/// Whether `spans` cover all of `range`. An uncovered part would begin at the first key of `range`
/// or where a span ends, so only those keys are tested.
fn covers(spans: &[Span], range: &Span) -> bool {
    let ends = spans.iter().filter_map(|(_, end)| end.as_ref());
    let mut probes = ends.filter(|end| contains(range, end)).chain([&range.0]);
    probes.all(|key| spans.iter().any(|span| contains(span, key)))
}

/// The keys that a v2 pattern matches, or `None` if it does not start with a slash.
fn pattern_span(pattern: &str) -> Option<Span> {
    let pattern = if pattern == "*" { "/*" } else { pattern };
    let Some(prefix) = pattern.strip_prefix('/')?.strip_suffix('*') else {
        return Some(span(pattern.as_bytes(), b""));
    };
    let first = format!("/{prefix}").into_bytes();
    let mut end = first.clone();
    // A prefix ends where its last byte is one higher: `/a/*` is the range from `/a/` to `/a0`.
    *end.last_mut()? += 1;
    Some((first, Some(end)))
}

impl Grants {
    pub(super) fn edited(&self, edits: &[AuthEdit]) -> Self {
        let mut next = self.clone();
        for edit in edits {
            match edit {
                AuthEdit::Grants(role, list) => {
                    drop(next.by_role.insert(role.clone(), list.clone()))
                }
                AuthEdit::Role(role, None) => drop(next.by_role.remove(role)),
                AuthEdit::GuestAccess(is_allowed) => next.refuses_guests = !is_allowed,
                AuthEdit::Enabled(_)
                | AuthEdit::User(..)
                | AuthEdit::Role(..)
                | AuthEdit::TokenSecret(_) => {}
            }
        }
        next
    }
}

/// In these methods, the user `None` is a v2 guest.
impl<'a> Rights<'a> {
    pub(crate) fn matches(self, auth: &Auth) -> bool {
        let users = auth.users().iter().map(|(name, user)| (name, &**user));
        let roles = auth.roles().iter().map(|(name, role)| (name, &**role));
        let granted = |role| self.grants.by_role.get(role).map_or(&[][..], Vec::as_slice);
        let mut names = self.users.roles.keys().chain(self.grants.by_role.keys());
        auth.is_enabled() == self.users.enabled
            && auth.admits_guests() != self.grants.refuses_guests
            && users.eq(&self.users.users)
            && roles.eq(&self.users.roles)
            && names.all(|role| auth.grants(role) == granted(role))
    }

    /// Whether a move lets a v3 write through. A replayed one names an `epoch`. A copy takes only
    /// those of its own epoch, and any other cluster only the writes of clients.
    pub(crate) fn move_allows(self, epoch: Option<u64>) -> bool {
        match self.grants.move_state {
            Some(state) if state.role == MoveRole::Copy => epoch == Some(state.epoch),
            Some(_) | None => epoch.is_none(),
        }
    }

    pub(crate) fn is_root(self, user: Option<&str>) -> bool {
        let is_root = |name| name == "root" || self.roles(user).contains(&"root");
        !self.users.enabled
            || user.is_some_and(|it| self.users.users.contains_key(it) && is_root(it))
    }

    /// Whether patterns and grants allow a v3 access to a whole range.
    pub(crate) fn allows(self, user: Option<&str>, write: bool, keys: &KeyRange) -> bool {
        let mut spans = self.granted(user, write);
        spans.extend(self.patterns(user, write).filter_map(pattern_span));
        self.is_root(user) || covers(&spans, &span(&keys.key, &keys.end))
    }

    /// `raw_path` is the path as the client sent it.
    pub(crate) fn allowed_kinds(
        self,
        user: Option<&str>,
        write: bool,
        raw_path: &[u8],
        recursive: bool,
    ) -> AllowedKinds {
        let matches = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => raw_path.starts_with(prefix.as_bytes()),
            // An exact pattern does not allow a user's recursive request, but does allow a guest's.
            None => pattern.as_bytes() == raw_path && (!recursive || user.is_none()),
        };
        if self.is_root(user) || self.patterns(user, write).any(matches) {
            return AllowedKinds {
                key: true,
                directory: true,
            };
        }
        // Otherwise a v3 grant must cover the path itself (for a key) or everything below it (for a
        // directory). A write needs read access as well.
        let is_granted = |keys: KeyRange| {
            covers(&self.granted(user, write), &span(&keys.key, &keys.end))
                && self.allows(user, false, &keys)
        };
        let path = raw_path.strip_suffix(b"/").unwrap_or(raw_path);
        AllowedKinds {
            key: is_granted(single(path)),
            directory: is_granted(prefix_of(path)),
        }
    }

    fn roles(self, user: Option<&str>) -> Vec<&'a str> {
        let Some(name) = user else {
            return Vec::from_iter((!self.grants.refuses_guests).then_some("guest"));
        };
        let user = self.users.users.get(name).into_iter();
        let roles = user.flat_map(|user| user.roles.iter().flatten());
        roles.map(String::as_str).collect()
    }

    fn patterns(self, user: Option<&str>, write: bool) -> impl Iterator<Item = &'a str> {
        let roles = self.roles(user).into_iter();
        roles
            .filter_map(move |name| self.users.roles.get(name))
            .flat_map(move |role| if write { &role.write } else { &role.read })
            .flatten()
            .map(String::as_str)
    }

    fn granted(self, user: Option<&str>, write: bool) -> Vec<Span> {
        let roles = self.roles(user).into_iter();
        roles
            .filter(|&role| self.users.roles.contains_key(role))
            .filter_map(|role| self.grants.by_role.get(role))
            .flatten()
            .filter(|grant| if write { grant.write } else { grant.read })
            .map(|grant| span(&grant.key, &grant.range_end))
            .collect()
    }
}

pub(crate) fn single(key: &[u8]) -> KeyRange {
    KeyRange::new(key, b"")
}

/// The keys that queue for the lock `name`: all with the prefix `name/` (`0` follows `/` in ASCII).
pub(crate) fn prefix_of(name: &[u8]) -> KeyRange {
    KeyRange::new(&[name, b"/"].concat(), &[name, b"0"].concat())
}

impl Model {
    pub(crate) fn rights(&self, at: Index) -> Rights<'_> {
        let mut versions = self.rights_since(at);
        versions.next().expect("the first version is at index 0")
    }

    /// The permissions in force after the entry `at`, and all later versions.
    pub(crate) fn rights_since(&self, at: Index) -> impl Iterator<Item = Rights<'_>> {
        self.rights_from(self.users.partition_point(|it| it.changed <= at))
    }

    /// The permissions in force when `revision` was written, and all later versions.
    pub(crate) fn rights_since_revision(&self, revision: i64) -> impl Iterator<Item = Rights<'_>> {
        let is_earlier = |it: &Users| self.v3.revision_at(it.changed) < revision;
        self.rights_from(self.users.partition_point(is_earlier).max(1))
    }

    /// The versions from the `count`th on, counting from 1.
    fn rights_from(&self, count: usize) -> impl Iterator<Item = Rights<'_>> {
        let versions = self.users.iter().zip(&self.grants).skip(count - 1);
        versions.map(|(users, grants)| Rights { users, grants })
    }

    /// Whether `user` may read or write every key of a lease. Here `None` is unrestricted.
    pub(crate) fn may_use_lease(
        &self,
        at: Index,
        user: Option<&str>,
        write: bool,
        id: i64,
    ) -> bool {
        let allows = |key: &Value| self.rights(at).allows(user, write, &single(key));
        let keys = || self.v3.attached(self.v3.revision_at(at), id);
        user.is_none() || keys().iter().all(allows)
    }

    /// Whether a read of leases is denied, because the user may not read an attached key.
    pub(crate) fn forbids_read(&self, at: Index, call: &Call) -> bool {
        let is_forbidden_lease = |id| !self.may_use_lease(at, call.user.as_deref(), false, id);
        matches!(call.request, Request::TimeToLive { id, keys: true } if is_forbidden_lease(id))
            || call.request == Request::Leases
                && self.v3.leases(at).any(|(id, _)| is_forbidden_lease(id))
    }

    /// Whether the current write is denied because of a key that the user may not write: one
    /// attached to its lease, or a v2 key that it would shadow.
    pub(super) fn forbids_write(&self, call: &Call) -> bool {
        let (at, user) = (self.applied(), call.user.as_deref());
        let hides_protected_key = |ancestor: Path| {
            self.node(&ancestor)
                .is_some_and(|node| node.value.is_some())
                && self.written_by_v2.contains(ancestor.as_key())
                && !self.rights(at).allows(user, true, &single(&ancestor))
        };
        let is_forbidden = |op: &Op| {
            let Op::Put(put) = op else { return false };
            !self.may_use_lease(at, user, true, put.lease)
                || Path::new(&put.key).is_some_and(|it| it.ancestors().any(hides_protected_key))
        };
        match (user, &call.request) {
            (Some(_), Request::Kv(op)) => {
                let selected = self.v3.selected_ops(self.v3.revision, op);
                selected.into_iter().any(is_forbidden)
            }
            (_, &Request::Revoke(id)) => !self.may_use_lease(at, user, true, id),
            _ => false,
        }
    }

    /// Refuses a write that is permitted only on a directory or only on a key, at the other kind.
    pub(super) fn check_guard(&self, directory: bool, write: &GuardedWrite) -> Result<(), Refusal> {
        let path = match write {
            GuardedWrite::Put(put) => &put.path,
            GuardedWrite::Delete(delete) => &delete.path,
        };
        match self.node(path).map(|node| node.value.is_none()) {
            Some(false) if directory => Err(Refusal::NotADirectory(path.clone())),
            Some(true) if !directory => Err(Refusal::NotAKey(Some(path.clone()))),
            Some(_) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_cover_a_range_only_without_a_gap() {
        let range = span(b"a", b"c");
        assert!(covers(&[span(b"a", b"b"), span(b"b", b"\0")], &range));
        assert!(!covers(&[span(b"a", b""), span(b"b", b"\0")], &range));
        assert!(!covers(&[span(b"b", b"c")], &range));
        assert_eq!(pattern_span("/a/*"), Some(span(b"/a/", b"/a0")));
        assert_eq!(pattern_span("raw*"), None);
    }
}
