//! Chooses the crate that embeds the console's runbooks, which are pages of the manual.
//!
//! By default it is the library, so that every program that embeds the server can serve them. In
//! this repository, an edit of the manual would then recompile the library and all that depends on
//! it. `.cargo/config.toml` therefore sets a variable that moves them to `main.rs`.

const VARIABLE: &str = "EMBED_QUORATE_RUNBOOKS_IN";

fn main() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    println!("cargo::rustc-check-cfg=cfg(runbooks_in_main)");
    if std::env::var_os(VARIABLE).is_some_and(|place| place == "main") {
        println!("cargo::rustc-cfg=runbooks_in_main");
    }
}
