//! Finds the programs under test.
//!
//! Cargo builds a package's programs only for that package's own tests, such as `smoke`. For `it`,
//! this module runs cargo, so that the programs are never older than their source.

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

static SERVER: LazyLock<String> = LazyLock::new(|| {
    let known = option_env!("CARGO_BIN_EXE_quorate").map(str::to_owned);
    known.or_else(prebuilt).unwrap_or_else(build)
});

pub(crate) fn server_program() -> &'static str {
    &SERVER
}

pub(crate) fn ctl_program() -> &'static str {
    static CTL: LazyLock<String> = LazyLock::new(|| format!("{}ctl", server_program()));
    &CTL
}

pub(crate) fn server_directory() -> &'static Path {
    let mut parents = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    parents
        .find(|it| it.ends_with("server"))
        .expect("a checkout")
}

/// The server that `QUORATE_BINARY` names. A relative path starts at the repository's root.
fn prebuilt() -> Option<String> {
    let path = server_directory().with_file_name(env::var_os("QUORATE_BINARY")?);
    let path = fs::canonicalize(path).expect("QUORATE_BINARY exists");
    Some(path.display().to_string())
}

/// Builds both programs, and returns the server. After `cargo test --workspace`, both are fresh.
fn build() -> String {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("");
    let (profile, directory) = if cfg!(debug_assertions) {
        ("--profile=dev", "debug")
    } else {
        ("--profile=release", "release")
    };
    let mut cargo = quorate_harness::cargo();
    cargo.current_dir(server_directory()).arg("build");
    cargo.args([profile, "--quiet", "--bin=quorate", "--bin=quoratectl"]);
    // An example makes cargo select the features with which it has built the tests.
    cargo.args(["--workspace", "--example=trouble_client"]);
    let status = cargo.arg("--target-dir").arg(&target).status();
    assert!(status.expect("cargo runs").success(), "{cargo:?} failed");
    target.join(directory).join("quorate").display().to_string()
}
