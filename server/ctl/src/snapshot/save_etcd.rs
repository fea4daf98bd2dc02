//! `snapshot save` in etcd's format, which the v3 Snapshot call returns. Prints as etcdctl does.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use quorate_backup::etcd::SnapshotFile;
use quorate_client::headers::AGE_MS;
use quorate_client::v3::{CallError, Client};
use quorate_proto as pb;
use ring::digest::{self, SHA256, SHA256_OUTPUT_LEN};
use serde_json::json;
use tokio::time::timeout;

use super::destination::{Destination, warn_unconfirmed};
use super::download::IDLE_TIMEOUT;
use crate::atomic_file::in_file;
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln};
use crate::program::OutputVersion;
use crate::signals::Signals;

/// With `needs_etcd`, fails if the server's `--snapshot-format` makes it send quorate's format.
pub(super) async fn save(path: &Path, needs_etcd: bool, options: &Options) -> Result<()> {
    let is_3_7 = OutputVersion::current()? == OutputVersion::V3_7;
    let client = options.v3_logged_in().await?;
    let mut signals = Signals::new()?;
    let save = async {
        let destination = Destination::create(path)?;
        let age = download(&client, destination.writer()?, path, needs_etcd).await?;
        destination.commit()?;
        Ok(age)
    };
    let saved = tokio::select! {
        saved = save => saved,
        _ = signals.recv() => Err(Error::new("interrupted")),
    };
    if let Some(age) = saved.map_err(|error| error.with_exit(exit::v3::INTERRUPTED))? {
        warn_unconfirmed(age);
    }
    crate::client::confirm_save(options).await;
    if Destination::is_stdout(path) {
        return Ok(());
    }
    let text = format!("Snapshot saved at {}", path.display());
    options.print(&text, &json!({ "saved": path.to_string_lossy() }));
    if is_3_7
        && !options.json
        && let Ok(status) = client.call(pb::StatusRequest {}).await
        && !status.storage_version.is_empty()
    {
        let version = output::printable(&status.storage_version);
        outln!("Server version {version}");
    }
    Ok(())
}

/// Writes and verifies the snapshot. Returns its age, if no quorum has confirmed it.
async fn download(
    client: &Client,
    mut file: File,
    path: &Path,
    mut needs_etcd: bool,
) -> Result<Option<Duration>> {
    let response = client.snapshot().await?;
    let age = response.metadata().get(AGE_MS.as_str());
    let age = age.and_then(|it| it.to_str().ok()?.parse().ok());
    let mut chunks = response.into_inner();
    let progress = output::byte_progress("Saving", None);
    // A snapshot ends with the SHA-256 of all bytes before it, so the last bytes are held back.
    let (mut digest, mut tail) = (digest::Context::new(&SHA256), Vec::new());
    loop {
        let chunk = timeout(IDLE_TIMEOUT, chunks.message()).await;
        let chunk = chunk.map_err(|_| Error::new("the member has stopped sending"))?;
        let Some(chunk) = chunk.map_err(CallError::from)? else {
            break;
        };
        if std::mem::take(&mut needs_etcd) && !SnapshotFile::is_start(&chunk.blob) {
            return Err(Error::new(
                "the member does not send etcd's format, because of its --snapshot-format; save \
                 with --format quorate, and run `quoratectl snapshot convert`",
            ));
        }
        file.write_all(&chunk.blob).map_err(in_file(path))?;
        progress.inc(chunk.blob.len() as u64);
        tail.extend_from_slice(&chunk.blob);
        let covered = tail.len().saturating_sub(SHA256_OUTPUT_LEN);
        digest.update(tail.drain(..covered).as_slice());
    }
    if tail != digest.finish().as_ref() {
        return Err(in_file(path)("the snapshot does not match its checksum"));
    }
    Ok(age.map(Duration::from_millis))
}
