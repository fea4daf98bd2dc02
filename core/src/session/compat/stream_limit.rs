//! The released interface of a changing limit on streams, adapted to the constant one.

use crate::session::{AccountId, Admission};
use crate::time::Instant;

/// [`Admission::stream_limit`] for one connection. It never changes.
#[derive(Debug)]
pub struct StreamLimit(usize);

#[allow(missing_docs, reason = "a constant limit leaves them nothing to do")]
impl StreamLimit {
    pub fn new<H: Clone, W>(admission: &mut Admission<H, W>, _: AccountId, most: usize) -> Self {
        Self(admission.stream_limit().min(most))
    }

    #[must_use]
    pub const fn announced(&self) -> usize {
        self.0
    }

    pub const fn raise_early(&mut self) {}

    pub const fn never_lower(&mut self) {}

    pub const fn on_acknowledged(&mut self) {}

    #[must_use]
    pub const fn needs_poll(&self, _requests: usize) -> bool {
        false
    }

    pub const fn poll<H: Clone, W>(
        &mut self,
        _: Instant,
        _: &mut Admission<H, W>,
    ) -> Option<usize> {
        None
    }

    #[must_use]
    pub const fn may_be_stuck(&self) -> bool {
        false
    }

    pub const fn retire<H: Clone, W>(self, _: &mut Admission<H, W>) {}
}

impl<H: Clone, W> Admission<H, W> {
    /// [`Self::stream_window`], which is now the same for every connection.
    #[doc(hidden)]
    pub fn assign_window(&mut self, _connection: AccountId) -> usize {
        self.stream_window()
    }
}
