//! Refuses a file that would lock out root or the caller, or whose rates would have no effect.

use std::collections::BTreeMap;

use quorate_core::store::Auth;

use super::file::Declaration;
use super::plan::PasswordChange;
use super::rules::{Rules, Subject};
use crate::output::printable;

/// A plan after which authentication is on.
pub(super) struct Outcome<'a> {
    pub(super) current: &'a Rules,
    pub(super) wanted: &'a Rules,
    pub(super) file: &'a Declaration,
    pub(super) passwords: &'a BTreeMap<String, PasswordChange>,
}

impl Outcome<'_> {
    /// Fails if the file sets a rate that would have no effect.
    pub(super) fn check_rates(&self) -> Result<(), String> {
        let is_exempt = |it: &Subject| matches!(it, Subject::User(it) if self.wanted.is_root(it));
        let mut limits = self.wanted.limits.iter();
        match limits.find(|(key, it)| is_exempt(key) && self.current.limits.get(key) != Some(it)) {
            Some((subject, _)) => Err(format!("{subject}: the role root is exempt from rates")),
            None => Ok(()),
        }
    }

    /// Fails if root or the caller would be locked out.
    pub(super) fn check_logins(
        &self,
        caller: Option<&str>,
        by_certificate: bool,
        reads_names: bool,
    ) -> Result<(), String> {
        let (current, wanted) = (self.current, self.wanted);
        if !wanted.is_root(Auth::ROOT) {
            return Err(
                "with authentication, the user root must exist and have the role root".into(),
            );
        }
        if !current.is_enabled {
            let logs_in =
                |name: &str| wanted.is_root(name) && self.file.passwords.contains_key(name);
            let has_login = match caller {
                Some(name) if !by_certificate => logs_in(name),
                Some(name) if reads_names && wanted.is_root(name) => true,
                Some(_) | None => self.file.passwords.keys().any(|it| logs_in(it)),
            };
            let name = printable(caller.filter(|_| !by_certificate).unwrap_or(Auth::ROOT));
            return has_login.then_some(()).ok_or(format!(
                "enabling authentication could lock you out. Give the user {name} a password-file \
                 and the role root, or use the certificate of a root user with quorate's \
                 --client-cert-auth"
            ));
        }
        // A token may be that of any root user.
        let may_be_caller =
            |name: &str| caller.is_none_or(|it| it == name) && current.is_root(name);
        for name in current.users.keys() {
            let is_recreated = self.passwords.get(name) == Some(&PasswordChange::Recreate);
            let shown = printable(name);
            if may_be_caller(name) && !wanted.is_root(name) {
                return Err(format!(
                    "it takes the role root from {shown}, which would lock you out; apply it as \
                     the user root"
                ));
            } else if is_recreated && (name == Auth::ROOT || may_be_caller(name)) {
                return Err(format!(
                    "{shown} was created without a password, so it would have to be deleted to get \
                     one, which would lock it out; remove its password from the file"
                ));
            }
        }
        Ok(())
    }
}
