//! Keeps the default quota from falling, so that an upgrade or a lower memory limit does not refuse
//! the writes of a cluster that worked. Each data directory records the default that it began with.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use quorate_runtime::DirectoryState;
use quorate_util::files;
use tracing::warn;

use crate::config::{Options, memory};

/// Holds a decimal number of bytes. Earlier releases ignore the file.
const FILE: &str = "default-quota";

/// The default quota that a data directory began with.
#[derive(Debug)]
pub(crate) struct DefaultQuota {
    bytes: u64,
    /// The file, if it is still to be written.
    unwritten: Option<PathBuf>,
}

impl DefaultQuota {
    /// Call this before the member starts.
    pub(crate) fn load(options: &Options) -> Self {
        let path = options.data_dir.join(FILE);
        // The start reports an unreadable directory.
        let state = DirectoryState::read(&options.data_dir).unwrap_or_default();
        let is_from_0_1 = state.is_initialized && !state.has_format_5;
        let mut quota = Self {
            bytes: if is_from_0_1 {
                memory::QUOTA_MAX
            } else {
                memory::default_quota(options.extended().client_memory_bytes as u64)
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
            // The start may raise the format, which is the only other evidence.
            quota.store();
        }
        quota
    }

    /// The quota to enforce.
    pub(crate) fn resolve(&self, options: &Options) -> Option<u64> {
        let extended = options.extended();
        if !extended.has_default_quota {
            return extended.quota_bytes;
        }
        let quota = extended.quota_bytes?.max(self.bytes);
        let fits = memory::unthrottled_quota(extended.client_memory_bytes as u64);
        if quota > fits {
            warn!(
                quota,
                fits,
                "this directory's default quota does not fit in memory, so the member may run out \
                 of memory before it refuses writes; add memory, or set --quota-backend-bytes"
            );
        }
        Some(quota)
    }

    /// Writes the file if it is missing. The directory must exist.
    pub(crate) fn store(&mut self) {
        let bytes = self.bytes;
        let write = |path: &PathBuf| -> io::Result<()> {
            let (new, mut options) = (path.with_extension("new"), File::options());
            options.write(true).create(true).truncate(true).mode(0o600);
            let mut file = options.open(&new)?;
            file.write_all(format!("{bytes}\n").as_bytes())?;
            file.sync_all()?;
            files::rename(&new, path)
        };
        self.unwritten.take_if(|path| {
            let written = write(path).inspect_err(|error| {
                warn!(path = %path.display(), %error, "cannot record the default quota");
            });
            written.is_ok()
        });
    }
}
