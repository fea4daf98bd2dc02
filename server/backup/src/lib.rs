//! Reads and writes the files that carry data into and out of a cluster: backups, continuous
//! backups, JSON exports, and etcd's snapshots and data directories.
//!
//! This crate is internal to quorate: any release may change its API.
//!
//! A member needs only `feed` for a continuous backup. The feature `archive` adds the code that
//! stores and restores it.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | Archive | A continuous backup, in a directory or an S3 bucket (its *store*) |
//! | Object | A file of an archive: a full backup, or a piece of the Raft log |
//! | Image | The body of a full backup: all rows of a member's store |
//! | Timeline | One history of one cluster. A *catalog* is a listing of its objects |
//! | Mark | Identifies a state. An object's mark is the state at its end |
//! | Date | A Unix time from a wall clock. An entry has a date and a stamp |
//! | Point | The target of a restore. Its *base* is the full backup that the replay starts from |
//! | Span | A run of objects without a gap, in which every point can be restored |
//! | Writer | The process that maintains an archive |
//! | Cursor | The writer's last archived entry. It is *blocked* if no member has the next one |
//! | Check | The writer's periodic listing, and its proof that the latest state is restorable |
//! | Probe | A request for an endpoint's cluster ID and member list |
//! | Record | One item of a backup file: a key, directory, lease, user or the like |
//! | Extras | A bucket that quorate adds to an etcd snapshot, for what etcd cannot hold |

#![forbid(unsafe_code)]

#[cfg(feature = "archive")]
pub mod archive;
mod bolt;
pub mod etcd;
mod failure;
pub mod feed;
pub mod format;
pub mod json;
pub mod spill;
pub mod tree;
