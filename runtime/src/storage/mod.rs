//! The data directory as a whole: its identity, and how it is created, restored and opened. The
//! files in it belong to `quorate-storage`. Everything here blocks on disk I/O.

pub(crate) mod backup_ages;
pub(crate) mod directory;
pub(crate) mod enrollment;
pub(crate) mod force_new;
pub(crate) mod former;
pub(crate) mod local_state;
pub(crate) mod recovery;
pub(crate) mod times;
