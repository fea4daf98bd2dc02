//! Runs a merge on its own thread.

use std::io;
use std::thread::{self, Builder, JoinHandle};
use std::time::Duration;

use super::TablesError;

type Outcome = Result<(), TablesError>;

/// A merge in progress. Dropping it waits for the thread, which keeps the store locked.
pub(super) struct Merge(Option<JoinHandle<Outcome>>);

impl Merge {
    pub(super) fn start(work: impl FnOnce() -> Outcome + Send + 'static) -> io::Result<Self> {
        let thread = Builder::new().name("quorate-merge".to_owned());
        Ok(Self(Some(thread.spawn(work)?)))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.as_ref().is_none_or(JoinHandle::is_finished)
    }

    pub(super) fn wait(&self) {
        while !self.has_ended() {
            thread::sleep(Duration::from_millis(10));
        }
    }

    pub(super) fn join(mut self) -> Outcome {
        let joined = self.0.take().map_or(Ok(Ok(())), JoinHandle::join);
        joined.map_err(|_| io::Error::other("the merge thread panicked"))?
    }
}

impl Drop for Merge {
    fn drop(&mut self) {
        let _ = self.0.take().map(JoinHandle::join);
    }
}
