//! Paths and names from earlier releases, kept so that existing programs compile.
#![allow(missing_docs, reason = "hidden aliases of documented items")]

pub use crate::check::ledger;
pub use crate::check::model;
pub use crate::env::recovery as recover;
pub use crate::env::tables;
pub use crate::report::diagram as picture;
pub use crate::search::exhaustive as exhaust;
pub use crate::search::shrink;
pub use crate::search::sweep;
pub use crate::trace::coverage as mark;
pub use crate::trace::labels as words;
pub use crate::trace::log;
pub use crate::world::event;
pub use crate::world::heal;
pub use crate::world::queue;

pub mod birth {
    pub use crate::world::bootstrap::{BootstrapStats as Founded, *};
}

pub mod client {
    pub use crate::faults::catalog::CLIENT as FAULTS;
    pub use crate::workload::client::{Attempt as Letter, *};
}

pub mod clock {
    pub use crate::env::clock::*;
    pub use crate::faults::catalog::CLOCK as FAULTS;
}

pub mod disk {
    pub use crate::env::disk::{LatencyModel as Pace, *};
    pub use crate::faults::catalog::DISK as FAULTS;
}

pub mod fates {
    pub use crate::faults::schedule::{FaultSchedule as Fates, FaultSite as Here, *};
}

pub mod fault {
    pub const NOT_YET: [&str; 8] = ["M1", "M2", "M3", "M4", "M5", "M6", "M7", "P9"];
    pub use crate::faults::kind::{Intensities as Dials, *};
}

pub mod network {
    pub use crate::env::network::*;
    pub use crate::faults::catalog::NETWORK as FAULTS;
}

pub mod node {
    pub use crate::world::node::{ProcessState as Life, *};
}

pub mod process {
    pub use crate::env::process::*;
    pub use crate::faults::catalog::PROCESS as FAULTS;
}

pub mod scene {
    pub use crate::trace::timeline::{Recording as Film, Ring as Reel, Timeline as Scene, *};
}

pub mod snapshot {
    pub use crate::env::snapshot::{SnapshotData as Parcel, *};
}

/// Former submodules of `check`.
pub(crate) mod checkers {
    pub use crate::check::integrity as spoiled;

    pub mod names {
        pub use crate::check::forwarding::{Forwarding as Names, *};
    }

    pub mod questions {
        pub use crate::check::read_rounds::{ReadRounds as Questions, *};
    }

    pub mod upkeep {
        pub use crate::check::maintenance::{Maintenance as Upkeep, *};
    }
}

impl crate::check::Checks {
    #[doc(hidden)]
    pub fn absorbs(
        &mut self,
        now: crate::env::clock::Time,
        node_index: usize,
        input: &quorate_core::Input,
        replica: &quorate_core::Replica,
    ) {
        if let Ok(input) = input.clone().try_into() {
            self.before_input(now, node_index, &input, replica);
        }
    }
}

/// Functions of `trace::log` for core's released inputs and outputs.
pub(crate) mod trace_log {
    use quorate_core::{Input, Output};

    use crate::trace::log::{input_line, output_line};

    #[must_use]
    pub fn describe_input(node_index: usize, input: &Input) -> String {
        match input.clone().try_into() {
            Ok(input) => input_line(node_index, &input),
            Err(_) => format!("n{node_index} < {input:?}"),
        }
    }

    #[must_use]
    pub fn describe(node_index: usize, output: &Output) -> String {
        output_line(node_index, &output.clone().into())
    }
}

/// The released ends of a snapshot transfer, as adapters to core's.
pub(crate) mod transfer {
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

    #[derive(Clone, Debug)]
    pub struct Source {
        snapshot: Outgoing,
        framer: Framer,
        frame_bytes: usize,
    }

    impl Source {
        #[must_use]
        pub fn new(parcel: Rc<SnapshotData>) -> Self {
            let mut hash = Xxh3::new();
            for (key, row) in parcel.tables.rows.iter() {
                hash.update(key);
                hash.update(row);
            }
            let frame_bytes = (parcel.bytes() / 30).max(2_048);
            let snapshot = Outgoing::new(parcel, hash.digest128(), &BTreeSet::new());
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
            let frame = self.snapshot.next_frame(0, &mut self.framer);
            frame.expect("frame after the end of the snapshot")
        }
    }

    impl Incoming {
        #[doc(hidden)]
        pub fn new(header: SnapshotHeader, disk: &SimFiles) -> Result<Self, &'static str> {
            let slices = (0..).zip(&header.slices);
            let here = slices.filter(|(_, slice)| read_slice(disk, slice.id).is_ok());
            let have = here.map(|(place, _)| place).collect();
            Assembly::new(header, have).map(Self::with)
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
            let ids = store.slices().map(|info| info.id);
            let unreadable = { ids }.find(|&id| read_slice(disk, id).is_err());
            unreadable.map_or(Ok(store), |id| {
                Err(format!("the slice {id} cannot be read"))
            })
        }
    }
}

impl crate::world::node::Process {
    #[doc(hidden)]
    pub fn take_log_tasks(
        &mut self,
        disk: &std::cell::RefCell<crate::env::disk::Disk>,
        number: u64,
    ) -> Result<bool, quorate_core::wal::WalError> {
        let mut state = quorate_core::space::FullDisk::default();
        if self.disk_full {
            state.on_no_space();
        }
        let job = self.begin_log_job(&mut state, &mut Default::default(), disk, number)?;
        Ok(job.is_some())
    }
}

pub(crate) mod reported {
    use std::collections::BTreeMap;

    use quorate_core::store::{Lease, Path};
    use quorate_core::{ClusterTime, Duration};

    use crate::check::{Verdict, ensure};

    #[derive(Clone, Debug, Default)]
    pub struct Reported(BTreeMap<Path, (ClusterTime, Duration)>);

    impl Reported {
        #[doc(hidden)]
        pub fn shows(
            &mut self,
            node_index: usize,
            path: &Path,
            lease: Lease,
            now: ClusterTime,
        ) -> Verdict {
            let left = lease.deadline.since(now);
            let before = self.0.insert(path.clone(), (lease.deadline, left));
            let before = before.filter(|before| before.0 == lease.deadline);
            let most = before.map_or(lease.granted, |before| before.1.min(lease.granted));
            ensure(left <= most, "T8", &[node_index], || {
                format!(
                    "n{node_index} reports TTL {left:?} for {path}, instead of at most {most:?}"
                )
            })
        }
    }
}
