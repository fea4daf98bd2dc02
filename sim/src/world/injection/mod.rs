//! Injects the faults that are not part of a disk operation or a message.

pub(super) mod hints;
mod inject;
pub(super) mod injector;
mod unknown_peers;
