//! Rebuilds a TLS configuration when its files change.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use tracing::{info, warn};

/// A set of files and the configuration that is built from them.
pub trait Source {
    /// The contents of the files.
    type Read: PartialEq;
    /// The configuration built from them.
    type Made;

    /// A name for the files in log messages.
    fn name(&self) -> &'static str;

    /// Reads the files. Blocks.
    ///
    /// # Errors
    ///
    /// A message that names the file and the problem.
    fn read(&self) -> Result<Self::Read, String>;

    /// Builds the configuration from the files' contents.
    ///
    /// # Errors
    ///
    /// A message that names the file and the problem.
    fn make(&self, read: &Self::Read) -> Result<Self::Made, String>;

    /// Like [`make`](Self::make), for a configuration that is to replace the current one.
    ///
    /// # Errors
    ///
    /// As for `make`.
    fn remake(&self, read: &Self::Read, _current: &Self::Made) -> Result<Self::Made, String> {
        self.make(read)
    }
}

/// The latest valid configuration built from a set of files. Open connections keep their own.
pub struct Reloader<S: Source> {
    source: S,
    current: ArcSwap<S::Made>,
    /// The result of the last read, valid or not, so that unchanged files are not processed again.
    read: Mutex<Result<S::Read, String>>,
}

impl<S: Source> Reloader<S> {
    /// Reads the files and builds the first configuration. Blocks.
    ///
    /// # Errors
    ///
    /// A message that names the file and the problem.
    pub fn load(source: S) -> Result<Self, String> {
        let read = source.read()?;
        let made = source.make(&read)?;
        Ok(Self {
            source,
            current: ArcSwap::from_pointee(made),
            read: Mutex::new(Ok(read)),
        })
    }

    /// The source of the configuration.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// The latest valid configuration.
    pub fn current(&self) -> Arc<S::Made> {
        self.current.load_full()
    }

    /// Rereads the files, and returns the new configuration if they changed and are valid. Invalid
    /// files are logged once and leave the current configuration in place. Blocks.
    pub fn refresh(&self) -> Option<Arc<S::Made>> {
        let read = self.source.read();
        let mut last = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        if *last == read {
            return None;
        }
        let made = read.as_ref().map_err(Clone::clone);
        let made = made.and_then(|read| self.source.remake(read, &self.current()));
        *last = read;
        let name = self.source.name();
        match made {
            Ok(made) => {
                let made = Arc::new(made);
                self.current.store(Arc::clone(&made));
                // Log only after the switch, since an operator may connect as soon as this appears.
                info!("the {name} have changed: new connections use them");
                Some(made)
            }
            Err(description) => {
                warn!(
                    "the {name} have changed and are not usable; keeping the previous \
                     ones: {description}"
                );
                None
            }
        }
    }
}

impl<S: Source + fmt::Debug> fmt::Debug for Reloader<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reloader({:?})", self.source)
    }
}
