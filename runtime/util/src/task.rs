//! Spawns tasks without compiling tokio's task machinery for each of them.
//!
//! `tokio::spawn` makes four task types for every future: one for each scheduler, and both again
//! for a future so large that it boxes it. These functions always box, which costs an allocation
//! and an indirect call. So tasks that start for every request or connection use tokio's own.

use std::any::Any;
use std::pin::Pin;

use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

/// Like [`tokio::spawn`].
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(task))
}

/// Like [`tokio::task::spawn_blocking`]. The work starts even if the result is not awaited.
pub fn spawn_blocking<T, F>(work: F) -> impl Future<Output = Result<T, JoinError>> + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let task = spawn_blocking_boxed(Box::new(|| Box::new(work())));
    async {
        Ok(*task
            .await?
            .downcast()
            .expect("the type of this work's result"))
    }
}

#[inline(never)]
fn spawn_boxed(task: Pin<Box<dyn Future<Output = ()> + Send>>) -> JoinHandle<()> {
    tokio::spawn(task)
}

#[inline(never)]
fn spawn_blocking_boxed(work: Box<dyn FnOnce() -> Output + Send>) -> JoinHandle<Output> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn blocking_work_starts_at_once_and_returns_its_result_or_panic() {
        let (started, start) = oneshot::channel();
        let task = spawn_blocking(move || started.send(()).map(|()| 7));
        start.await.expect("a start before the first poll");
        assert_eq!(task.await.expect("no panic"), Ok(7));
        let failed = spawn_blocking(|| panic!("on purpose")).await;
        assert!(failed.is_err_and(|error| error.is_panic()));
    }
}
