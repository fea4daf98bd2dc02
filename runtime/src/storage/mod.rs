//! The data directory and the files in it. Everything here blocks on disk I/O.

pub(crate) mod backup_ages;
pub(crate) mod backup_log;
pub(crate) mod collector;
pub(crate) mod directory;
pub(crate) mod enrollment;
pub(crate) mod files;
pub(crate) mod force_new;
pub(crate) mod format_gate;
pub(crate) mod history;
pub(crate) mod load;
pub(crate) mod local_state;
pub(crate) mod log_batch;
mod prefill;
pub(crate) mod recovery;
pub(crate) mod reserve;
pub(crate) mod slice_cache;
pub(crate) mod snapshot_source;
pub(crate) mod tables;
pub(crate) mod times;
pub(crate) mod values;
