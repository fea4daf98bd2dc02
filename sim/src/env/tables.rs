//! A summary of a member's checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use quorate_core::LogId;
use quorate_core::store::SliceId;

/// What the tables of a checkpoint hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tables {
    /// The rows, where a checker needs them.
    pub rows: Rc<Rows>,
    /// The last entry they contain.
    pub applied: LogId,
    /// The slices of history they list.
    pub slices: BTreeSet<SliceId>,
}

/// Rows by their keys.
pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
