//! The workers that write a member's files. Each handles one batch of mail per call. Production
//! gives each a thread, and the simulator calls them in turn.

mod checkpoint;
mod reclaim;
mod scrub;
mod wal;

use std::sync::Arc;

pub use checkpoint::Checkpointer;
use quorate_core::snapshot::TransferLimits;
use quorate_core::space::{MergePolicy, SpaceLimits};
use quorate_core::store::Store;
pub use wal::WalWriter;

use crate::recovery::OpenFiles;
use crate::shared::Shared;
use crate::snapshot::Incoming;

/// The policies of the workers.
#[derive(Clone, Debug)]
pub struct Policies {
    /// When to free disk space.
    pub space: SpaceLimits,
    /// When to merge the tables.
    pub merges: MergePolicy,
    /// The limits for an incoming snapshot.
    pub transfer: TransferLimits,
}

/// The workers of one member.
#[derive(Debug)]
pub struct Workers {
    /// Writes the WAL.
    pub log: WalWriter,
    /// Writes all other files.
    pub checkpoints: Checkpointer,
    /// Receives snapshots.
    pub incoming: Arc<Incoming>,
}

impl Workers {
    /// The workers for the `files` from which `store` was recovered.
    #[must_use]
    pub fn new(files: OpenFiles, store: &Store, shared: &Arc<Shared>, policies: Policies) -> Self {
        let (layout, history) = (shared.layout.clone(), Arc::clone(&shared.history));
        layout.watch();
        let directory = layout.tables(files.generation);
        let incoming = Incoming::new(layout, files.generation, history, &policies.transfer);
        let incoming = Arc::new(incoming);
        shared.metrics().files.lost_slices.inc_by(files.lost_slices);
        Self {
            log: WalWriter::new(
                files.log,
                files.log_limits,
                shared,
                &incoming,
                policies.space.reserve_bytes,
            ),
            checkpoints: Checkpointer::new(
                files.tables,
                directory,
                store,
                shared,
                &incoming,
                policies,
            ),
            incoming,
        }
    }
}
