//! Raises the directory format before the first write that older releases cannot read.
//!
//! Until then the directory stays at format 3, so the member can be rolled back.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use quorate_core::membership::ClusterFormat;

use super::directory::Layout;
use crate::error::StartError;

/// Shared by the driver, which knows what is required, and the threads that write.
#[derive(Debug)]
pub(crate) struct FormatGate {
    layout: Layout,
    is_required: AtomicBool,
    is_upgraded: Mutex<bool>,
}

impl FormatGate {
    pub(crate) fn new(layout: Layout) -> Self {
        Self {
            layout,
            is_required: AtomicBool::new(false),
            is_upgraded: Mutex::new(false),
        }
    }

    /// Declares that writes queued from now on may use `format`. Never blocks.
    pub(crate) fn require(&self, format: ClusterFormat) {
        if format > ClusterFormat::V1 {
            self.is_required.store(true, Ordering::Release);
        }
    }

    /// Makes the required format durable. Call this before each write; it may be retried.
    pub(crate) fn ensure(&self) -> Result<(), StartError> {
        let mut is_upgraded = self
            .is_upgraded
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if !*is_upgraded && self.is_required.load(Ordering::Acquire) {
            self.layout.upgrade_format()?;
            *is_upgraded = true;
        }
        Ok(())
    }
}
