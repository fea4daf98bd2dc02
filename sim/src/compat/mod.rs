//! Paths and names from earlier releases, kept so that existing programs compile.
#![allow(missing_docs, reason = "hidden aliases of documented items")]

mod checker_methods;
mod methods;
mod node_disk;

pub use crate::check::ledger;
pub use crate::check::model;
pub use crate::env::recovery as recover;
pub use crate::env::tables;
pub use crate::report::diagram as picture;
pub use crate::search::exhaustive as exhaust;
pub use crate::search::shrink;
pub use crate::search::sweep;
pub use crate::trace::coverage as mark;
pub use crate::trace::event;
pub use crate::trace::labels as words;
pub use crate::trace::log;
pub use crate::world::event_loop::queue;
pub use crate::world::heal;

pub mod birth {
    pub use crate::world::cluster::bootstrap::{BootstrapStats as Founded, *};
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
    pub use crate::world::member::node::{ProcessState as Life, *};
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
