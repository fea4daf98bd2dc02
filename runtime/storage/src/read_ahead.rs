//! Reads on a second thread, ahead of the consumer.

use std::panic::resume_unwind;
use std::sync::mpsc;
use std::thread::Scope;

/// [`read_ahead`] passes items on in batches of this size, of which this many may wait.
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_MAX: usize = 4;

/// Runs the iterator that `start` returns on a thread of its own, and yields its items. `size`
/// gives the bytes of an item. Dropping the result ends that thread.
pub fn read_ahead<'scope, T, E, I>(
    scope: &'scope Scope<'scope, '_>,
    start: impl FnOnce() -> I + Send + 'scope,
    size: fn(&T) -> usize,
) -> impl Iterator<Item = Result<T, E>> + 'scope
where
    T: Send + 'scope,
    E: Send + 'scope,
    I: Iterator<Item = Result<T, E>>,
{
    let (sender, batches) = mpsc::sync_channel(BATCHES_MAX);
    let reader = scope.spawn(move || {
        let mut items = start().peekable();
        while items.peek().is_some() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while bytes < BATCH_BYTES
                && let Some(item) = items.next()
            {
                // An error counts as a full batch, so that it is sent at once.
                bytes += item.as_ref().map_or(BATCH_BYTES, size);
                batch.push(item);
            }
            if sender.send(batch).is_err() {
                return;
            }
        }
    });
    // A panic of the reader must not look like the end of its items.
    let end = std::iter::once_with(|| reader.join().unwrap_or_else(|it| resume_unwind(it)));
    (batches.into_iter().flatten()).chain(end.filter_map(|()| None))
}
