//! The receiving end of a transfer: which snapshot is accepted, and which parts of it are needed.
//!
//! The receiver reuses the slices that it already has, and declines the oldest if its disk is short
//! of space or they would take too long. A declined slice counts as evicted.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::mem;

use super::{
    Assembly, Part, SnapshotFrame, SnapshotHeader, SnapshotRefusal, SnapshotReply, TransferLimits,
};
use crate::ids::{Index, LogId};
use crate::store::{SliceId, SliceSum, Store, slices_to_evict};
use crate::time::{Duration, Instant};

/// The response to a header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// What to tell the sender. After [`SnapshotReply::From`], this stream owns the receiver until
    /// it is interrupted, aborted or verified. Any other reply ends the stream.
    pub reply: SnapshotReply,
    /// If set, discard any interrupted snapshot and build this one. Declined slices are absent
    /// from it, and count as evicted.
    pub build: Option<SnapshotHeader>,
}

/// Receives snapshots for one member.
///
/// Invariant: there is at most one snapshot between its header and its installation or removal,
/// because all are built in the same directory.
#[derive(Clone, Debug)]
pub struct Receiver {
    resume_timeout: Duration,
    history_bytes_max: u64,
    stage: Stage,
    /// Whether local slices are used instead of being sent. A failed verification clears this,
    /// since a corrupt local slice would otherwise fail every later transfer too.
    reuses_slices: bool,
    installed: Option<LogId>,
    /// The log index of the last purge. An older snapshot would bring the purged values back to the
    /// disk.
    purged: Index,
}

#[derive(Clone, Debug)]
enum Stage {
    Idle,
    Receiving(Assembly),
    Interrupted {
        assembly: Assembly,
        until: Instant,
    },
    /// The snapshot is verified, and waits for the replica to install or drop it.
    Ready(LogId),
}

impl Receiver {
    /// An idle receiver.
    #[must_use]
    pub const fn new(limits: &TransferLimits) -> Self {
        Self {
            resume_timeout: limits.resume_timeout,
            history_bytes_max: limits.history_bytes_max,
            stage: Stage::Idle,
            reuses_slices: true,
            installed: None,
            purged: Index::ZERO,
        }
    }

    /// Handles the header of a new stream. `local` has the length of this member's file for each
    /// slice in the header, and `available` is the free disk space, if known.
    pub fn on_header(
        &mut self,
        header: SnapshotHeader,
        local: &[Option<u64>],
        available: Option<u64>,
    ) -> Offer {
        let respond = |reply| Offer { reply, build: None };
        if self.installed.is_some_and(|last| last >= header.last) {
            return respond(SnapshotReply::Received);
        }
        // The snapshot predates a purge that this member has applied, so it is not needed and may
        // hold purged values. Claim success, so that the sender stops.
        if header.last.index < self.purged {
            return respond(SnapshotReply::Received);
        }
        let (assembly, build) = match &self.stage {
            Stage::Receiving(_) | Stage::Ready(_) => {
                return respond(SnapshotReply::Refused(SnapshotRefusal::Busy));
            }
            Stage::Interrupted { assembly, .. } if *assembly.header() == header => {
                (assembly.clone(), None)
            }
            Stage::Interrupted { .. } | Stage::Idle => {
                let (build, skipped) = self.select_slices(&header, local, available);
                let Ok(assembly) = Assembly::new(header, skipped) else {
                    return respond(SnapshotReply::Refused(SnapshotRefusal::Damaged));
                };
                (assembly, Some(build))
            }
        };
        let reply = assembly.resume();
        self.stage = Stage::Receiving(assembly);
        Offer { reply, build }
    }

    fn select_slices(
        &self,
        header: &SnapshotHeader,
        local: &[Option<u64>],
        available: Option<u64>,
    ) -> (SnapshotHeader, Vec<u32>) {
        // For each slice, the bytes to transfer. `None` if it is reused or the sender lacks it.
        let missing = header.slices.iter().enumerate().map(|(position, slice)| {
            let is_reused = self.reuses_slices && local.get(position) == Some(&slice.bytes);
            slice.bytes.filter(|_| !is_reused)
        });
        let sizes = missing.clone().map(|bytes| bytes.unwrap_or(0));
        // History may take half of the free space. The other half is left for the tables, whose
        // size is not known in advance.
        let space = available.map_or(u64::MAX, |bytes| bytes / 2);
        let budget = space.min(self.history_bytes_max);
        // The number of oldest slices to decline, so that the rest fit in the budget.
        let declined = slices_to_evict(sizes.clone(), budget, sizes.fold(0, u64::saturating_add));
        let mut build = header.clone();
        let mut skipped = Vec::new();
        let mut has_older = false;
        for ((position, slice), missing) in (0_u32..).zip(&mut build.slices).zip(missing) {
            let is_declined = (position as usize) < declined;
            if slice.bytes.is_some() && (is_declined || missing.is_none()) {
                skipped.push(position);
            }
            if is_declined {
                slice.bytes = None;
            } else if slice.bytes.is_none() && has_older && self.reuses_slices {
                // The sender has lost it to corruption, which must not cost this member its copy.
                slice.bytes = local.get(position as usize).copied().flatten();
            }
            has_older |= slice.bytes.is_some();
        }
        (build, skipped)
    }

    /// Accepts the next frame of the stream.
    ///
    /// # Errors
    /// How it violates the protocol. The driver then aborts.
    pub fn on_frame(&mut self, frame: SnapshotFrame) -> Result<Part, &'static str> {
        let Stage::Receiving(assembly) = &mut self.stage else {
            return Err("no snapshot is being received");
        };
        assembly.accept(frame)
    }

    /// Reports that the stream has broken. The data received so far is kept until
    /// [`deadline`](Self::deadline).
    pub fn on_interrupted(&mut self, now: Instant) {
        let until = now + self.resume_timeout;
        self.stage = match mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Receiving(assembly) => Stage::Interrupted { assembly, until },
            other @ (Stage::Idle | Stage::Interrupted { .. } | Stage::Ready(_)) => other,
        };
    }

    /// Reports that the driver has refused the stream before its end, and has removed what it
    /// wrote.
    pub fn on_aborted(&mut self) {
        self.stage = Stage::Idle;
    }

    /// Takes the result of building and verifying the complete snapshot, and returns the last
    /// reply. After a success, the driver passes the store to the replica.
    pub fn on_verified(&mut self, result: Result<LogId, SnapshotRefusal>) -> SnapshotReply {
        match result {
            Ok(last) => {
                self.stage = Stage::Ready(last);
                SnapshotReply::Received
            }
            Err(refusal) => {
                self.stage = Stage::Idle;
                self.reuses_slices &= refusal != SnapshotRefusal::Damaged;
                SnapshotReply::Refused(refusal)
            }
        }
    }

    /// When an interrupted snapshot expires.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        match self.stage {
            Stage::Interrupted { until, .. } => Some(until),
            Stage::Idle | Stage::Receiving(_) | Stage::Ready(_) => None,
        }
    }

    /// Returns whether the driver must now discard the interrupted snapshot.
    pub fn on_deadline(&mut self, now: Instant) -> bool {
        let is_due = self.deadline().is_some_and(|until| until <= now);
        if is_due {
            self.stage = Stage::Idle;
        }
        is_due
    }

    /// Reports that the member has applied a purge at `index`, and so needs no older snapshot.
    /// Returns whether the receiver is now idle, in which case the driver must remove any
    /// interrupted snapshot.
    pub fn on_purge(&mut self, index: Index) -> bool {
        self.purged = self.purged.max(index);
        if matches!(self.stage, Stage::Interrupted { .. }) {
            self.stage = Stage::Idle;
        }
        matches!(self.stage, Stage::Idle)
    }

    /// The last entry of the verified snapshot that waits for the replica.
    #[must_use]
    pub const fn ready(&self) -> Option<LogId> {
        match self.stage {
            Stage::Ready(last) => Some(last),
            Stage::Idle | Stage::Receiving(_) | Stage::Interrupted { .. } => None,
        }
    }

    /// Reports that the verified snapshot has replaced the member's tables.
    pub fn on_installed(&mut self) {
        self.installed = self.ready();
        self.reuses_slices = true;
        self.stage = Stage::Idle;
    }

    /// Reports that the member has lost a value. It then needs even the snapshot that it has
    /// installed before, and its slices may lack that value too.
    pub const fn on_values_lost(&mut self) {
        (self.installed, self.reuses_slices) = (None, false);
    }

    /// Reports that the files of the verified snapshot were removed.
    pub fn on_discarded(&mut self) {
        self.stage = Stage::Idle;
    }
}

impl SnapshotHeader {
    /// Checks a store that was loaded from the received rows. `sum_of` reads a received or reused
    /// slice, and returns `None` if it is missing or corrupt.
    ///
    /// # Errors
    /// How the snapshot differs from this header.
    pub fn verify(
        &self,
        store: &Store,
        mut sum_of: impl FnMut(SliceId) -> Option<SliceSum>,
    ) -> Result<(), String> {
        if (store.applied(), store.hash()) != (self.last, self.hash) {
            return Err("state hash does not match the snapshot header".into());
        }
        let listed = self.slices.iter().map(|file| file.id);
        if !listed.eq(store.slices().map(|info| info.id)) {
            return Err("the snapshot header lists other history slices than its state".into());
        }
        for (file, info) in self.slices.iter().zip(store.slices()) {
            if file.bytes.is_some() && sum_of(info.id).is_none_or(|sum| !info.adds_up_to(&sum)) {
                return Err(format!("history slice {} is missing or corrupt", info.id));
            }
        }
        Ok(())
    }
}
