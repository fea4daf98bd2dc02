//! Relates revisions to dates, for history and restores by time.

pub(crate) mod time_map;
pub(crate) mod timeline;
