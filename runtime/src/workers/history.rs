//! The thread that reads slices from disk for lagging watches.

use std::sync::Arc;

use quorate_core::replica::Input;
use quorate_core::store::SliceId;
use quorate_core::store::v3::KeyRange;
use quorate_storage::history::read_for;

use crate::mailbox::inbox::Inbox;
use crate::mailbox::{Mail, Shared};

pub(crate) type SliceRead = (SliceId, Arc<[KeyRange]>);

/// Runs until the inbox is closed. An unreadable slice ends the watches that need it.
/// It has its own thread, so that a long checkpoint does not delay the watches.
pub(crate) fn run(inbox: &Inbox<SliceRead>, driver: &Shared) {
    let mut batch = Vec::new();
    while inbox.receive(&mut batch, None) {
        for (slice, keys) in batch.drain(..) {
            let files = &driver.storage.history;
            let events = read_for(files, slice, &keys).map_err(|what| files.lost(slice, &what));
            let input = Input::HistoryReadFor {
                slice,
                keys,
                events,
            };
            let _ = driver.inbox.send(Mail::Input(input));
        }
    }
}
