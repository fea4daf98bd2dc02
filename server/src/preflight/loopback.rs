//! Records that a member listens only on loopback, because nothing sets its listen URLs. Up to
//! 0.6.0, the image and etcd's variables beside a configuration file did, and left no such record.

use std::fs::{self, File};
use std::io::ErrorKind;

use tracing::warn;

use crate::config::Settings;

/// An empty file in the data directory.
const RECORD: &str = "loopback-only";

/// Whether the member may have served other machines, which it would now lose.
pub(super) fn lacks_listen_urls(settings: &Settings) -> bool {
    settings.lacks_listen_urls && !settings.data_dir.join(RECORD).exists()
}

/// Blocks.
pub(crate) fn record_loopback(settings: &Settings) {
    let path = settings.data_dir.join(RECORD);
    let result = match settings.lacks_listen_urls {
        true => File::create(&path).and_then(|_| File::open(&settings.data_dir)?.sync_all()),
        false => fs::remove_file(&path),
    };
    if let Err(error) = result
        && error.kind() != ErrorKind::NotFound
    {
        warn!(%error, "cannot update {}", path.display());
    }
}
