//! Fuzz targets as plain functions. libFuzzer calls them with generated input, and `cargo test`
//! with the saved corpora.
//!
//! | Target | Input | Checked property |
//! |---|---|---|
//! | [`codec()`] | valid and corrupt frames | nothing panics; decoding undoes encoding |
//! | [`wal()`] | writes, crashes, corruption | synced data is recovered, or its loss reported |
//! | [`raft()`] | inputs to replicas, in any order | one leader per term; persist before send |
//! | [`store()`] | commands, checkpoints | the hash matches the rows, also after loading |
//! | [`v2()`] | query, form, path | nothing panics; decoding undoes encoding |
//! | [`v3()`] | requests as JSON and protobuf | reads, watches and checkpoints agree |
//! | [`http1()`] | a connection, in pieces | only request lines change; EOF waits for responses |
//! | [`http2()`] | a connection, in pieces | only invalid authorities change, however it is split |
//! | [`backup()`], [`etcd()`], [`export()`] | files to import | what is accepted round-trips |
//!
//! A target reports failure by panicking. Types that derive `Arbitrary` are decoded by the position
//! of their variants and fields, so reordering those changes the meaning of a corpus. Regenerate it
//! with `cargo fuzz run <target>` then. The glossary of [`quorate_core`] defines the terms.
#![forbid(unsafe_code)]

mod codec;
mod http_streams;
mod import;
mod narrow;
mod raft;
mod store;
#[cfg(test)]
mod tests;
mod v2;
mod v3;
mod wal;

pub use codec::codec;
pub use http_streams::{http1, http2};
pub use import::{backup, etcd, export};
pub use raft::raft;
pub use store::store;
pub use v2::v2;
pub use v3::v3;
pub use wal::wal;

/// A target's name, which is also the name of its corpus, and its function.
pub type Target = (&'static str, fn(&[u8]));

/// The targets that take random bytes. The others need a valid input to start from.
pub const TARGETS: [Target; 5] = [
    ("codec", codec),
    ("wal", wal),
    ("raft", raft),
    ("store", store),
    ("v2", v2),
];
