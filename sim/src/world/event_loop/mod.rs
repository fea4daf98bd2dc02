//! The queue of events, their routing, and the state that all handlers share.

pub(super) mod agenda;
pub(super) mod context;
mod dispatch;
pub(crate) mod queue;
pub(super) mod streams;
pub(super) mod views;
