//! Uses the parts of a received snapshot again: to replay it much later (N4), and to check that its
//! verification would have noticed a difference (H3).

use quorate_core::snapshot::{CheckpointReader, Framer, Part, SnapshotFrame, SnapshotReply};
use quorate_core::store::{SliceId, SliceSum, Store, Value, ValueId, ValueRef};
use quorate_core::wal::{Files as _, MemoryFiles, slice};

use super::Receiving;
use crate::check::Verdict;
use crate::check::data::transfer::check_verification;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::world::cluster::transfers::SnapshotIo;

impl Receiving {
    /// The file of a slice. It is empty if the sender has skipped it.
    fn slice(&self, wanted: SliceId) -> Vec<u8> {
        let pieces = self.parts.iter().filter_map(|part| match part {
            Part::Slice { id, bytes, .. } => (*id == wanted).then_some(&bytes[..]),
            Part::Values(_) | Part::Rows(_) | Part::End => None,
        });
        Vec::from_iter(pieces).concat()
    }

    pub(super) fn check_verification(&self, node_index: usize, store: &Store) -> Verdict {
        let (mut header, mut files) = (self.header.clone(), MemoryFiles::new());
        for (age, file) in header.slices.iter_mut().rev().enumerate() {
            let bytes = if age < 3 {
                self.slice(file.id)
            } else {
                Vec::new()
            };
            file.bytes = file.bytes.filter(|_| !bytes.is_empty());
            let name = slice::file_name(file.id);
            let allocated = files.allocate(&name, bytes.len() as u64);
            (allocated.and(files.write_at(&name, 0, &bytes))).expect("memory has space");
        }
        let sum_of = |id| {
            let mut records = slice::read(&files, id).ok()?;
            // A packed slice begins with a header.
            records.retain(|record| !record.starts_with(&[0x81, 0]));
            SliceSum::of(records.iter().map(|record| self.unpack(record)))
        };
        check_verification(node_index, &header, store, sum_of)
    }
}

impl CheckpointReader for &Receiving {
    fn next_values(
        &mut self,
        after: Option<ValueId>,
        _: &[u32],
        _: usize,
    ) -> Result<Vec<(ValueRef, Value)>, String> {
        Ok(self
            .values()
            .filter(|it| Some(it.0.id) > after)
            .cloned()
            .collect())
    }

    fn read_slice(&mut self, position: usize, offset: u64, length: usize) -> Result<Value, String> {
        let start = usize::try_from(offset).expect("slices are small");
        let file = self.slice(self.header.slices[position].id);
        let piece = file.get(start..start + length).map(Value::new);
        piece.ok_or_else(|| "the slice was not sent".into())
    }

    fn next_row(&mut self, after: Option<&[u8]>) -> Result<Option<(Value, Value)>, String> {
        let is_past = |(key, _): &(Value, Value)| after.is_some_and(|after| key[..] <= *after);
        let row = self.parts.iter().find_map(|part| match part {
            Part::Rows(rows) => rows.get(rows.partition_point(is_past)),
            Part::Values(_) | Part::Slice { .. } | Part::End => None,
        });
        Ok(row.cloned())
    }
}

impl SnapshotIo<'_> {
    /// May schedule the replay of a snapshot that has just arrived, for when it is stale.
    pub(super) fn maybe_keep_for_replay(
        &mut self,
        node_index: usize,
        number: u64,
        parts: &Receiving,
    ) {
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, 4);
        let site = (Place::Snapshot(number), 0);
        if self.ctx.arms(Fault::MESSAGE_REPLAY, 60, site, &mut draw) {
            let replay = Event::snapshot_replay(node_index, self.transfers.replayable.len());
            self.transfers.replayable.push(parts.clone());
            let after = draw.duration_around(self.ctx.timeout_max() * 12);
            self.ctx.schedule(after, replay);
        }
    }

    pub(in crate::world) fn replay_snapshot(
        &mut self,
        node_index: usize,
        position: usize,
    ) -> Verdict {
        if !self.nodes.is_running(node_index) {
            return Ok(());
        }
        self.ctx.faults.count(Fault::MESSAGE_REPLAY);
        let snapshot = self.transfers.replayable[position].clone();
        let reply = self.offer_to_storage(node_index, &snapshot.header, &snapshot.hit_at_sender)?;
        let SnapshotReply::From { cursor, have } = reply else {
            return Ok(());
        };
        let mut framer = Framer::new(cursor, have, SnapshotFrame::BYTES);
        while let Some(Ok(frame)) = framer.next_frame(&snapshot.header, &mut &snapshot) {
            if self.storages.receive_frame(node_index, frame, false)? {
                let number = self.transfers.next_number();
                self.queue_build(node_index, number);
                return Ok(());
            }
        }
        // The receiver wants a slice that it had the first time, so the stream breaks.
        (self.storages).interrupt_receiver(self.ctx, self.nodes, node_index);
        Ok(())
    }
}
