//! The `quorate` executable. Its code is the library's module `program`.

#![forbid(unsafe_code)]

#[cfg(runbooks_in_main)]
#[path = "console/runbooks.rs"]
mod runbooks;

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use quorate_util::memory::memory_limit;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// For how many milliseconds the allocator keeps freed pages. Its default is a second.
const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";

/// With more memory, what is freed in a second does not matter, and keeping it saves page faults.
const SMALL_MEMORY_BYTES_MAX: u64 = 2 << 30;

/// Replaces this process by one whose allocator returns freed pages at once, if memory is small.
///
/// Large responses free hundreds of megabytes in a second, which no budget counts. The allocator
/// reads its settings before `main`, and safe code has no other way to change them.
fn limit_retained_memory() {
    let is_small = memory_limit().is_some_and(|bytes| bytes <= SMALL_MEMORY_BYTES_MAX);
    let mut arguments = env::args_os();
    if is_small
        && env::var_os(PURGE_DELAY).is_none()
        && let (Ok(program), Some(name)) = (env::current_exe(), arguments.next())
    {
        // It returns only if it fails, and this process is then the best there is.
        let mut command = Command::new(program);
        let _ = command
            .arg0(name)
            .args(arguments)
            .env(PURGE_DELAY, "0")
            .exec();
    }
}

fn main() -> ExitCode {
    limit_retained_memory();
    #[cfg(runbooks_in_main)]
    quorate::internal::set_runbooks(runbooks::PAGES);
    quorate::internal::main()
}
