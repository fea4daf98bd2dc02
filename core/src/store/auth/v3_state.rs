//! The authentication state that came with the v3 API (cluster format 3): each role's grants,
//! whether guests are admitted, and the token secret.
//!
//! Each item is a system row with the `AuthEdit` that sets it, unless it has its default value.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use super::{Auth, AuthEdit, Grant, record};
use crate::encoding;
use crate::store::reserved::row;
use crate::store::tracker::ChangeTracker;
use crate::store::{KeyRow, Row, RowKey, Value};

const GRANTS_PREFIX: &[u8] = b"\0auth/grants/";
const NO_GUESTS: &[u8] = b"\0auth/no-guests";
const TOKEN_SECRET: &[u8] = b"\0auth/token-secret";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct V3State(BTreeMap<Value, Arc<AuthEdit>>);

impl V3State {
    pub(super) fn apply(&mut self, tracker: &mut ChangeTracker, edit: &AuthEdit) {
        let Some((name, has_row)) = target(edit) else {
            return;
        };
        let old = if has_row {
            self.0.insert(name.clone(), Arc::new(edit.clone()))
        } else {
            self.0.remove(&name)
        };
        let (old, new) = (old.as_deref().map(row), has_row.then(|| row(edit)));
        record(tracker, RowKey::Key(name), old, new);
    }

    /// Loads a saved row. `None` if it is malformed or repeated.
    pub(super) fn restore(&mut self, name: Value, row: &KeyRow) -> Option<Arc<AuthEdit>> {
        let edit = Arc::new(encoding::take(&row.value).ok()?);
        // The edit must be one that creates exactly this row.
        let is_valid = target(&edit)? == (name.clone(), true);
        (is_valid && self.0.insert(name, edit.clone()).is_none()).then_some(edit)
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        let items = self.0.iter();
        items.map(|(name, edit)| (RowKey::Key(name.clone()), row(&**edit)))
    }

    fn get(&self, name: &[u8]) -> Option<&AuthEdit> {
        self.0.get(name).map(Arc::as_ref)
    }
}

impl Auth {
    /// The v3 grants of a role.
    #[must_use]
    pub fn grants(&self, role: &str) -> &[Grant] {
        match self.v3.get(&grants_name(role)) {
            Some(AuthEdit::Grants(_, grants)) => grants,
            _ => &[],
        }
    }

    /// Whether v2 requests without credentials have the guest role.
    #[must_use]
    pub fn admits_guests(&self) -> bool {
        self.v3.get(NO_GUESTS).is_none()
    }

    /// The key that signs tokens.
    #[must_use]
    pub fn token_secret(&self) -> Option<&[u8]> {
        match self.v3.get(TOKEN_SECRET) {
            Some(AuthEdit::TokenSecret(secret)) => Some(secret),
            _ => None,
        }
    }
}

/// The name of the row that `edit` changes, and whether that row exists afterwards.
fn target(edit: &AuthEdit) -> Option<(Value, bool)> {
    Some(match edit {
        AuthEdit::Grants(role, grants) => (grants_name(role), !grants.is_empty()),
        AuthEdit::Role(role, None) => (grants_name(role), false),
        AuthEdit::GuestAccess(is_allowed) => (Value::new(NO_GUESTS), !is_allowed),
        AuthEdit::TokenSecret(_) => (Value::new(TOKEN_SECRET), true),
        AuthEdit::Enabled(false) => (Value::new(TOKEN_SECRET), false),
        AuthEdit::Enabled(true) | AuthEdit::User(..) | AuthEdit::Role(_, Some(_)) => return None,
    })
}

pub(in crate::store) fn grants_name(role: &str) -> Value {
    [GRANTS_PREFIX, role.as_bytes()].concat().into()
}
