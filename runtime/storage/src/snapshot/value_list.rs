//! The values of a packed snapshot that have yet to be sent.
//!
//! They are sent in the order of their IDs, which is mostly that of the value files. The receiver's
//! files then have long runs too, which keeps its index small.

use quorate_core::store::{Value, ValueFiles as _, ValueId, ValueRef};

use super::SnapshotSource;
use crate::values::Values;
use crate::values::packed::Packed;

/// The list is freed of duplicates whenever it has doubled, from this length on.
const UNSORTED_MIN: usize = 1 << 16;

/// Descending by ID, so that the next value is at the end.
pub(super) struct ValueList(Vec<ValueRef>);

impl ValueList {
    /// The values above `after` in the rows of `source`, and in its slices that are not in `have`.
    pub(super) fn of(
        source: &SnapshotSource,
        have: &[u32],
        after: Option<ValueId>,
    ) -> Result<Self, String> {
        let (mut list, mut sorted) = (Self(Vec::new()), UNSORTED_MIN);
        let is_unsent = |reference: &ValueRef| Some(reference.id) > after;
        let wanted = (0..)
            .zip(&source.files)
            .filter(|it| have.binary_search(&it.0).is_err());
        for slice in wanted.filter_map(|(_, file)| file.as_ref()) {
            source.check_view()?;
            let references = slice.references().map_err(|error| error.to_string())?;
            list.0.extend(references.into_iter().filter(is_unsent));
            if list.0.len() > 2 * sorted {
                list.sort();
                sorted = sorted.max(list.0.len());
            }
        }
        for row in source.view.rows_after(None) {
            source.check_view()?;
            let (key, row) = row.map_err(|error| error.what)?;
            let packed = Packed::of_row(&key, &row);
            list.0
                .extend(packed.iter().flat_map(Packed::references).filter(is_unsent));
        }
        list.sort();
        Ok(list)
    }

    /// Reads the next values, until they have `bytes_min`.
    pub(super) fn read_next(
        &mut self,
        files: &Values,
        bytes_min: usize,
    ) -> Result<Vec<(ValueRef, Value)>, String> {
        let (mut references, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_min
            && let Some(reference) = self.0.pop()
        {
            bytes += size_of::<ValueRef>() + reference.length as usize;
            references.push(reference);
        }
        let values = files.read(&references).into_iter();
        let values = references.into_iter().zip(values);
        values
            .map(|(reference, value)| Ok((reference, value.map_err(|it| it.0)?)))
            .collect()
    }

    fn sort(&mut self) {
        self.0.sort_unstable_by(|a, b| b.cmp(a));
        self.0.dedup_by_key(|it| it.id);
    }
}
