//! Sends a request for each of many keys, several at a time.

use futures_util::{StreamExt as _, stream};
use quorate_client::v3::{CallError, ErrorKind};

use crate::error::Error;

/// An error that may only mean that the request has waited too long.
pub(super) trait Timeout {
    fn may_be_timeout(&self) -> bool;
}

impl Timeout for CallError {
    fn may_be_timeout(&self) -> bool {
        self.kind == ErrorKind::TimedOut
    }
}

impl Timeout for Error {
    fn may_be_timeout(&self) -> bool {
        self.is_transient()
    }
}

/// Reports the result of `request` for each item in order, and stops at the first error.
///
/// Under a low rate limit, concurrent requests queue behind each other and time out. After a
/// timeout, the requests in flight and all later ones are therefore sent one at a time. They must
/// be safe to repeat.
pub(super) async fn run<I: Copy, T, E: Timeout, F: Future<Output = Result<T, E>>>(
    items: &[I],
    mut in_flight: usize,
    request: impl Fn(I) -> F,
    mut report: impl FnMut(I, T),
) -> Result<(), E> {
    let mut done = 0;
    while done < items.len() {
        let rest = stream::iter(items[done..].iter().copied());
        let mut results = rest.map(&request).buffered(in_flight);
        while let Some(result) = results.next().await {
            if in_flight > 1 && result.as_ref().is_err_and(E::may_be_timeout) {
                in_flight = 1;
                break;
            }
            report(items[done], result?);
            done += 1;
        }
    }
    Ok(())
}
