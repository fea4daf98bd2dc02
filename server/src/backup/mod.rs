//! The files that carry data into and out of a cluster: backups, JSON exports, and etcd's snapshots
//! and data directories.
//!
//! Public for `quoratectl` and the fuzz targets; not a stable interface.

mod bolt;
pub mod etcd;
pub mod format;
pub mod json;
pub mod tree;
