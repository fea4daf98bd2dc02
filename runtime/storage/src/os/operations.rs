//! Times the disk operations in progress. A histogram counts only those that have returned, so it
//! cannot show a disk that hangs.
//!
//! The unit is a call to the file system, not a checkpoint, which may take minutes on a good disk.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use crate::sync::lock;

/// When a thread's operation began. Each thread has its own, so that operations share no lock.
type Began = Mutex<Option<Instant>>;

static THREADS: Mutex<Vec<Weak<Began>>> = Mutex::new(Vec::new());

thread_local! {
    static BEGAN: Arc<Began> = {
        let (began, mut threads) = (Arc::default(), lock(&THREADS));
        threads.retain(|thread| thread.strong_count() > 0);
        threads.push(Arc::downgrade(&began));
        began
    };
}

/// Runs a disk operation, which must not call this function again.
pub fn timed<T>(operation: impl FnOnce() -> T) -> T {
    BEGAN.with(|began| *lock(began) = Some(Instant::now()));
    let result = operation();
    BEGAN.with(|began| *lock(began) = None);
    result
}

/// The age of the oldest unfinished disk operation in this process, or zero if there is none.
#[must_use]
pub fn oldest_operation() -> Duration {
    let threads = lock(&THREADS);
    let starts = threads.iter().filter_map(|it| *lock(&*it.upgrade()?));
    starts.min().map_or(Duration::ZERO, |it| it.elapsed())
}
