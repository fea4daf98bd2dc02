//! The `quorate` executable. Its code is the library's module `program`.

#![forbid(unsafe_code)]

#[cfg(runbooks_in_main)]
#[path = "console/runbooks.rs"]
mod runbooks;

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(runbooks_in_main)]
    quorate::internal::set_runbooks(runbooks::PAGES);
    quorate::internal::main()
}
