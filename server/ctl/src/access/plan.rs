//! Computes the steps from a cluster's rules to those of a file.
//!
//! All steps that take a right away come first, then the passwords, and then all that give one. Up
//! to the passwords no user has more than before, and from there on none has more than afterwards.
//! So an old password never gets a new right, nor a new password an old one.
//!
//! The steps follow from the two states alone, so a second plan continues an interrupted one.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::store::{Allowance, Auth};

use super::file::{Declaration, exact_size};
use super::rules::{Mode, Permissions, Range, Rules, Subject, covers};
use crate::output::printable;

/// One request to the cluster. A user's name comes before that of its role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Disable,
    Enable,
    AddUser(String),
    DeleteUser(String),
    SetPassword(String),
    GrantRole(String, String),
    RevokeRole(String, String),
    AddRole(String),
    DeleteRole(String),
    Grant(String, Range, Mode),
    Revoke(String, Range, Mode),
    SetLimit(Subject, Allowance),
    RemoveLimit(Subject),
}

/// How a user gets the password that the file names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PasswordChange {
    InPlace,
    /// A user that was created without a password ignores a new one.
    Recreate,
}

pub(super) struct Planner<'a> {
    pub(super) current: &'a Rules,
    pub(super) wanted: &'a Rules,
    pub(super) passwords: &'a BTreeMap<String, PasswordChange>,
    /// The user with whose password the steps run.
    pub(super) caller: Option<&'a str>,
    /// Whether a grant to this role surely replaces its earlier permission on the same range. etcd
    /// may add a second one instead, and a v2 pattern stays.
    pub(super) can_replace: &'a dyn Fn(&str) -> bool,
}

/// The rules once `file` is applied. Fails if a user would get a role that does not exist.
pub(super) fn wanted(current: &Rules, file: &Declaration, prunes: bool) -> Result<Rules, String> {
    fn merge<K: Clone + Ord, V: Clone>(
        old: &BTreeMap<K, V>,
        declared: Option<&BTreeMap<K, V>>,
        prunes: bool,
    ) -> BTreeMap<K, V> {
        let kept = old.iter().filter(|_| !prunes || declared.is_none());
        let entries = kept.chain(declared.into_iter().flatten());
        entries.map(|it| (it.0.clone(), it.1.clone())).collect()
    }
    let roles = merge(&current.roles, file.roles.as_ref(), prunes);
    let mut users = current.users.clone();
    let is_deleted = |it: &String| current.roles.contains_key(it) && !roles.contains_key(it);
    for held in users.values_mut() {
        held.retain(|it| !is_deleted(it));
    }
    for (user, declared) in file.users.iter().flatten() {
        // Through v2, a user can hold a role that does not exist.
        let is_held = |role: &String| users.get(user).is_some_and(|it| it.contains(role));
        let is_known = |it: &&String| *it == Auth::ROOT || roles.contains_key(*it) || is_held(it);
        if let Some(role) = declared.iter().find(|it| !is_known(it)) {
            let (user, role) = (printable(user), printable(role));
            return Err(format!("the role {role} of user {user} is not declared"));
        }
    }
    Ok(Rules {
        is_enabled: file.is_enabled.unwrap_or(current.is_enabled),
        users: merge(&users, file.users.as_ref(), prunes),
        limits: merge(&current.limits, file.limits.as_ref(), prunes),
        roles,
    })
}

impl Planner<'_> {
    pub(super) fn steps(&self) -> Vec<Step> {
        let (current, wanted) = (self.current, self.wanted);
        let (mut first, mut middle, mut last) = (Vec::new(), Vec::new(), Vec::new());
        // The user root can be deleted only while authentication is off.
        first.extend((current.is_enabled && !wanted.is_enabled).then_some(Step::Disable));
        self.plan_limits(&mut first, &mut middle);
        self.plan_roles(&mut first, &mut last);
        self.plan_users(&mut first, &mut middle, &mut last);
        let dropped = missing(&current.roles, &wanted.roles).cloned();
        first.extend(dropped.map(Step::DeleteRole));
        last.extend((!current.is_enabled && wanted.is_enabled).then_some(Step::Enable));
        // The caller's password ends its login, and it has the root role before and afterwards.
        let is_own = |it: &mut Step| matches!(it, Step::SetPassword(it) if self.caller == Some(it));
        last.extend(middle.extract_if(.., is_own));
        [first, middle, last].concat()
    }

    fn plan_limits(&self, first: &mut Vec<Step>, middle: &mut Vec<Step>) {
        let (old, new) = (&self.current.limits, &self.wanted.limits);
        first.extend(missing(old, new).cloned().map(Step::RemoveLimit));
        let changed = new.iter().filter(|(key, it)| old.get(key) != Some(it));
        middle.extend(changed.map(|(subject, it)| Step::SetLimit(subject.clone(), *it)));
    }

    /// A step that changes no right by itself is placed so that a client keeps working while its
    /// range is widened or narrowed.
    fn plan_roles(&self, first: &mut Vec<Step>, last: &mut Vec<Step>) {
        let none = Permissions::new();
        for (name, new) in &self.wanted.roles {
            let old = self.current.roles.get(name);
            last.extend(old.is_none().then(|| Step::AddRole(name.clone())));
            let old = old.unwrap_or(&none);
            let is_replaced = |range: &Range, before: Mode| {
                let is_narrowed = |it| before.includes(it) && (self.can_replace)(name);
                (new.get(range)).is_some_and(|&it| it.includes(before) || is_narrowed(it))
            };
            for (range, &mode) in new.iter().filter(|(key, it)| old.get(key) != Some(it)) {
                let follows_revoke = old.get(range).is_some_and(|&it| !is_replaced(range, it));
                let is_early = !follows_revoke && covers(old, range, mode);
                let steps = if is_early { &mut *first } else { &mut *last };
                steps.push(Step::Grant(name.clone(), range.clone(), mode));
            }
            for (range, &mode) in old.iter().filter(|(key, it)| !is_replaced(key, **it)) {
                let is_late = !new.contains_key(range) && covers(new, range, mode);
                let steps = if is_late { &mut *last } else { &mut *first };
                steps.push(Step::Revoke(name.clone(), range.clone(), mode));
            }
        }
    }

    fn plan_users(&self, first: &mut Vec<Step>, middle: &mut Vec<Step>, last: &mut Vec<Step>) {
        let (current, none) = (&self.current.users, BTreeSet::new());
        let dropped = missing(current, &self.wanted.users).cloned();
        first.extend(dropped.map(Step::DeleteUser));
        for (name, new) in &self.wanted.users {
            let mut old = current.get(name);
            match self.passwords.get(name).filter(|_| old.is_some()) {
                Some(PasswordChange::InPlace) => middle.push(Step::SetPassword(name.clone())),
                Some(PasswordChange::Recreate) => {
                    first.push(Step::DeleteUser(name.clone()));
                    old = None;
                }
                None => {}
            }
            middle.extend(old.is_none().then(|| Step::AddUser(name.clone())));
            let old = old.unwrap_or(&none);
            let revoke = |role: &String| Step::RevokeRole(name.clone(), role.clone());
            first.extend(old.difference(new).map(revoke));
            let grant = |role: &String| Step::GrantRole(name.clone(), role.clone());
            last.extend(new.difference(old).map(grant));
        }
    }
}

/// The keys of `old` that `new` lacks.
pub(super) fn missing<'a, K: Ord, V>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    old.keys().filter(|it| !new.contains_key(it))
}

impl Step {
    /// A line of the difference from the `current` rules.
    pub(super) fn describe(&self, current: &Rules) -> String {
        match self {
            Self::Disable => "- authentication".to_owned(),
            Self::Enable => "+ authentication".to_owned(),
            Self::AddUser(user) => format!("+ user {}", printable(user)),
            Self::DeleteUser(user) => format!("- user {}", printable(user)),
            Self::SetPassword(user) => format!("~ user {}: password", printable(user)),
            Self::GrantRole(user, role) => printable(&format!("+ user {user}: role {role}")),
            Self::RevokeRole(user, role) => printable(&format!("- user {user}: role {role}")),
            Self::AddRole(role) => format!("+ role {}", printable(role)),
            Self::DeleteRole(role) => format!("- role {}", printable(role)),
            Self::Grant(role, keys, mode) => {
                let old = current.roles.get(role).and_then(|it| it.get(keys));
                let (sign, old) =
                    old.map_or(('+', String::new()), |it| ('~', format!(" (was {it})")));
                format!("{sign} role {}: {mode} {keys}{old}", printable(role))
            }
            Self::Revoke(role, keys, mode) => format!("- role {}: {mode} {keys}", printable(role)),
            Self::SetLimit(subject, new) => match current.limits.get(subject) {
                Some(old) => format!("~ {subject}: {} (was {})", amounts(new), amounts(old)),
                None => format!("+ {subject}: {}", amounts(new)),
            },
            Self::RemoveLimit(subject) => format!("- {subject}"),
        }
    }
}

fn amounts(limit: &Allowance) -> String {
    let amounts = [
        limit.bytes.map(exact_size),
        limit.keys.map(|it| format!("{it} keys")),
        limit.calls_per_second.map(|it| format!("{it} calls/s")),
        limit.bytes_per_second.map(|it| exact_size(it) + "/s"),
    ];
    Vec::from_iter(amounts.into_iter().flatten()).join(", ")
}
