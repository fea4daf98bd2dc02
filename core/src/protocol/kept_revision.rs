//! Lets the log entry that creates the token secret (the key that signs login tokens) leave
//! [`Auth::revision`] unchanged. That is etcd's auth revision, and raising it outdates every token
//! issued so far.
//!
//! The revision normally equals [`Auth::changed`], which every auth entry sets to its own log
//! index. This entry must set it too, because members of earlier releases do, and all members must
//! compute the same state. The earlier revision is therefore appended to the secret, which those
//! releases store as opaque bytes. The leader adds the entry's index when it appends the entry, so
//! a secret is `random bytes, "revision", kept revision, entry index`.
//!
//! A token that a change has outdated must stay outdated. The kept revision therefore counts only
//! while [`Auth::changed`] equals the index in the secret. For example, a secret created at index
//! 90 keeps revision 40, and a role change at index 95 raises the revision to 95, whichever release
//! proposes it. A leader of an older release leaves the index in the secret at zero, which never
//! matches, so the revision rises as usual.
//!
//! [`Auth::revision`]: crate::store::Auth::revision
//! [`Auth::changed`]: crate::store::Auth::changed

use alloc::sync::Arc;

use super::{AuthEdit, Operation, Payload, RevisionAnchor, Value};
use crate::ids::Index;

/// Separates the random bytes of a secret from the suffix.
const TAG: &[u8] = b"revision";

#[derive(Clone, Copy)]
pub(crate) struct KeptRevision<'a> {
    random: &'a [u8],
    pub(crate) revision: u64,
    pub(crate) entry: Index,
}

impl<'a> KeptRevision<'a> {
    pub(crate) fn parse(secret: &'a [u8]) -> Option<Self> {
        let (rest, entry) = secret.split_last_chunk()?;
        let (rest, revision) = rest.split_last_chunk()?;
        Some(Self {
            random: rest.strip_suffix(TAG)?,
            revision: u64::from_be_bytes(*revision),
            entry: Index(u64::from_be_bytes(*entry)),
        })
    }

    fn to_edit(self) -> AuthEdit {
        let (revision, entry) = (self.revision.to_be_bytes(), self.entry.0.to_be_bytes());
        let secret = [self.random, TAG, &revision, &entry].concat();
        AuthEdit::TokenSecret(Value::new(&secret))
    }
}

impl AuthEdit {
    /// Sets the token secret, and keeps [`Auth::log_revision`](crate::store::Auth::log_revision) at
    /// `revision`. The command must be [admitted](super::Command::admitted) under the users and
    /// roles that have this revision, and must not change them.
    #[must_use]
    pub fn token_secret_keeping(revision: u64, random: &[u8]) -> Self {
        let entry = Index::ZERO;
        KeptRevision {
            random,
            revision,
            entry,
        }
        .to_edit()
    }
}

impl Payload {
    /// The payload as a leader appends it at the index `entry`: a token secret that keeps a
    /// revision gets that index, as does a [`RevisionAnchor`], and anything else is unchanged.
    pub(crate) fn appended_at(mut self, entry: Index) -> Self {
        if let Self::Command(command) = &mut self
            && matches!(command.operation, Operation::Authorize(_))
            && let Operation::Authorize(edits) = &mut Arc::make_mut(command).operation
        {
            for edit in edits {
                if let AuthEdit::TokenSecret(secret) = &*edit
                    && let Some(kept) = KeptRevision::parse(secret)
                {
                    *edit = KeptRevision { entry, ..kept }.to_edit();
                } else if let AuthEdit::Grants(role, grants) = &*edit
                    && role == RevisionAnchor::HOLDER
                    && let Some(anchor) = RevisionAnchor::parse(grants)
                {
                    *edit = RevisionAnchor { entry, ..anchor }.to_edit();
                }
            }
        }
        self
    }
}
