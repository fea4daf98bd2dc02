//! The thread that reads slices from disk for lagging watches.

use std::sync::Arc;

use quorate_core::replica::Input;
use quorate_core::store::SliceId;
use quorate_core::store::v3::KeyRange;
use quorate_storage::history::read_for;

use crate::error::Fatal;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::{Mail, Shared};

pub(crate) type SliceRead = (SliceId, Arc<[KeyRange]>);

/// It has its own thread, so that a long checkpoint does not delay the watches.
pub(crate) struct HistoryReader {
    inbox: Arc<Inbox<SliceRead>>,
    driver: Arc<Shared>,
}

impl HistoryReader {
    pub(crate) fn new(inbox: Arc<Inbox<SliceRead>>, driver: Arc<Shared>) -> Self {
        Self { inbox, driver }
    }

    /// Runs until the inbox is closed. An unreadable slice ends the watches that need it.
    pub(crate) fn run(self) -> Result<(), Fatal> {
        let mut batch = Vec::new();
        while self.inbox.receive(&mut batch, None) {
            for (slice, keys) in batch.drain(..) {
                let files = &self.driver.storage.history;
                let events = read_for(files, slice, &keys).map_err(|what| files.lost(slice, &what));
                let input = Input::HistoryReadFor {
                    slice,
                    keys,
                    events,
                };
                let _ = self.driver.inbox.send(Mail::Input(input));
            }
        }
        Ok(())
    }
}
