//! Checks what clients see of core's [`session`](quorate_core::session) state machines. Each
//! simulated request or stream carries its own checker, which is called with the [`TrueState`].

mod intent;
mod permissions;
mod queue;
mod stream;

use quorate_core::Index;

pub(crate) use intent::{Intent, Login, lease_checked};
pub(crate) use permissions::{RequestCheck, Submission, V2WatchCheck};
pub(crate) use queue::{ContenderCheck, ObserverCheck, TicketUse};
pub(crate) use stream::{DeliveryCheck, StreamCheck, StreamRequest};

use super::ledger::Ledger;
use super::model::Model;
use super::{Verdict, ensure};

#[derive(Clone, Copy)]
pub(crate) struct TrueState<'a> {
    pub model: &'a Model,
    pub ledger: &'a Ledger,
    pub node_index: usize,
    pub applied: Index,
    /// The last write that any client has seen acknowledged.
    pub acknowledged: Index,
}

impl TrueState<'_> {
    fn revision(self) -> i64 {
        self.model.v3.revision_at(self.applied)
    }

    fn ensure(
        self,
        holds: bool,
        id: &'static str,
        description: impl FnOnce() -> String,
    ) -> Verdict {
        ensure(holds, id, &[self.node_index], description)
    }
}
