//! The pages of the manual that findings cite, so that their links need neither the internet nor
//! the source. This is a module of either the library or `main.rs`; see `build.rs`.

// `manual` is a symbolic link, which `cargo package` follows.
macro_rules! pages {
    ($($name:literal,)*) => {
        &[$((concat!("/manual/", $name), include_str!(concat!("manual/", $name))),)*]
    };
}

/// Paths below `/ui`, with their contents.
pub(crate) const PAGES: &[(&str, &str)] = pages![
    "backup.md",
    "configuration.md",
    "guarantees.md",
    "incidents.md",
    "membership.md",
    "move.md",
    "operations.md",
    "production.md",
    "quoratectl.md",
    "security.md",
    "standby.md",
    "troubleshooting.md",
    "upgrade.md",
];
