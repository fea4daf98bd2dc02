//! Downloads a snapshot of the source.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::Path;

use futures_util::stream;
use quorate_client::v3::CallError;
use quorate_proto as pb;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::output;
use crate::snapshot::download::IDLE_TIMEOUT;

/// Returns a file in `directory`, or else in `TMPDIR`. It has no name, so no copy of the database
/// remains if the process is killed.
pub(super) async fn download(
    source: &Cluster,
    activity: &str,
    directory: Option<&Path>,
) -> Result<File> {
    let unwritable = |error| {
        let fix = match directory {
            Some(directory) => format!("make room in {}", directory.display()),
            None => "set TMPDIR".to_owned(),
        };
        Error::new(format!(
            "cannot store the source's snapshot: {error}; {fix}"
        ))
    };
    let file = directory.map_or_else(tempfile::tempfile, tempfile::tempfile_in);
    let mut file = file.map_err(unwritable)?;
    let request = stream::iter([pb::SnapshotRequest {}]);
    let messages = source.stream("/etcdserverpb.Maintenance/Snapshot", request);
    let mut messages = messages.await?;
    let progress = output::byte_progress(activity, None);
    while let Some(pb::SnapshotResponse { blob, .. }) = timeout(IDLE_TIMEOUT, messages.message())
        .await
        .map_err(|_| Error::unavailable("the source stopped sending its snapshot"))?
        .map_err(|status| source.explain(&CallError::from(status)))?
    {
        file.write_all(&blob).map_err(unwritable)?;
        progress.inc(blob.len() as u64);
        // A fast download must not keep a watch in the same task from reading.
        tokio::task::yield_now().await;
    }
    file.rewind().map_err(unwritable)?;
    Ok(file)
}
