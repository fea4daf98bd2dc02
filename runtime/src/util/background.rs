//! Spawns low-priority threads for work that no client waits for.

use std::io;
use std::thread;

/// Runs `work`, which may block, on a new low-priority thread.
///
/// # Errors
///
/// The thread cannot be spawned.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = thread::Builder::new().name(name.to_owned());
    let spawned = thread.spawn(move || {
        // About a tenth of a contended CPU.
        lower_priority(10);
        work();
    });
    spawned.map(drop)
}

/// Raises the calling thread's nice value by `steps`, if permitted.
#[cfg(target_os = "linux")]
pub(crate) fn lower_priority(steps: i32) {
    // On Linux, this affects only the calling thread.
    let _ = rustix::process::nice(steps);
}

/// Other systems have no nice value per thread.
#[cfg(not(target_os = "linux"))]
pub(crate) const fn lower_priority(_steps: i32) {}
