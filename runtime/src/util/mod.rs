//! Small helpers that know nothing about the rest of the crate.

pub(crate) mod background;
pub(crate) mod clock;
pub(crate) mod fair_semaphore;
pub(crate) mod runtime_thread;

pub(crate) use quorate_storage::sync::lock;
