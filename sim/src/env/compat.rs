//! Hidden items that remain only so that programs written for earlier releases compile.
//!
//! `Source` and the methods of `Incoming` adapt the old snapshot sender and receiver to core's. The
//! simulator itself uses neither them nor `Network::isolate`.
#![allow(missing_docs, reason = "hidden aliases of documented items")]

use std::collections::BTreeSet;
use std::rc::Rc;

use quorate_core::snapshot::{
    Assembly, Framer, Part, SnapshotFrame, SnapshotHeader, SnapshotReply,
};
use quorate_core::store::Store;
use xxhash_rust::xxh3::Xxh3;

use crate::env::disk::SimFiles;
use crate::env::snapshot::{Incoming, Outgoing, SnapshotData};
use crate::env::tables::read_slice;
use crate::faults::kind::Fault;

#[derive(Clone, Debug)]
pub struct Source {
    snapshot: Outgoing,
    framer: Framer,
    frame_bytes: usize,
}

impl Source {
    #[must_use]
    pub fn new(data: Rc<SnapshotData>) -> Self {
        let mut hash = Xxh3::new();
        for (key, row) in data.tables.rows.iter() {
            hash.update(key);
            hash.update(row);
        }
        let frame_bytes = (data.bytes() / 30).max(2_048);
        let snapshot = Outgoing::new(data, hash.digest128(), &BTreeSet::new());
        Self {
            framer: Framer::new(snapshot.header.next(0, &[]), Vec::new(), frame_bytes),
            snapshot,
            frame_bytes,
        }
    }

    #[must_use]
    pub const fn parcel(&self) -> &Rc<SnapshotData> {
        &self.snapshot.data
    }

    #[must_use]
    pub const fn header(&self) -> &SnapshotHeader {
        &self.snapshot.header
    }

    pub fn resume(&mut self, reply: SnapshotReply) {
        let SnapshotReply::From { cursor, have } = reply else {
            panic!("expected a resume position after the header, got {reply:?}");
        };
        self.framer = Framer::new(cursor, have, self.frame_bytes);
    }

    pub fn frame(&mut self) -> SnapshotFrame {
        let frame = self.snapshot.next_frame(&mut self.framer);
        frame.expect("frame after the end of the snapshot")
    }
}

impl Incoming {
    #[doc(hidden)]
    pub fn new(header: SnapshotHeader, disk: &SimFiles) -> Result<Self, &'static str> {
        let slices = (0..).zip(&header.slices);
        let present = slices.filter(|(_, slice)| read_slice(disk, slice.id).is_ok());
        let have = present.map(|(place, _)| place).collect();
        Assembly::new(header, have).map(Self::with_assembly)
    }

    #[doc(hidden)]
    #[must_use]
    pub const fn assembly(&self) -> &Assembly {
        &self.assembly
    }

    #[doc(hidden)]
    pub fn accept(&mut self, frame: SnapshotFrame) -> Result<bool, &'static str> {
        let part = self.assembly.accept(frame)?;
        let is_end = part == Part::End;
        self.store(part);
        Ok(is_end)
    }
}

impl SnapshotData {
    #[doc(hidden)]
    pub fn verify(&self, disk: &SimFiles) -> Result<Store, String> {
        let store = Store::load(self.tables.rows.iter()).map_err(|error| error.to_string())?;
        if let Some(info) = store
            .slices()
            .find(|info| read_slice(disk, info.id).is_err())
        {
            return Err(format!("the slice {} cannot be read", info.id));
        }
        Ok(store)
    }
}

impl super::network::Network {
    #[doc(hidden)]
    pub fn isolate(&mut self, node: usize, can_receive: bool, can_send: bool) {
        let is_blocked = |from, to| (to == node && !can_receive) || (from == node && !can_send);
        self.cut_permanently(Fault::ONE_WAY_PARTITION, self.links_where(is_blocked));
    }
}
