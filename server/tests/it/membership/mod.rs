//! Tests of membership changes, disaster recovery and rolling upgrades on real processes.

mod api;
mod divergence;
mod operator;
mod recovery;
mod resize;
mod standby;
mod upgrade;

/// Keeps so little log that new and lagging members need a snapshot.
const SHORT_LOG: &[&str] = &["--checkpoint-bytes=16KiB", "--log-retention-bytes=16KiB"];
