//! Records that a member in the container image runs without `--listen-client-urls`, and so serves
//! only on loopback. Up to 0.6.0, it served on all addresses, and left no such record.

use std::fs::{self, File};
use std::io::ErrorKind;

use tracing::warn;

use crate::config::Settings;

/// An empty file in the data directory.
const RECORD: &str = "loopback-only";

/// Whether the member may have served clients that it would now lose.
pub(super) fn lacks_client_urls(settings: &Settings) -> bool {
    settings.is_image_without_urls && !settings.data_dir.join(RECORD).exists()
}

/// Blocks.
pub(crate) fn record_loopback(settings: &Settings) {
    let path = settings.data_dir.join(RECORD);
    let result = match settings.is_image_without_urls {
        true => File::create(&path).and_then(|_| File::open(&settings.data_dir)?.sync_all()),
        false => fs::remove_file(&path),
    };
    if let Err(error) = result
        && error.kind() != ErrorKind::NotFound
    {
        warn!(%error, "cannot update {}", path.display());
    }
}
