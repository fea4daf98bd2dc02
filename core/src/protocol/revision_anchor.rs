//! Lets a restored or converted cluster continue at the auth revision of its source.
//!
//! A JWT from another issuer is valid until [`Auth::revision`] exceeds the one in its claims. That
//! revision follows the log index, which starts again in a new cluster, so tokens that the source
//! had ended would work again. An *anchor* says which revision one log index stands for, and the
//! revision rises with the index from there. For example, with revision 500 anchored at index 1, a
//! password change at index 7 raises it to 506.
//!
//! Release 0.6.0 loads no new kind of row, and must compute the same state. So the anchor is stored
//! as a grant that allows nothing, for a role that does not exist. Unlike the token secret, that
//! row is part of backups, and outlasts `auth disable`.
//!
//! [`Auth::revision`]: crate::store::Auth::revision

use alloc::vec;

use super::{AuthEdit, Grant};
use crate::ids::Index;

#[derive(Clone, Copy)]
pub(crate) struct RevisionAnchor {
    pub(crate) revision: u64,
    pub(crate) entry: Index,
}

impl RevisionAnchor {
    /// The role whose grant holds the anchor. No command line can spell this name.
    pub(crate) const HOLDER: &str = "\0revision";

    /// Decodes the grants of [`Self::HOLDER`].
    pub(crate) fn parse(grants: &[Grant]) -> Option<Self> {
        let (revision, entry) = grants.first()?.key.split_first_chunk()?;
        Some(Self {
            revision: u64::from_be_bytes(*revision),
            entry: Index(u64::from_be_bytes(entry.try_into().ok()?)),
        })
    }

    pub(crate) fn to_edit(self) -> AuthEdit {
        let key = [self.revision.to_be_bytes(), self.entry.0.to_be_bytes()].concat();
        let grant = Grant::new(&key, b"", false, false);
        AuthEdit::Grants(Self::HOLDER.into(), vec![grant])
    }
}
