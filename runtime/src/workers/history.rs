//! The thread that reads history slices (files of past events) from disk for lagging watches.

use std::sync::Arc;

use quorate_core::replica::Input;
use quorate_core::store::{HistoryLost, SliceId};
use quorate_storage::history::read;
use tracing::error;

use crate::error::Fatal;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::{Mail, Shared};

/// Reads slices for lagging watches. It has its own thread, so that a long checkpoint does not
/// delay them.
pub(crate) struct HistoryReader {
    inbox: Arc<Inbox<SliceId>>,
    driver: Arc<Shared>,
}

impl HistoryReader {
    pub(crate) fn new(inbox: Arc<Inbox<SliceId>>, driver: Arc<Shared>) -> Self {
        Self { inbox, driver }
    }

    /// Runs until the inbox is closed. An unreadable slice ends the watches that need it.
    pub(crate) fn run(self) -> Result<(), Fatal> {
        let mut batch = Vec::new();
        while self.inbox.receive(&mut batch, None) {
            for slice in batch.drain(..) {
                let events = read(&self.driver.storage.history, slice).map_err(|what| {
                    error!(%slice, what, "cannot read history slice");
                    HistoryLost
                });
                let input = Input::HistoryRead { slice, events };
                let _ = self.driver.inbox.send(Mail::Input(input));
            }
        }
        Ok(())
    }
}
