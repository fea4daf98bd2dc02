//! Raises the directory format before the first write that older releases cannot read.
//!
//! Until then the directory keeps its format, so the member can be rolled back.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};

use quorate_core::membership::ClusterFormat;

use crate::error::StartError;
use crate::layout::Layout;
use crate::sync::lock;

/// Shared by the driver, which knows what is required, and the threads that write.
#[derive(Debug)]
pub struct FormatGate {
    layout: Layout,
    required: AtomicU8,
    durable: Mutex<ClusterFormat>,
}

impl FormatGate {
    pub(crate) fn new(layout: Layout) -> Self {
        Self {
            layout,
            required: AtomicU8::new(ClusterFormat::V1.0),
            durable: Mutex::new(ClusterFormat::V1),
        }
    }

    /// Declares that writes queued from now on may use `format`. Never blocks.
    pub fn require(&self, format: ClusterFormat) {
        self.required.fetch_max(format.0, Ordering::Release);
    }

    pub(crate) fn allows_value_files(&self) -> bool {
        *lock(&self.durable) >= ClusterFormat::V5
    }

    /// Makes the required format durable. Call this before each write; it may be retried.
    pub(crate) fn ensure(&self) -> Result<(), StartError> {
        let mut durable = lock(&self.durable);
        let required = ClusterFormat(self.required.load(Ordering::Acquire));
        if required > *durable {
            self.layout.upgrade_format(required)?;
            *durable = required;
        }
        Ok(())
    }
}
