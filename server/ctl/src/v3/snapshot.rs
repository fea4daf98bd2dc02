//! `snapshot`, with etcd's file format and etcdctl's output.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use quorate_client::headers::AGE_MS;
use quorate_client::v3::{CallError, Client};
use quorate_proto as pb;
use ring::digest::{self, SHA256, SHA256_OUTPUT_LEN};
use serde_json::json;
use tokio::time::timeout;

use super::context::Context;
use super::print::{Format, Printer, go};
use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result, exit};
use crate::output::{self, outln};
use crate::signals::Signals;
use crate::snapshot::download::IDLE_TIMEOUT;
use crate::snapshot::input::InputFile;
use crate::snapshot::restore::Restore;
use crate::snapshot::save::warn_unconfirmed;
use crate::snapshot::summary::Summary;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Save a snapshot of the first endpoint that responds
    Save { file: PathBuf },
    #[command(flatten)]
    File(FileCommand),
}

#[derive(Subcommand)]
pub(super) enum FileCommand {
    /// Verify a snapshot, and show its hash, revision, number of keys and size
    Status(InputFile),
    /// Create the data directory of one member of a new quorate cluster
    Restore(Box<Restore>),
}

impl Command {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        match self {
            Self::Save { file } => {
                let client = context.connect().await?;
                let mut signals = Signals::new()?;
                let saved = tokio::select! {
                    saved = save(&client, &file) => saved,
                    _ = signals.recv() => Err(Error::new("interrupted")),
                };
                saved.map_err(|error| error.with_exit(exit::v3::INTERRUPTED))?;
                if context.options.is_json() {
                    output::json(&json!({ "saved": file.to_string_lossy() }));
                } else {
                    outln!("Snapshot saved at {}", file.display());
                }
                crate::client::confirm_save(&context.options).await;
                if context.printer.is_3_7()
                    && !context.options.is_json()
                    && let Ok(status) = client.call(pb::StatusRequest {}).await
                    && !status.storage_version.is_empty()
                {
                    outln!(
                        "Server version {}",
                        output::printable(&status.storage_version)
                    );
                }
            }
            Self::File(FileCommand::Status(input)) => {
                context.printer.require(&[Format::Fields, Format::Table])?;
                print(context.printer, &Summary::of_input(&input)?);
            }
            Self::File(FileCommand::Restore(restore)) => restore.run(&context.options).await?,
        }
        Ok(())
    }
}

async fn save(client: &Client, path: &Path) -> Result<()> {
    let mut file = AtomicFile::create(path)?;
    let response = client.snapshot().await?;
    let age = response.metadata().get(AGE_MS.as_str());
    let age = age.and_then(|it| it.to_str().ok()?.parse().ok());
    let mut chunks = response.into_inner();
    let progress = output::byte_progress("Saving", None);
    loop {
        let chunk = timeout(IDLE_TIMEOUT, chunks.message()).await;
        let chunk = chunk.map_err(|_| Error::new("the member has stopped sending"))?;
        let Some(chunk) = chunk.map_err(CallError::from)? else {
            break;
        };
        file.temporary
            .write_all(&chunk.blob)
            .map_err(in_file(path))?;
        progress.inc(chunk.blob.len() as u64);
    }
    drop(progress);
    verify(file.temporary.path()).map_err(in_file(path))?;
    file.commit()?;
    if let Some(age_ms) = age {
        warn_unconfirmed(Duration::from_millis(age_ms));
    }
    Ok(())
}

/// Checks the SHA-256 at the end of a snapshot, which covers all bytes before it.
fn verify(path: &Path) -> io::Result<()> {
    let mut file = BufReader::new(File::open(path)?);
    let length = file.get_ref().metadata()?.len();
    let mut contents = (&mut file).take(length.saturating_sub(SHA256_OUTPUT_LEN as u64));
    let mut digest = digest::Context::new(&SHA256);
    while let chunk @ [_, ..] = contents.fill_buf()? {
        digest.update(chunk);
        let count = chunk.len();
        contents.consume(count);
    }
    let mut checksum = Vec::new();
    file.read_to_end(&mut checksum)?;
    if checksum != digest.finish().as_ref() {
        return Err(io::Error::other("the snapshot does not match its checksum"));
    }
    Ok(())
}

fn print(printer: Printer, summary: &Summary) {
    let (hash, revision) = (summary.hash, summary.revision);
    let size = summary.total_size;
    let (keys, version) = if printer.is_3_7() {
        (summary.live_keys, Some(&summary.storage_version))
    } else {
        (summary.total_key, None)
    };
    match printer.format {
        Format::Json => {
            let rest = version.map_or_else(String::new, |it| format!(r#","version":"{it}""#));
            let totals = format!(r#""totalKey":{keys},"totalSize":{size}"#);
            outln!(r#"{{"hash":{hash},"revision":{revision},{totals}{rest}}}"#);
        }
        Format::Fields => printer.text(|text| {
            text.field("Hash", hash);
            text.field("Revision", revision);
            text.field("Keys", keys);
            text.field("Size", size);
            if let Some(version) = version {
                text.field("Version", version);
            }
        }),
        Format::Simple | Format::Table | Format::Protobuf => {
            let mut headings = vec!["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"];
            headings.extend(version.map(|_| "VERSION"));
            let mut row = vec![
                format!("{hash:x}"),
                revision.to_string(),
                keys.to_string(),
                go::size(size),
            ];
            row.extend(version.cloned());
            printer.rows(&headings, &[row]);
        }
    }
}
