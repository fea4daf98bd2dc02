//! Carries out a replica's disk jobs, and checks its side of the driver contract.

use std::collections::BTreeSet;

use quorate_core::replica::{Input, Output};
use quorate_core::store::Changes;
use quorate_core::{Instant, Replica, RequestId, Write};

use crate::disk::Disk;

/// One process of a member.
///
/// Its methods panic unless at most one write and one checkpoint are in flight, writes are numbered
/// consecutively, and each request gets one reply.
#[derive(Debug)]
pub struct Driver {
    /// The replica.
    pub replica: Replica,
    /// The disk that it has started from.
    pub disk: Disk,
    /// The write that is not durable yet.
    pub write_in_flight: Option<Write>,
    /// The checkpoint that is not durable yet.
    pub checkpoint_in_flight: Option<Changes>,
    pending_requests: BTreeSet<RequestId>,
}

impl Driver {
    /// Drives a replica that has just started from `disk`.
    #[must_use]
    pub const fn new(replica: Replica, disk: Disk) -> Self {
        Self {
            replica,
            disk,
            write_in_flight: None,
            checkpoint_in_flight: None,
            pending_requests: BTreeSet::new(),
        }
    }

    /// Records that the replica is about to get `request`.
    pub fn expect_reply(&mut self, request: RequestId) {
        self.pending_requests.insert(request);
    }

    /// The number of requests without a reply.
    #[must_use]
    pub fn pending_requests(&self) -> usize {
        self.pending_requests.len()
    }

    /// The replica's next output. A write or a checkpoint is then in flight.
    pub fn poll_output(&mut self, now: Instant) -> Option<Output> {
        let output = self.replica.poll_output(now)?;
        if let Output::Persist(write) = &output {
            let earlier = self.write_in_flight.replace(write.clone());
            assert!(earlier.is_none(), "only one write may be in flight");
            assert_eq!(
                write.seq,
                self.disk.log.seq.next(),
                "writes are numbered consecutively"
            );
        } else if let Output::Checkpoint(changes) = &output {
            let earlier = self.checkpoint_in_flight.replace(changes.clone());
            assert!(earlier.is_none(), "only one checkpoint may be in flight");
        } else if let Output::Reply { request, .. } = &output {
            let was_pending = self.pending_requests.remove(request);
            assert!(was_pending, "{request} must get exactly one reply");
        }
        Some(output)
    }

    /// Whether the write in flight follows a snapshot, which must be installed on the disk first.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        let write = self.write_in_flight.as_ref();
        write.is_some_and(|write| write.install.is_some())
    }

    /// Makes the write in flight durable, and reports that to the replica.
    #[track_caller]
    pub fn complete_write(&mut self, now: Instant) {
        let report = self.finish_write().expect("a write is in flight");
        self.replica.handle_input(now, report);
    }

    /// Makes the checkpoint in flight durable, and reports that to the replica.
    #[track_caller]
    pub fn complete_checkpoint(&mut self, now: Instant) {
        let report = self.finish_checkpoint().expect("a checkpoint is in flight");
        self.replica.handle_input(now, report);
    }

    /// Makes the write in flight durable, if there is one. The caller passes the report on.
    #[track_caller]
    pub fn finish_write(&mut self) -> Option<Input> {
        let write = self.write_in_flight.take()?;
        assert!(
            write.install.is_none_or(|last| last == self.disk.log.start),
            "the write follows the installed snapshot"
        );
        self.disk.log.apply(&write);
        Some(Input::Persisted { through: write.seq })
    }

    /// Like [`Self::finish_write`], for the checkpoint in flight.
    pub fn finish_checkpoint(&mut self) -> Option<Input> {
        let changes = self.checkpoint_in_flight.take()?;
        self.disk.checkpoint.write(&changes);
        self.disk.checkpoint.remove_old_slices(&changes);
        let applied = changes.applied;
        Some(Input::Checkpointed { applied })
    }
}
