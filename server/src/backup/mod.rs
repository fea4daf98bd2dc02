//! The files that carry data into and out of a cluster: backups, continuous backups, JSON exports,
//! and etcd's snapshots and data directories.
//!
//! Public for `quoratectl` and the fuzz targets; not a stable interface.

pub mod archive;
mod bolt;
pub mod etcd;
pub mod format;
pub mod json;
pub mod tree;
