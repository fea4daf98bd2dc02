//! Gives the frames of a snapshot to the production receiver and builder.
//!
//! It collects the parts that the receiver decodes, and builds the snapshot in one step after a
//! simulated disk latency, in which the node may crash.

use std::sync::Arc;

use quorate_core::replica::Input;
use quorate_core::snapshot::{Part, SnapshotFrame, SnapshotHeader, SnapshotRefusal, SnapshotReply};
use quorate_core::store::{RowKind, SliceId, Value, ValueRef};
use quorate_core::wal::{Files as _, slice};
use quorate_storage::disk::FileSystem as _;
use quorate_storage::history;
use quorate_storage::snapshot::Next;

use super::{Running, Storages};
use crate::check::{Verdict, Violation, ensure};
use crate::env::file_system::FileKind;
use crate::env::tables::Rows;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::marks::Mark;
use crate::rng::{Draw, Purpose};
use crate::trace::event::Event;
use crate::world::cluster::transfers::SnapshotIo;
use crate::world::event_loop::context::Context;
use crate::world::event_loop::streams;
use crate::world::member::nodes::Nodes;

/// The parts of a snapshot that have arrived. The builder takes them all in one step.
#[derive(Clone, Debug)]
pub(in crate::world) struct Receiving {
    pub(super) header: SnapshotHeader,
    pub(super) parts: Vec<Part>,
    /// Whether a part was corrupted in transit (D14), or comes from a corrupt file.
    is_corrupt: bool,
    /// The slices that a fault had hit at the sender. The header may give them a wrong length.
    pub(super) hit_at_sender: Vec<SliceId>,
}

impl Receiving {
    fn corrupt(&mut self, draw: &mut Draw) {
        let position = draw.index(self.parts.len());
        let bytes = match &mut self.parts[position] {
            Part::Slice { bytes, .. } => bytes,
            Part::Rows(rows) => {
                let position = draw.index(rows.len());
                &mut rows[position].1
            }
            Part::Values(values) if !values.is_empty() => {
                let position = draw.index(values.len());
                &mut values[position].1
            }
            Part::Values(_) | Part::End => return,
        };
        let mut flipped = bytes.to_vec();
        if let Some(byte) = flipped.get_mut(draw.index(bytes.len().max(1))) {
            *byte ^= 1 << draw.below(8);
            (*bytes, self.is_corrupt) = (Value::new(&flipped), true);
        }
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &(ValueRef, Value)> {
        self.parts.iter().flat_map(|part| match part {
            Part::Values(values) => &values[..],
            Part::Slice { .. } | Part::Rows(_) | Part::End => &[],
        })
    }

    /// A row or an event with its values filled in.
    pub(super) fn unpack(&self, row: &[u8]) -> Vec<u8> {
        let list = row.strip_prefix(&[0x80, 0]);
        let list = list.and_then(|it| postcard::take_from_bytes::<Vec<(usize, ValueRef)>>(it).ok());
        let Some((references, rest)) = list else {
            return row.to_vec();
        };
        let mut row = rest.to_vec();
        for (position, reference) in references.into_iter().rev() {
            let value = self.values().find(|it| it.0 == reference);
            row.splice(
                position..position,
                value.expect("it was verified").1.to_vec(),
            );
        }
        row
    }

    fn rows(&self) -> Rows {
        let rows = self.parts.iter().flat_map(|part| match part {
            Part::Rows(rows) => &rows[..],
            Part::Values(_) | Part::Slice { .. } | Part::End => &[],
        });
        let unpack = |key: &Value, row| RowKind::of(key).map(|_| self.unpack(row));
        rows.map(|(key, row)| {
            (
                key.to_vec(),
                unpack(key, row).unwrap_or_else(|| row.to_vec()),
            )
        })
        .collect()
    }
}

impl Running {
    pub(super) fn build_unfinished(&mut self) {
        let building = self.building.take().map(|(_, snapshot)| snapshot);
        if let Some(Receiving { header, parts, .. }) = building.or(self.receiving.take()) {
            (self.workers.incoming).build(&header, || Some(parts.into_iter()), |_| true);
        }
    }
}

impl Storages {
    pub(in crate::world) fn expire_interrupted(
        &self,
        ctx: &Context,
        nodes: &Nodes,
        node_index: usize,
    ) {
        if let Some(running) = &self[node_index].running {
            running
                .workers
                .incoming
                .on_deadline(nodes[node_index].clock.read(ctx.now));
        }
    }

    /// Hands an incomplete snapshot to the receiver, so that a later transfer can resume it.
    pub(in crate::world) fn interrupt_receiver(
        &mut self,
        ctx: &Context,
        nodes: &Nodes,
        node_index: usize,
    ) {
        let running = self[node_index].running_mut();
        let receiving = running
            .receiving
            .take()
            .expect("a snapshot is being received");
        let now = nodes[node_index].clock.read(ctx.now);
        running
            .workers
            .incoming
            .on_interrupted(now, Box::new(receiving));
    }

    /// Passes a frame to the receiver, and returns whether it was the last one.
    pub(in crate::world) fn receive_frame(
        &mut self,
        node_index: usize,
        frame: SnapshotFrame,
        may_be_corrupt: bool,
    ) -> Result<bool, Violation> {
        let running = self[node_index].running_mut();
        let part = running.workers.incoming.on_frame(frame).map_err(|what| {
            let description = format!("n{node_index} rejects a valid snapshot frame: {what}");
            Violation::new("R15", &[node_index], description)
        })?;
        let is_end = part == Part::End;
        let receiving = running
            .receiving
            .as_mut()
            .expect("a snapshot is being received");
        receiving.parts.push(part);
        receiving.is_corrupt |= may_be_corrupt;
        Ok(is_end)
    }
}

impl SnapshotIo<'_> {
    /// Gives a header to the receiver, and checks that it declines the slices that it has (H2).
    pub(in crate::world) fn offer_to_storage(
        &mut self,
        node_index: usize,
        header: &SnapshotHeader,
        hit_at_sender: &[SliceId],
    ) -> Result<SnapshotReply, Violation> {
        let storage = &mut self.storages[node_index];
        storage.hits.inherit(header);
        // The sender's own check covers its evictions. A receiver without space declines more.
        for file in header.slices.iter().take_while(|it| it.bytes.is_none()) {
            storage.excuse_eviction(file.id.revision);
        }
        if let Some(last) = header.slices.last() {
            storage.note_shortage(last.id.revision);
        }
        self.storages
            .expire_interrupted(self.ctx, self.nodes, node_index);
        let running = self.storages.current(self.ctx, node_index).running_mut();
        let (reply, next) = running.workers.incoming.on_header(header.clone());
        let is_new = matches!(next, Next::Build(_));
        let receiving = match next {
            Next::End => return Ok(reply),
            Next::Build(header) => Receiving {
                header,
                parts: Vec::new(),
                is_corrupt: !hit_at_sender.is_empty(),
                hit_at_sender: hit_at_sender.to_vec(),
            },
            Next::Resume(job) => *job
                .and_then(|it| it.downcast().ok())
                .expect("it was suspended"),
        };
        let has_begun = !receiving.parts.is_empty();
        running.receiving = Some(receiving);
        self.coverage.on_transfer_start(has_begun);
        if let SnapshotReply::From { have, .. } = &reply
            && is_new
        {
            self.check_reuse(node_index, header, have, hit_at_sender)?;
        }
        Ok(reply)
    }

    /// H2: the receiver asks to skip each slice that it has. `skipped` indexes `header.slices`.
    fn check_reuse(
        &mut self,
        node_index: usize,
        header: &SnapshotHeader,
        skipped: &[u32],
        hit_at_sender: &[SliceId],
    ) -> Verdict {
        let storage = &self.storages[node_index];
        let total: u64 = header.slices.iter().filter_map(|file| file.bytes).sum();
        // Reuse is required only with ample space, and if no snapshot has failed verification.
        let has_space =
            (storage.files.volume("/history".as_ref())).is_some_and(|it| it.available / 2 > total);
        let may_lack_values = header.packing.is_some() && !storage.hits().values.is_empty();
        let may_be_corrupt = storage.running().has_refused_snapshot || may_lack_values;
        if !self.checks.is_enabled() || !has_space || may_be_corrupt {
            return Ok(());
        }
        let files = storage.layout_of(&storage.files.copy()).history();
        for (position, file) in (0..).zip(&header.slices) {
            let name = slice::file_name(file.id);
            let length = files.len(&name).ok();
            let is_stored =
                length.is_some() && self.nodes[node_index].tables.slices.contains(&file.id);
            // `bytes` is `None` if the sender has evicted the slice.
            if file.bytes.is_some() && is_stored && !history::is_marked(&files, file.id) {
                let is_reused = skipped.contains(&position);
                ensure(
                    is_reused || storage.is_slice_hit(file.id) || hit_at_sender.contains(&file.id),
                    "H2",
                    &[node_index],
                    || format!("n{node_index} is sent the slice {}, which it has", file.id),
                )?;
                self.checks
                    .cover_if(length != file.bytes, Mark::PackedSliceReused);
            }
        }
        Ok(())
    }

    /// Schedules the building of a snapshot whose frames have all arrived, perhaps corrupted (D14).
    pub(in crate::world) fn queue_build(&mut self, node_index: usize, number: u64) {
        let running = self.storages[node_index].running_mut();
        let mut receiving = running
            .receiving
            .take()
            .expect("a snapshot is being received");
        self.maybe_keep_for_replay(node_index, number, &receiving);
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, 1);
        let (fault, site) = (Fault::CORRUPT_SNAPSHOT, (Place::Snapshot(number), 0));
        if self.ctx.injects(fault, 80, site, &mut draw) {
            receiving.corrupt(&mut draw);
        }
        self.storages[node_index].running_mut().building = Some((number, receiving));
        let latency = self.nodes.sync_latency(self.ctx, node_index) * 4
            + self.storages.hang_left(
                self.ctx.now,
                node_index,
                &[FileKind::Incoming, FileKind::Tables, FileKind::Values],
            );
        self.nodes.arm_crash_within(
            self.ctx,
            node_index,
            latency,
            20,
            streams::CRASH_IN_SNAPSHOT_WRITE,
        );
        let incarnation = self.nodes[node_index].incarnation;
        self.ctx.schedule(
            latency,
            Event::snapshot_stored(node_index, incarnation, number),
        );
    }

    pub(in crate::world) fn build_snapshot(&mut self, node_index: usize, number: u64) -> Verdict {
        let storage = self.storages.current(self.ctx, node_index);
        let failures = storage.files.failures();
        let running = storage.running_mut();
        let Some((_, receiving)) = running.building.take_if(|(it, _)| *it == number) else {
            return Ok(());
        };
        let incoming = Arc::clone(&running.workers.incoming);
        let mut result = None;
        incoming.build(
            &receiving.header,
            || Some(receiving.parts.iter().cloned()),
            |built| {
                result = Some(incoming.on_built(built));
                true
            },
        );
        let (reply, store) = result.expect("the builder has run");
        let is_refused = reply == SnapshotReply::Refused(SnapshotRefusal::Damaged);
        running.has_refused_snapshot |= is_refused;
        running.has_snapshot = store.is_ok();
        // The builder also reads what it has written, and the slices that it reuses.
        let storage = &self.storages[node_index];
        let is_justified = || {
            receiving.is_corrupt
                || storage.files.failures() > failures
                || (receiving.header.slices.iter()).any(|it| storage.is_slice_hit(it.id))
        };
        ensure(!is_refused || is_justified(), "R15", &[node_index], || {
            format!(
                "n{node_index} rejects an intact snapshot: {:?}",
                store.as_ref().err()
            )
        })?;
        self.send_last_reply(node_index, number, &reply)?;
        let Ok(mut store) = store else {
            return Ok(());
        };
        self.storages.oracle.attach(&mut store);
        let rows = receiving.rows();
        self.checks
            .on_snapshot_received(node_index, &store, &rows)?;
        if self.checks.is_enabled() && !receiving.is_corrupt {
            receiving.check_verification(node_index, &store)?;
        }
        // Check the watches now, before the snapshot replaces the history.
        let process = self.nodes[node_index].running();
        process.check_idle_watches(self.checks, node_index)?;
        self.feed_and_wake(node_index, Input::SnapshotReceived { store });
        Ok(())
    }
}
