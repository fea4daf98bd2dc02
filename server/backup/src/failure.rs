//! Ends an encoding at a value that cannot be read.
//!
//! The encoders take plain records, and would end a truncated file with a valid checksum. So the
//! records leave their error here, and it replaces the next chunk.

use std::iter;
use std::sync::{Arc, OnceLock};

use quorate_core::store::Unreadable;

#[derive(Clone, Debug, Default)]
pub(crate) struct Failure(Arc<OnceLock<Unreadable>>);

impl Failure {
    pub(crate) fn note<T>(&self, result: Result<T, Unreadable>) -> Option<T> {
        result.map_err(|error| self.0.set(error)).ok()
    }

    /// The chunks that were encoded before an error was noted, and then that error.
    pub(crate) fn guard(
        self,
        chunks: impl Iterator<Item = Vec<u8>>,
    ) -> impl Iterator<Item = Result<Vec<u8>, Unreadable>> {
        let mut chunks = Some(chunks);
        iter::from_fn(move || {
            let chunk = chunks.as_mut()?.next();
            let Some(error) = self.0.get() else {
                return chunk.map(Ok);
            };
            chunks = None;
            Some(Err(error.clone()))
        })
    }
}
