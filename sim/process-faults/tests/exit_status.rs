//! Tests the exit status, by which CI distinguishes a violated guarantee (1) from a failed run (2).

use std::process::Command;

#[test]
fn a_usage_error_is_not_reported_as_a_broken_guarantee() {
    let output = Command::new(env!("CARGO_BIN_EXE_process-faults"))
        .args(["--self-test", "unknown"])
        .output()
        .expect("the program starts");
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("stale-v2-read"));
}
