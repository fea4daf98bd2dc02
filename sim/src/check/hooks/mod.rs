//! When the checkers run.

pub(super) mod message_hooks;
pub(super) mod observe;
pub(super) mod rule;
pub(super) mod storage_hooks;
