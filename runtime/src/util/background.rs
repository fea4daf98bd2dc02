//! Lowers the priority of background threads, so that client requests run first.

#[cfg(target_os = "linux")]
pub(crate) fn lower_priority(steps: i32) {
    // On Linux, this affects only the calling thread.
    let _ = rustix::process::nice(steps);
}

/// Other systems have no nice value per thread.
#[cfg(not(target_os = "linux"))]
pub(crate) const fn lower_priority(_steps: i32) {}
