//! The thread that reads slices from disk for lagging watches.

use quorate_core::replica::Input;
use quorate_core::store::HistoryRequest;
use quorate_storage::history::serve;

use crate::mailbox::inbox::Inbox;
use crate::mailbox::{Mail, Shared};

/// Runs until the inbox is closed. An unreadable slice ends the watches that need it.
/// It has its own thread, so that a long checkpoint does not delay the watches.
pub(crate) fn run(inbox: &Inbox<HistoryRequest>, driver: &Shared) {
    let mut batch = Vec::new();
    while inbox.receive(&mut batch, None) {
        for request in batch.drain(..) {
            let input = Input::HistorySearched(serve(&driver.storage.history, request));
            let _ = driver.inbox.send(Mail::Input(input));
        }
    }
}
