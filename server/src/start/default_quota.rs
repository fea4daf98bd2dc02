//! Keeps the default of `--quota-backend-bytes` from falling.
//!
//! The default depends on the available memory. If an upgrade or a lower memory limit reduced it, a
//! cluster that worked could refuse writes. Each data directory therefore records the default at
//! its first start, and the member enforces at least that.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;

use quorate_runtime::internal::DirectoryState;
use quorate_util::{files, memory};
use tracing::warn;

use crate::config::Settings;

/// Holds a decimal number of bytes. Earlier releases ignore the file.
const FILE: &str = "default-quota";

#[derive(Debug)]
pub(super) struct DefaultQuota {
    bytes: u64,
    unwritten: Option<PathBuf>,
}

impl DefaultQuota {
    /// Call this before the member starts, which changes the directory.
    pub(super) fn load(settings: &Settings) -> Self {
        let path = settings.data_dir.join(FILE);
        // An error is ignored here, because starting the member reports it.
        let state = DirectoryState::read(&settings.data_dir).unwrap_or_default();
        // A directory without the file may come from a 0.1 release, whose default was always
        // `QUOTA_MAX`. Those releases never reached cluster format 5.
        let is_from_0_1 = state.is_initialized && !state.has_format_5;
        let mut quota = Self {
            bytes: if is_from_0_1 {
                memory::QUOTA_MAX
            } else {
                memory::default_quota(settings.client_memory_bytes as u64)
            },
            unwritten: None,
        };
        match fs::read_to_string(&path).map(|text| text.trim().parse()) {
            Ok(Ok(bytes)) => quota.bytes = bytes,
            Ok(Err(error)) => warn!(path = %path.display(), %error, "ignoring an invalid file"),
            Err(error) if error.kind() != ErrorKind::NotFound && state.is_formatted => {
                warn!(path = %path.display(), %error, "cannot read the directory's default quota");
            }
            Err(_) => quota.unwritten = Some(path),
        }
        if is_from_0_1 {
            // Record the quota now. Starting the member may raise the format to 5, and after a
            // crash nothing would then show that the directory came from a 0.1 release.
            quota.store();
        }
        quota
    }

    pub(super) fn resolve(&self, settings: &Settings) -> Option<u64> {
        if !settings.has_default_quota {
            return settings.quota_bytes;
        }
        let quota = settings.quota_bytes?.max(self.bytes);
        let fits = memory::unthrottled_quota(settings.client_memory_bytes as u64);
        if quota > fits {
            warn!(
                quota,
                fits,
                "this directory's default quota does not fit in memory, so the member may refuse \
                 writes or be throttled before it; add memory, or set --quota-backend-bytes"
            );
        }
        Some(quota)
    }

    /// Writes the file if it is missing. After a failure, the next call tries again.
    pub(super) fn store(&mut self) {
        let Some(path) = &self.unwritten else {
            return;
        };
        let line = format!("{}\n", self.bytes);
        match files::replace(path, 0o600, |file| file.write_all(line.as_bytes())) {
            Ok(()) => self.unwritten = None,
            Err(error) => warn!(path = %path.display(), %error, "cannot record the default quota"),
        }
    }
}
