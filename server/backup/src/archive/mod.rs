//! Stores and restores an archive. A restore replays the log with core's store, so both APIs get
//! exactly the state that they had.
//!
//! Invariants:
//! - An object is written once and completely. Its checksum covers its name, and its name says
//!   which entries it holds, so writing, listing and deleting need no private key.
//! - Within a [`Timeline`], an index always means the same entry. Log objects may therefore
//!   overlap, and several processes can write without a lock.
//! - A restore reaches the requested point, or fails. It never returns an earlier state instead.
//!
//! The methods of [`Archive`] block, and must not be called on a worker thread of the runtime.

mod ages;
mod by_time;
mod catalog;
mod keys;
mod losses;
mod name;
mod neighbor;
mod object;
mod point;
pub mod protocol;
mod replay;
mod s3;
mod upload;
pub mod writer;

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use quorate_util::endpoint::{Endpoint, has_scheme};
use tokio::runtime::Handle;
use tokio::task::{block_in_place, spawn_blocking};

pub use crate::feed::{Mark, image, now_ms, time_text};
pub use catalog::{Catalog, Gap, Span};
pub use losses::Setback;
pub use name::{Object, Timeline};
pub use neighbor::Neighbor;
pub use point::Point;
pub use replay::Restored;
pub use s3::is_s3_configured;

/// Where an archive is, and the keys for it.
#[derive(Clone, Debug, Default)]
pub struct Location {
    /// `s3://BUCKET/PREFIX`, `file:///PATH`, or a path.
    pub url: String,
    /// Replaces `AWS_ENDPOINT_URL`.
    pub s3_endpoint: Option<String>,
    /// Replaces `SSL_CERT_FILE` and the system's CA bundle.
    pub s3_ca_file: Option<PathBuf>,
    /// The age public keys to which new objects are encrypted.
    pub recipients: Vec<String>,
    /// A file of age private keys, for reading encrypted objects.
    pub identity_file: Option<PathBuf>,
    /// Whether a missing directory is created.
    pub creates: bool,
    /// Gets the notice that reads wait for a store that throttles them. By default it is logged.
    pub on_wait: Option<fn(&str)>,
}

impl Location {
    /// Validates the recipients and the URL as [`Archive::open`] does, without creating anything.
    #[must_use]
    pub fn check(&self) -> Vec<Error> {
        let store = match self.url.strip_prefix("s3://") {
            Some(rest) => s3::open(rest, self).err(),
            None => directory(&self.url).err(),
        };
        let recipients = keys::Recipients::parse(&self.recipients).err();
        recipients.into_iter().chain(store).collect()
    }
}

/// Why an operation on an archive failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An object is missing, truncated or altered.
    #[error("the object {name} is damaged: {reason}")]
    Damaged {
        /// Its path below the archive's URL.
        name: String,
        /// A description of the fault.
        reason: String,
    },
    /// An object is encrypted to other keys.
    #[error("cannot decrypt {0}: no matching key; check --identity")]
    NoKey(String),
    /// An object is encrypted, and no key was given or its encryption header is unusable.
    #[error("{0}")]
    Encrypted(String),
    /// The archive does not hold the requested point.
    #[error("{0}")]
    Unreachable(String),
    /// The store cannot be used, or a setting is wrong.
    #[error("{0}")]
    Other(String),
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        Self::Other(quorate_client::http1::causes(&error))
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Other(error.to_string())
    }
}

/// An open archive. It is cheap to clone.
#[derive(Clone)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    directory: Option<PathBuf>,
    recipients: Option<Arc<keys::Recipients>>,
    identities: Arc<[keys::Identity]>,
    runtime: Handle,
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Archive({})", self.store)
    }
}

impl Archive {
    /// Checks the settings and reads the keys, without contacting the store. Panics outside tokio.
    pub fn open(location: &Location) -> Result<Self, Error> {
        let recipients = keys::Recipients::parse(&location.recipients)?.map(Arc::new);
        let identities = location.identity_file.as_deref().map(keys::read_identities);
        let identities = identities.transpose()?.unwrap_or_default().into();
        let url = &location.url;
        let Endpoint { scheme, rest } = Endpoint::split(url);
        let (store, directory): (Arc<dyn ObjectStore>, _) = match scheme {
            Some("s3") => (s3::open(rest, location)?, None),
            _ => {
                let path = directory(url)?;
                let created = match location.creates {
                    true => create_directory(&path),
                    false => path.read_dir().map(drop),
                };
                created.map_err(|error| other(format!("{}: {error}", path.display())))?;
                let store = LocalFileSystem::new_with_prefix(&path)?.with_fsync(true);
                (Arc::new(store), Some(path))
            }
        };
        Ok(Self {
            store,
            directory,
            recipients,
            identities,
            runtime: Handle::current(),
        })
    }

    /// Runs `work` on a thread that may block.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let archive = self.clone();
        let result = spawn_blocking(move || work(&archive)).await;
        result.map_err(other)?
    }
}

/// Writes the state at `point` to `output` as an ordinary backup file. `timeline` is a timeline's
/// name or a cluster ID in hexadecimal, and is needed if the archive has several timelines. Panics
/// on a runtime with a single thread.
pub async fn state_at(
    location: &Location,
    timeline: Option<String>,
    point: Point,
    mut output: impl Write + Send + 'static,
) -> Result<Restored, Error> {
    let mut write = move |archive: &Archive| {
        let catalog = archive.catalog(archive.select_timeline(timeline.as_deref())?)?;
        let (mut restored, snapshot) = archive.restore(&catalog, point)?;
        // The other timelines only add a warning, so they must not prevent the restore.
        let setback = catalog.setback(&archive.timeline_ends().unwrap_or_default());
        restored.warnings.extend(setback.map(|it| it.describe()));
        if restored.header.keys == 0 {
            let timeline = catalog.timeline;
            restored.warnings.push(format!(
                "this state of {timeline} has no keys; `quoratectl backup list` shows the other \
                 points and timelines"
            ));
        }
        for chunk in super::format::encode_snapshot(restored.header, snapshot) {
            output.write_all(&chunk.map_err(io::Error::other)?)?;
        }
        output.flush()?;
        Ok(restored)
    };
    // Stay on the caller's thread. The allocator reuses freed memory only on the thread that
    // allocated it, and a restore goes on to load the same state again.
    let archive = Archive::open(location)?;
    block_in_place(|| write(&archive))
}

fn other(message: impl fmt::Display) -> Error {
    Error::Other(message.to_string())
}

fn directory(url: &str) -> Result<PathBuf, Error> {
    if !url.is_empty() && !has_scheme(url) {
        return Ok(std::path::absolute(url)?);
    }
    let parsed = url::Url::parse(url).ok().filter(|it| it.scheme() == "file");
    parsed.and_then(|it| it.to_file_path().ok()).ok_or_else(|| {
        other(format!(
            "unsupported URL {url:?}; use s3://BUCKET/PREFIX, file:///PATH or a path"
        ))
    })
}

fn create_directory(path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|it| !it.exists()).count();
    std::fs::create_dir_all(path)?;
    let mut parents = path.ancestors().skip(1).take(missing);
    parents.try_for_each(|parent| std::fs::File::open(parent)?.sync_all())
}
