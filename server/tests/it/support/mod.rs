//! Servers, clusters and clients that `it` and `smoke` share. They add assertions to the launchers
//! and the HTTP client of `quorate-testing` and `quorate-harness`.

pub(crate) mod authority;
pub(crate) mod backup;
pub(crate) mod caller;
pub(crate) mod checker;
pub(crate) mod cluster;
pub(crate) mod ctl;
pub(crate) mod errors;
pub(crate) mod exit;
pub(crate) mod exposition;
pub(crate) mod files;
pub(crate) mod harness;
pub(crate) mod http2;
pub(crate) mod process;
pub(crate) mod programs;
pub(crate) mod session;
pub(crate) mod tls_files;
pub(crate) mod v3;
pub(crate) mod wait;
pub(crate) mod workload;

pub(crate) use quorate_harness::{blocking, http as client};

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text}");
}
