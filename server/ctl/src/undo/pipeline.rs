//! Sends a request for each of many keys, several at a time.

use futures_util::{StreamExt as _, stream};
use quorate_client::v3::{CallError, ErrorKind};

/// Reports the result of `request` for each item in order, and stops at the first error.
///
/// Under a low rate limit, concurrent requests queue behind each other and time out. After a
/// timeout, the requests in flight and all later ones are therefore sent one at a time. They must
/// be safe to repeat.
pub(super) async fn run<I: Copy, T, E, F: Future<Output = Result<T, E>>>(
    items: &[I],
    mut in_flight: usize,
    may_be_timeout: fn(&E) -> bool,
    request: impl Fn(I) -> F,
    mut report: impl FnMut(I, T),
) -> Result<(), E> {
    let mut done = 0;
    while done < items.len() {
        let rest = stream::iter(items[done..].iter().copied());
        let mut results = rest.map(&request).buffered(in_flight);
        while let Some(result) = results.next().await {
            if in_flight > 1 && result.as_ref().is_err_and(may_be_timeout) {
                in_flight = 1;
                break;
            }
            report(items[done], result?);
            done += 1;
        }
    }
    Ok(())
}

pub(super) fn is_timeout(error: &CallError) -> bool {
    error.kind == ErrorKind::TimedOut
}
