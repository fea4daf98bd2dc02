//! Runs a replica in memory, for core's tests, the fuzz targets and the benchmarks.
//!
//! A [`Driver`] carries out a replica's writes and checkpoints on a [`Disk`], when its user decides
//! that they complete. The disk's [`Log`] is also the reference model of the write-ahead log. A
//! [`Cluster`] connects several members.
#![forbid(unsafe_code)]

mod cluster;
mod disk;
mod driver;
mod log;
mod value_files;

pub use cluster::{Cluster, Member, Packet, handshakes, replica_builder};
pub use disk::{Checkpoint, Disk};
pub use driver::Driver;
pub use log::Log;
pub use value_files::Files;

use quorate_core::{BootstrapRecord, DiskId, MemberIdentity};

/// The record of a new cluster of `size` members, whose disks are numbered from 1.
#[must_use]
pub fn bootstrap_record(token: &str, size: u8) -> BootstrapRecord {
    let members = (1..=size).map(|number| MemberIdentity {
        name: format!("m{number}"),
        peer_urls: Vec::new(),
        disk: DiskId(number.into()),
        key: [number; 32],
    });
    BootstrapRecord::new(token.into(), members.collect())
}
