//! The handle through which cold values are read.
//!
//! Every view of the store has one, so that it can be evaluated on any thread. A replica never
//! reads through it: it passes the handle to its driver, inside a reply or a request for values.
//!
//! The handle also keeps a view's values on disk. The store begins a new *epoch* with each
//! checkpoint, and storage does not delete what a checkpoint has replaced while views of earlier
//! epochs exist.

use alloc::string::String;
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::fmt;
use core::sync::atomic::AtomicBool;
use core::sync::atomic::Ordering::Relaxed;

use super::stored::{Stored, ValueRef};
use crate::protocol::{EndReason, Value};

/// A read of many values takes about this much at a time.
pub(super) const CHUNK_BYTES: usize = 4 << 20;

/// Why a value cannot be read. The text names the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable(pub String);

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot read a value: {}", self.0)
    }
}

impl core::error::Error for Unreadable {}

/// Reads values from disk.
pub trait ValueFiles: Send + Sync {
    /// Reads and verifies each of these values, and returns the results in the same order. Blocks.
    fn read(&self, references: &[ValueRef]) -> Vec<Result<Value, Unreadable>>;

    /// Reports that a snapshot has replaced the store that used these files. It must not block.
    fn on_replaced(&self) {}
}

/// The value files of a store, in one epoch. Cloning is cheap.
#[derive(Clone, Default)]
pub struct ValueSource(Arc<Epoch>);

#[derive(Default)]
struct Epoch {
    origin: Arc<Origin>,
    /// Whether the store had a cold value at any time in this epoch.
    has_cold: AtomicBool,
}

#[derive(Default)]
struct Origin {
    files: Option<Arc<dyn ValueFiles>>,
    is_replaced: AtomicBool,
}

/// The views of a store from before a checkpoint.
#[derive(Clone, Debug, Default)]
pub struct OlderViews(Vec<Weak<Epoch>>);

impl ValueSource {
    /// A source that reads from `files`. The default has none, and so reads only resident values.
    #[must_use]
    pub fn new(files: Arc<dyn ValueFiles>) -> Self {
        Self(Arc::new(Epoch {
            origin: Arc::new(Origin {
                files: Some(files),
                is_replaced: AtomicBool::new(false),
            }),
            has_cold: AtomicBool::new(false),
        }))
    }

    /// The files that it reads from.
    #[must_use]
    pub fn files(&self) -> Option<&Arc<dyn ValueFiles>> {
        self.0.origin.files.as_ref()
    }

    /// See [`ValueFiles::read`].
    #[must_use]
    pub fn read(&self, references: &[ValueRef]) -> Vec<Result<Value, Unreadable>> {
        match self.files() {
            Some(files) if !references.is_empty() => files.read(references),
            Some(_) | None => {
                let error = || Err(Unreadable("the store has no value files".into()));
                references.iter().map(|_| error()).collect()
            }
        }
    }

    /// The bytes of `values` in order, of which the cold ones are read together. Blocks.
    ///
    /// # Errors
    /// One of them cannot be read.
    pub fn load<'a>(
        &self,
        values: impl IntoIterator<Item = &'a Stored>,
    ) -> Result<Vec<Value>, Unreadable> {
        let values = Vec::from_iter(values.into_iter().map(Stored::resident));
        let cold = Vec::from_iter(values.iter().filter_map(|it| it.as_ref().err().copied()));
        let mut read = self.read(&cold).into_iter();
        let mut next = || read.next().expect("each reference has a result");
        values
            .into_iter()
            .map(|it| it.or_else(|_| next()))
            .collect()
    }

    /// Like [`load`](Self::load), for one value.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn load_one(&self, value: &Stored) -> Result<Value, Unreadable> {
        let read = |reference| self.read(&[reference]).swap_remove(0);
        value.resident().or_else(read)
    }

    /// Whether a view with this source can have cold keys.
    pub(super) fn has_cold(&self) -> bool {
        self.0.has_cold.load(Relaxed)
    }

    pub(super) fn note_cold(&self) {
        self.0.has_cold.store(true, Relaxed);
    }

    /// Whether a snapshot has replaced the store, so that its files may be gone.
    pub(crate) fn is_replaced(&self) -> bool {
        self.0.origin.is_replaced.load(Relaxed)
    }

    /// Why a watch ends whose event has a value that cannot be read. After a snapshot, history
    /// still has that event, so the client only needs to watch again.
    pub(crate) fn end_reason(&self) -> EndReason {
        match self.is_replaced() {
            true => EndReason::Stopping,
            false => EndReason::HistoryLost,
        }
    }

    pub(super) fn note_replaced(&self) {
        self.0.origin.is_replaced.store(true, Relaxed);
        self.files().inspect(|files| files.on_replaced());
    }

    /// Begins the next epoch, and adds this one to `older` if its views can have cold values.
    pub(super) fn advance(&mut self, has_cold: bool, older: &mut OlderViews) {
        older.0.retain(|epoch| epoch.strong_count() > 0);
        if self.has_cold() {
            older.0.push(Arc::downgrade(&self.0));
        }
        self.0 = Arc::new(Epoch {
            origin: self.0.origin.clone(),
            has_cold: AtomicBool::new(has_cold),
        });
    }
}

impl OlderViews {
    /// Whether any still exists, and so may read a value that the checkpoint no longer has.
    #[must_use]
    pub fn are_open(&self) -> bool {
        self.0.iter().any(|epoch| epoch.strong_count() > 0)
    }
}

impl fmt::Debug for ValueSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ValueSource")
    }
}

/// Takes the next items that are worth one read: up to `count_max`, and ending with the one at
/// which their `bytes` reach [`CHUNK_BYTES`].
pub(super) fn next_chunk<T>(
    items: &mut impl Iterator<Item = T>,
    count_max: usize,
    bytes: impl Fn(&T) -> usize,
) -> Vec<T> {
    let (mut chunk, mut total) = (Vec::new(), 0);
    while chunk.len() < count_max
        && total < CHUNK_BYTES
        && let Some(item) = items.next()
    {
        total += bytes(&item);
        chunk.push(item);
    }
    chunk
}
