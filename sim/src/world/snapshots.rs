//! Stores and verifies received snapshots.
//!
//! A snapshot holds rows, which replace the checkpoint *tables* atomically, and slices. A *slice*
//! is an immutable file that holds a part of the event history. An *evicted* slice was dropped to
//! free disk space.
//!
//! This is the model for runs without the production storage code; `storage/snapshots.rs` serves
//! the others. `number` identifies a transfer.

use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_core::LogId;
use quorate_core::replica::Input;
use quorate_core::snapshot::{SnapshotHeader, SnapshotRefusal};
use quorate_core::store::{SliceSum, Store};
use quorate_core::wal::slice;

use super::nodes::Nodes;
use super::space::slices_of;
use super::streams;
use super::transfers::SnapshotIo;
use crate::check::transfer::check_verification;
use crate::check::{Verdict, Violation, integrity};
use crate::env::disk::SimFiles;
use crate::env::snapshot::{Outgoing, SnapshotData};
use crate::env::tables::remove_slices;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::world::node::SnapshotWrite;

impl SnapshotIo<'_> {
    /// Stores a snapshot whose frames have all arrived. If `may_corrupt`, it may be corrupted first
    /// (D14).
    pub(super) fn store_snapshot(
        &mut self,
        node_index: usize,
        number: u64,
        sent: &Outgoing,
        may_corrupt: bool,
    ) -> Verdict {
        let process = self.nodes[node_index].running_mut();
        let incoming = process
            .incoming
            .take()
            .expect("a snapshot is being received");
        let header = incoming.header().clone();
        let mut data = incoming.into_data();
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, 1);
        let corrupts = draw.percent(self.ctx.faults.scale(Fault::CORRUPT_SNAPSHOT, 80));
        let place = Place::Snapshot(number);
        let is_corrupt = may_corrupt
            && self
                .ctx
                .faults
                .should_inject(Fault::CORRUPT_SNAPSHOT, place, 0, corrupts)
            && data.corrupt(&mut draw);
        if is_corrupt {
            self.ctx.faults.record(Fault::CORRUPT_SNAPSHOT, place, 0);
        }
        // The sender omits evicted slices. Add their files anyway: the simulated recovery does not
        // read the markers that record evictions, so it would report these files as lost.
        let absent = header.slices.iter().filter(|file| file.bytes.is_none());
        data.add_files(sent.data.with_only(&absent.map(|file| file.id).collect()));
        self.hosts[node_index].stored_header = Some(header);
        self.write_snapshot(
            node_index,
            number,
            Rc::new(data),
            sent.data.clone(),
            is_corrupt,
        )
    }

    /// Starts writing a received snapshot: its slices to the disk, and its rows beside the tables.
    fn write_snapshot(
        &mut self,
        node_index: usize,
        number: u64,
        received: Rc<SnapshotData>,
        sent: Rc<SnapshotData>,
        is_corrupt: bool,
    ) -> Verdict {
        let node = &mut self.nodes[node_index];
        let incarnation = node.incarnation;
        let mut files = SimFiles::new(node.disk.clone());
        // This fails only on a full disk, which the receiver reports when the job ends.
        let full = received.unpack(&mut files).is_err();
        let job = node.disk.borrow_mut().take_job();
        let process = node.running_mut();
        process.storing.push(SnapshotWrite {
            number,
            job,
            parcel: received,
            sent,
            is_damaged: is_corrupt,
            full,
        });
        let latency = self.nodes.sync_latency(self.ctx, node_index) * 4;
        // In up to 20 percent of these writes, the node crashes before the write ends.
        self.nodes.arm_crash_within(
            self.ctx,
            node_index,
            latency,
            20,
            streams::CRASH_IN_SNAPSHOT_WRITE,
        );
        self.ctx.schedule(
            latency,
            Event::snapshot_stored(node_index, incarnation, number),
        );
        Ok(())
    }

    /// Verifies a snapshot that has become durable, and passes it to the replica.
    pub(super) fn on_snapshot_stored(&mut self, node_index: usize, number: u64) -> Verdict {
        if self.storages.are_used() {
            return self.build_snapshot(node_index, number);
        }
        let node = &mut self.nodes[node_index];
        let disk = node.disk.clone();
        let process = node.running_mut();
        let Some(position) = process
            .storing
            .iter()
            .position(|write| write.number == number)
        else {
            return Ok(());
        };
        let SnapshotWrite {
            job,
            parcel: received,
            sent,
            is_damaged: is_corrupt,
            full,
            ..
        } = process.storing.remove(position);
        disk.borrow_mut().complete(job);
        let header = self.hosts[node_index]
            .stored_header
            .take()
            .expect("the snapshot was being stored");
        if full {
            self.nodes.remove_unused_slices(node_index);
            return self.conclude_transfer(node_index, number, Err(SnapshotRefusal::Disk));
        }
        let store = match verify(node_index, &header, &received, &SimFiles::new(disk))? {
            Ok(store) => {
                integrity::check_snapshot(node_index, received.tables.rows == sent.tables.rows)?;
                store
            }
            Err(_) if is_corrupt => {
                self.ctx.faults.count(Fault::CORRUPT_SNAPSHOT);
                self.nodes.remove_unused_slices(node_index);
                return self.conclude_transfer(node_index, number, Err(SnapshotRefusal::Damaged));
            }
            Err(description) => {
                let description =
                    format!("n{node_index} rejects an intact snapshot: {description}");
                return Err(Violation::new("R15", &[node_index], description));
            }
        };
        self.checks
            .on_snapshot_received(node_index, &store, &received.tables.rows)?;
        self.conclude_transfer(node_index, number, Ok(header.last))?;
        self.hosts[node_index].verified = Some((header, slices_of(&store)));
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, 4);
        let site = (Place::Snapshot(number), 0);
        if self.ctx.arms(Fault::MESSAGE_REPLAY, 60, site, &mut draw) {
            // Replay it later, when it is stale.
            let after = draw.duration_around(self.ctx.timeout_max() * 12);
            self.transfers.replayable.push(sent);
            self.ctx.schedule(
                after,
                Event::snapshot_replay(node_index, self.transfers.replayable.len() - 1),
            );
        }
        let process = self.nodes[node_index].running_mut();
        process.received.push(received);
        // Check the watches now, before the snapshot replaces the history.
        process.check_idle_watches(self.checks, node_index)?;
        let store = Box::new(store);
        self.feed_and_wake(node_index, Input::SnapshotReceived { store });
        Ok(())
    }

    /// Discards a received snapshot.
    pub(super) fn drop_snapshot(&mut self, node_index: usize, last: LogId) -> Verdict {
        self.nodes.take_received(node_index, last)?;
        self.hosts[node_index].receiver.on_discarded();
        self.nodes.remove_unused_slices(node_index);
        Ok(())
    }
}

impl Nodes {
    /// Deletes the slice files that the node no longer needs (see `kept_slices`).
    pub(super) fn remove_unused_slices(&self, node_index: usize) {
        let node = &self[node_index];
        let removed = remove_slices(&mut SimFiles::new(node.disk.clone()), &node.kept_slices());
        removed.expect("unlinking does not fail here");
        node.disk.borrow_mut().complete_now();
    }

    /// Removes and returns the received snapshot whose last entry is `last`.
    pub(super) fn take_received(
        &mut self,
        node_index: usize,
        last: LogId,
    ) -> Result<Rc<SnapshotData>, Violation> {
        let process = self[node_index].running_mut();
        let position = process
            .received
            .iter()
            .position(|received| received.tables.applied == last);
        let position = position.ok_or_else(|| {
            let description =
                format!("n{node_index} refers to a snapshot of {last} that it never received");
            Violation::new("R15", &[node_index], description)
        })?;
        Ok(process.received.remove(position))
    }
}

/// Loads the received rows, and has core verify them and the slices on `disk`. The inner error is
/// the reason to reject the snapshot, and the outer one is a bug in core's verification.
fn verify(
    node_index: usize,
    header: &SnapshotHeader,
    data: &SnapshotData,
    disk: &SimFiles,
) -> Result<Result<Store, String>, Violation> {
    let store = match Store::load(data.tables.rows.iter()) {
        Ok(store) => store,
        Err(error) => return Ok(Err(error.to_string())),
    };
    let sum = |id| Some((id, SliceSum::of(slice::read(disk, id).ok()?.iter())?));
    let present = header.slices.iter().filter(|file| file.bytes.is_some());
    let sums: BTreeMap<_, _> = present.filter_map(|file| sum(file.id)).collect();
    let sum_of = |id| sums.get(&id).copied();
    if let Err(description) = header.verify(&store, sum_of) {
        return Ok(Err(description));
    }
    check_verification(node_index, header, &store, sum_of)?;
    Ok(Ok(store))
}
