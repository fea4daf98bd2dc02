//! Drives core's [`QuotaAlarm`] as the runtime does, and checks what operators rely on (B7).
//!
//! A member lists `NOSPACE` when it refuses a write, and while its live data is above the quota.
//! It lists none before that, nor once deletes have made room.

use quorate_core::RequestError;
use quorate_core::replica::Output;
use quorate_core::space::QuotaAlarm;
use quorate_core::store::Refusal;

use crate::check::{Verdict, ensure};

#[derive(Debug)]
pub(in crate::world) struct CheckedAlarm {
    alarm: QuotaAlarm,
    node_index: usize,
    quota_bytes: Option<u64>,
    last_refusal: Option<u64>,
}

impl CheckedAlarm {
    pub(in crate::world) fn new(node_index: usize, quota_bytes: Option<u64>) -> Self {
        Self {
            alarm: QuotaAlarm::default(),
            node_index,
            quota_bytes,
            last_refusal: None,
        }
    }

    pub(in crate::world) fn on_output(&mut self, output: &Output, live_bytes: u64) -> Verdict {
        if let Output::Reply {
            result: Err(RequestError::Store { error, .. }),
            ..
        } = output
            && let Refusal::QuotaExceeded { quota, .. } = error.reason
        {
            self.alarm.on_size(live_bytes, Some(quota));
            self.alarm.on_refusal();
            self.last_refusal = Some(live_bytes);
            // No delete could clear the alarm of an empty store.
            return self.check(self.alarm.is_raised() || live_bytes == 0, live_bytes);
        }
        Ok(())
    }

    /// The alarm must be raised above the quota, and clear if no write was refused or the data has
    /// shrunk since. Otherwise either is right.
    pub(in crate::world) fn on_idle(&mut self, live_bytes: u64) -> Verdict {
        self.alarm.on_size(live_bytes, self.quota_bytes);
        if self.quota_bytes.is_some_and(|quota| live_bytes > quota) {
            self.check(self.alarm.is_raised(), live_bytes)
        } else if self.last_refusal.is_none_or(|bytes| live_bytes < bytes) {
            self.check(!self.alarm.is_raised(), live_bytes)
        } else {
            Ok(())
        }
    }

    fn check(&self, is_right: bool, live_bytes: u64) -> Verdict {
        ensure(is_right, "B7", &[self.node_index], || {
            format!("the quota alarm is wrong at {live_bytes} live bytes: {self:?}")
        })
    }
}
