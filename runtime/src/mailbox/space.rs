//! The store's sizes, shared between threads. The metrics are only copies of these values.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use quorate_core::space::QuotaAlarm;

use crate::util::lock;

#[derive(Debug, Default)]
pub(crate) struct SpaceState {
    pub(crate) live_bytes: AtomicU64,
    pub(crate) displaced_bytes: AtomicU64,
    /// The outdated keys and values that reads may keep in memory.
    pub(crate) view_bytes: AtomicU64,
    /// 0 if there is no quota.
    pub(crate) quota_bytes: AtomicU64,
    alarm: Mutex<QuotaAlarm>,
}

impl SpaceState {
    pub(crate) fn new(quota_bytes: Option<u64>) -> Self {
        Self {
            quota_bytes: AtomicU64::new(quota_bytes.unwrap_or(0)),
            ..Self::default()
        }
    }

    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        Some(self.quota_bytes.load(Ordering::Relaxed)).filter(|&quota| quota > 0)
    }

    pub(crate) fn alarm(&self) -> MutexGuard<'_, QuotaAlarm> {
        lock(&self.alarm)
    }
}
