//! Spawns low-priority threads for work that no client waits for.

use std::io;
use std::thread;

/// Runs `work` on a thread of its own, which may block.
///
/// # Errors
/// The system has no thread left.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = thread::Builder::new().name(name.to_owned());
    let spawned = thread.spawn(move || {
        #[cfg(target_os = "linux")]
        lower_priority();
        work();
    });
    spawned.map(drop)
}

/// Lowers the calling thread's priority if permitted. Only Linux has per-thread nice values.
#[cfg(target_os = "linux")]
fn lower_priority() {
    /// Leaves this thread about a tenth of a contended CPU.
    const NICE: i32 = 10;
    let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE);
}
