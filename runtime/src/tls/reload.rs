//! Rebuilds a TLS configuration when its files change.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use tracing::{info, warn};

/// A set of files and the configuration that is built from them.
pub trait Source {
    /// The files as they were read.
    type Read: PartialEq;
    /// What is made of them.
    type Made;

    /// What the log calls the files.
    fn name(&self) -> &'static str;

    /// Reads the files, which blocks.
    ///
    /// # Errors
    /// Which file, and what is wrong with it.
    fn read(&self) -> Result<Self::Read, String>;

    /// Makes something of them.
    ///
    /// # Errors
    /// Which file, and what is wrong with it.
    fn make(&self, read: &Self::Read) -> Result<Self::Made, String>;
}

/// The latest valid configuration built from a set of files. Open connections keep their own.
pub struct Reloader<S: Source> {
    source: S,
    current: ArcSwap<S::Made>,
    /// What was read last, good or not: the same is not tried twice.
    read: Mutex<Result<S::Read, String>>,
}

impl<S: Source> Reloader<S> {
    /// Reads the files for the first time, which blocks.
    ///
    /// # Errors
    /// Which file is wrong, and how.
    pub fn load(source: S) -> Result<Self, String> {
        let read = source.read()?;
        let made = source.make(&read)?;
        Ok(Self {
            source,
            current: ArcSwap::from_pointee(made),
            read: Mutex::new(Ok(read)),
        })
    }

    /// How it is made.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// What was made last.
    pub fn current(&self) -> Arc<S::Made> {
        self.current.load_full()
    }

    /// Reads the files again, which blocks. Tells what is new, if it is good; what is broken
    /// changes nothing, and is told in the log once.
    pub fn refresh(&self) -> Option<Arc<S::Made>> {
        let read = self.source.read();
        let mut last = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        if *last == read {
            return None;
        }
        let made = read.as_ref().map_err(Clone::clone);
        let made = made.and_then(|read| self.source.make(read));
        *last = read;
        let name = self.source.name();
        match made {
            Ok(made) => {
                info!("the {name} have changed: new connections use them");
                let made = Arc::new(made);
                self.current.store(Arc::clone(&made));
                Some(made)
            }
            Err(what) => {
                warn!(
                    "the {name} have changed and are not usable; keeping the previous ones: {what}"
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
