//! Refuses an import that would let a client read or write a key that the source denies it.
//!
//! Users and roles are not copied, and the target applies its own to both APIs. Its guest role or
//! its v2 patterns can therefore reach keys that were out of their reach in etcd's v3 store.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_backup::tree::Tree;
use quorate_core::store::{Access, Auth, NodeKinds, Path, hidden};
use quorate_util::text::counted;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::output;
use crate::policy::{Policy, user_name};

const OVERRIDE: &str = "or pass --allow-wider-access";

const FINDINGS_MAX: usize = 5;

pub(super) struct AccessCheck {
    source: Policy,
    /// If its rules could not all be read, it is assumed to allow everything.
    target: Policy,
    /// The target's users whose access is compared, by name. A guest is the user `None`.
    users: Vec<String>,
}

impl AccessCheck {
    pub(super) async fn new(source: Policy, target: &Client) -> Result<Option<Self>> {
        if !source.restricts() {
            return Ok(None);
        }
        let importer = user_name(target.options());
        let mut target = Policy::read(target, &[]).await?;
        if !target.is_complete {
            target.auth = Arc::default();
        }
        // The target's administrators are skipped, because they can grant themselves any access.
        let is_administrator =
            |name: &str| name == Auth::ROOT || Some(name) == importer && target.auth.is_root(name);
        let users = target.auth.users().keys();
        let users = users.filter(|name| target.auth.is_enabled() && !is_administrator(name));
        Ok(Some(Self {
            users: users.cloned().collect(),
            source,
            target,
        }))
    }

    pub(super) fn without_users(self) -> Self {
        Self {
            users: Vec::new(),
            ..self
        }
    }

    pub(super) const fn knows_target(&self) -> bool {
        self.target.is_complete
    }

    pub(super) fn check<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> Result<()> {
        let findings = self.findings(keys);
        if findings.is_empty() {
            return Ok(());
        }
        if !self.knows_target() {
            return Err(Error::new(format!(
                "the source restricts access, and only root can check that this cluster does too. \
                 Import with --username root, {OVERRIDE}"
            )));
        }
        let mut fixes = Vec::new();
        if self.source.needs_certificate && !self.target.needs_certificate {
            fixes.push("require client certificates here too");
        }
        if !self.target.auth.is_enabled() {
            fixes.push("create the users and run `quoratectl --api v3 auth enable`");
        } else if findings.keys().any(Option::is_none) {
            fixes.push("turn guests off with `quoratectl --api v3 --user root auth enable`");
        }
        if findings.keys().any(Option::is_some) {
            fixes.push("narrow the roles of these users");
        }
        if !self.source.is_complete {
            fixes.push("read the source as root, so that all its permissions are known");
        }
        let mut listed: Vec<_> = findings.values().take(FINDINGS_MAX).cloned().collect();
        if findings.len() > FINDINGS_MAX {
            listed.push(counted(findings.len() - FINDINGS_MAX, "more user"));
        }
        Err(Error::new(format!(
            "the import would widen access: unlike in the source, {}. First {}; {OVERRIDE}",
            listed.join("; "),
            fixes.join(", or ")
        )))
    }

    /// One example for each client that gains access.
    fn findings<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a [u8]>,
    ) -> BTreeMap<Option<&str>, String> {
        let loses_certificates = self.source.needs_certificate && !self.target.needs_certificate;
        // One comparison for each client's reads, and one for its writes: its access in the target,
        // and in the source as that user and as a guest. A comparison ends at its first example.
        let mut comparisons = Vec::new();
        for user in self.users.iter().map(|name| Some(&**name)).chain([None]) {
            for write in [false, true] {
                let right = |policy, user| Permission::new(policy, user, write);
                let sources = [user, None].map(|user| right(&self.source, user));
                comparisons.push((right(&self.target, user), sources));
            }
        }
        let mut findings = BTreeMap::new();
        for key in keys {
            let path = Path::new(key);
            let parent = path.as_ref().and_then(Path::parent);
            let key = Key {
                name: key,
                path: path.as_ref().zip(parent.as_ref()),
            };
            comparisons.retain_mut(|(target, sources)| {
                let user = target.user;
                // The source refused a client without a certificate, whatever its roles allow.
                let was_refused = user.is_none() && loses_certificates;
                let gains = (was_refused || !sources.iter_mut().any(|right| right.covers(key)))
                    && target.covers(key);
                if gains {
                    findings.entry(user).or_insert_with(|| target.describe(key));
                }
                !gains
            });
        }
        findings
    }
}

pub(super) fn values(nodes: &Tree) -> impl Iterator<Item = &[u8]> {
    let keys = nodes.iter().filter(|(_, entry)| entry.value.is_some());
    keys.map(|(path, _)| &**path)
}

pub(super) fn note_nothing_changed(error: Error) -> Error {
    Error::new(format!("{error}. Nothing was changed"))
}

#[derive(Clone, Copy)]
struct Key<'a> {
    name: &'a [u8],
    /// Its path and its parent's, if v2 can name it.
    path: Option<(&'a Path, &'a Path)>,
}

struct Permission<'a> {
    policy: &'a Policy,
    user: Option<&'a str>,
    write: bool,
    /// The last result of [`Self::covers_children`]. Keys are sorted, so it often repeats.
    last_directory: Option<(Path, bool)>,
}

impl<'a> Permission<'a> {
    const fn new(policy: &'a Policy, user: Option<&'a str>, write: bool) -> Self {
        Self {
            policy,
            user,
            write,
            last_directory: None,
        }
    }

    fn covers(&mut self, key: Key<'_>) -> bool {
        let auth = &self.policy.auth;
        let through_v3 = self.user.is_some_and(|user| {
            let permissions = auth.permissions(Some(user));
            match self.write {
                true => permissions.can_write(key.name, b""),
                false => permissions.can_read(key.name, b""),
            }
        });
        if !auth.is_enabled() || through_v3 {
            return true;
        }
        let Some((path, parent)) = key.path.filter(|_| self.policy.serves_v2) else {
            return false;
        };
        // v2 reaches a key through a request for a directory above it, or for the key itself. A
        // recursive delete includes hidden keys, but a listing does not.
        let is_reached = self.write || !hidden(path.name());
        is_reached && self.covers_children(parent) || self.allows(path, false, |kinds| kinds.key)
    }

    /// Whether a v2 listing or recursive delete reaches the keys directly below `parent`.
    fn covers_children(&mut self, parent: &Path) -> bool {
        if let Some((last, result)) = &self.last_directory
            && last == parent
        {
            return *result;
        }
        let mut directories = std::iter::once(parent.clone()).chain(parent.ancestors());
        let result = directories.any(|directory| {
            // The root cannot be deleted, and a listing does not descend into hidden directories.
            let is_reached = match self.write {
                true => !directory.is_root(),
                false => !parent.below(&directory).is_some_and(hidden),
            };
            let recursive = self.write || directory != *parent;
            is_reached && self.allows(&directory, recursive, |kinds| kinds.directory)
        });
        self.last_directory = Some((parent.clone(), result));
        result
    }

    /// Whether the client's roles allow a v2 request for `path`, as the kind of node that
    /// `is_sufficient` selects. v2 matches patterns against a path as the client spells it, so it
    /// is tried with and without a final slash.
    fn allows(&self, path: &Path, recursive: bool, is_sufficient: fn(NodeKinds) -> bool) -> bool {
        let with_slash = [path.strip_suffix(b"/").unwrap_or(path), b"/"].concat();
        [&**path, &with_slash].into_iter().any(|key| {
            let access = Access {
                key,
                write: self.write,
                recursive,
            };
            is_sufficient(self.policy.auth.allowed_kinds(self.user, access))
        })
    }

    fn describe(&self, key: Key<'_>) -> String {
        let client = match self.user {
            Some(name) => format!("the user {}", output::printable(name)),
            None => "clients without credentials".to_owned(),
        };
        let verb = if self.write { "write" } else { "read" };
        let key = key.name.escape_ascii().to_string();
        format!("{client} could {verb} {key:.200}")
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::store::{AuthEdit, Grant, Role};

    use super::*;
    use crate::policy::user_edit;

    fn patterns(name: &str, read: &[&str], write: &[&str]) -> Policy {
        let list = |patterns: &[&str]| Some(patterns.iter().map(|&it| it.to_owned()).collect());
        let role = Role {
            read: list(read),
            write: list(write),
        };
        Policy::new(&[
            AuthEdit::Enabled(true),
            AuthEdit::Role(name.into(), Some(role)),
            user_edit(name.into(), vec![name.into()]),
        ])
    }

    fn widens(source: &Policy, target: &Policy, key: &str) -> bool {
        let check = AccessCheck {
            source: source.clone(),
            target: target.clone(),
            users: vec!["app".into()],
        };
        check.check([key.as_bytes()]).is_err()
    }

    #[test]
    fn every_way_in_which_a_pattern_reaches_a_key_counts() {
        let closed = patterns("other", &[], &[]);
        for (name, read, write, key, expected) in [
            ("guest", "/*", "", "/a", true),
            ("guest", "/*", "", "not-a-path", false),
            ("guest", "/*", "", "/not//a-path", false),
            ("app", "/*", "", "/not//a-path", true),
            ("app", "/a/*", "", "/a", true),
            ("app", "/a/*", "", "/ab", false),
            ("app", "/a", "", "/a/b", true),
            ("app", "/a", "", "/a/_hidden", false),
            ("app", "/a", "", "/a/b/c", false),
            ("guest", "/", "", "/a/b/c", true),
            ("guest", "/", "", "/a/_b/c", false),
            ("guest", "", "/a", "/a/_b/c", true),
            ("guest", "", "/", "/a/b", false),
        ] {
            let target = patterns(name, &[read], &[write]);
            assert_eq!(widens(&closed, &target, key), expected, "{name} {key}");
            assert!(!widens(&target, &target, key), "{name} {key}");
        }
    }

    #[test]
    fn a_v3_grant_in_the_source_excuses_only_its_range_and_mode() {
        let mut source = patterns("app", &[], &[]);
        let grant = Grant::new(b"/a/", b"/a0", true, false);
        source.auth = (source.auth).edited(&[AuthEdit::Grants("app".into(), vec![grant])]);
        source.serves_v2 = false;
        assert!(!widens(&source, &patterns("app", &["/a/*"], &[]), "/a/b"));
        assert!(widens(&source, &patterns("app", &["/a/*"], &[]), "/a"));
        assert!(widens(&source, &patterns("app", &[], &["/a/*"]), "/a/b"));
    }

    #[test]
    fn a_required_certificate_must_be_kept_or_replaced_by_authentication() {
        let open = Policy::new(&[]);
        let certified = Policy {
            needs_certificate: true,
            ..open.clone()
        };
        assert!(widens(&certified, &open, "/a"));
        assert!(widens(&certified, &patterns("guest", &["/*"], &[]), "/a"));
        assert!(!widens(&certified, &certified, "/a"));
        assert!(!widens(&certified, &patterns("app", &["/*"], &[]), "/a"));
        assert!(widens(&patterns("app", &["/*"], &[]), &certified, "/a"));
    }
}
