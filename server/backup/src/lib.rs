//! Reads and writes the files that carry data into and out of a cluster: backups, continuous
//! backups, JSON exports, and etcd's snapshots and data directories.
//!
//! This crate is internal to quorate: any release may change its API.
//!
//! A member needs only `feed` for a continuous backup. The feature `archive` adds the code that
//! stores and restores it.

#![forbid(unsafe_code)]

#[cfg(feature = "archive")]
pub mod archive;
mod bolt;
pub mod etcd;
pub mod feed;
pub mod format;
pub mod json;
pub mod tree;
