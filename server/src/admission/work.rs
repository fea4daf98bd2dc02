//! Keeps large work off the threads that serve connections. All of it takes turns in one queue,
//! [`Node::offload`]. Small work stays on its thread, since a turn would cost more than the work.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use quorate_runtime::Node;
use quorate_runtime::internal::Owner;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// The most keys, operations or events that are small work.
pub(crate) const SMALL_ITEMS_MAX: usize = 1024;

/// Copying or freeing this much is small work too. It costs less than sending or receiving it.
pub(crate) const SMALL_BYTES_MAX: usize = 2 << 20;

/// A value that may take long to free, and is therefore dropped on a blocking thread.
#[derive(Debug)]
pub(crate) struct Bulky<T: Send + 'static> {
    value: Option<T>,
    is_small: bool,
}

struct Woken(Notify);

/// Runs a future that computes much, each of whose polls is one turn of `owner`. `None` if the
/// runtime is shutting down.
pub(crate) async fn offload_future<T: Send + 'static>(
    node: &Node,
    owner: Owner,
    future: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (mut future, woken) = (Bulky::new(Box::pin(future)), Arc::new(Woken(Notify::new())));
    loop {
        let waker = Waker::from(Arc::clone(&woken));
        let turn = move || {
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            (polled, future)
        };
        let polled;
        (polled, future) = node.offload(owner.clone(), turn).await?;
        match polled {
            Poll::Ready(output) => return Some(output),
            Poll::Pending => woken.0.notified().await,
        }
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl<T: Send + 'static> Bulky<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self::unless(false, value)
    }

    /// If freeing `value` `is_small` work, it is dropped in place.
    pub(crate) const fn unless(is_small: bool, value: T) -> Self {
        Self {
            value: Some(value),
            is_small,
        }
    }
}

impl<T: Send + 'static> Deref for Bulky<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("taken only when dropped")
    }
}

impl<T: Send + 'static> DerefMut for Bulky<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("taken only when dropped")
    }
}

impl<T: Send + 'static> Drop for Bulky<T> {
    fn drop(&mut self) {
        if let Some(value) = self.value.take().filter(|_| !self.is_small) {
            drop_elsewhere(Box::new(value));
        }
    }
}

fn drop_elsewhere(value: Box<dyn Send>) {
    if let Ok(runtime) = Handle::try_current() {
        runtime.spawn_blocking(move || drop(value));
    }
}
