//! The event queue. It holds [`Event`]s, and the steps that carry state of the simulated world.

use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::trace::event::Event;
use crate::world::event_loop::queue::{Queue, Ranked};
use crate::world::injection::hints::Hint;
use crate::world::member::deferred::{Backup, DeferredReply};
use crate::world::member::slow_checkpoint::ProgressReport;
use crate::world::session::SessionEvent;
use crate::world::storage::StorageEvent;

#[derive(Debug)]
pub(crate) enum Scheduled {
    Event(Event),
    Inject {
        fault: Fault,
        count: u64,
        node_index: Option<usize>,
    },
    Evaluate(Box<DeferredReply>),
    Restore(Box<Backup>),
    Hint(Hint),
    CheckpointProgress(ProgressReport),
    /// A step of the heal phase's scenario, between two ticks.
    ScenarioStep,
    Session(SessionEvent),
    Storage(StorageEvent),
    /// The end of a read of cold values: the node, and its incarnation and the number of the read.
    ValueRead(usize, (u64, u64)),
}

impl From<Event> for Scheduled {
    fn from(event: Event) -> Self {
        Self::Event(event)
    }
}

/// Orders simultaneous events by kind. Saved seeds and plans depend on these numbers.
impl Ranked for Scheduled {
    fn rank(&self) -> (u8, u8) {
        match self {
            Self::Event(event) => event.rank(),
            Self::Inject { fault, .. } => (128, u8::try_from(*fault as usize).unwrap_or(u8::MAX)),
            Self::Evaluate(_) => (129, 0),
            Self::Restore(_) => (130, 0),
            Self::Hint(_) => (131, 0),
            Self::ScenarioStep => (132, 0),
            Self::CheckpointProgress(_) => (133, 0),
            Self::Session(_) => (140, 0),
            Self::Storage(_) => (141, 0),
            Self::ValueRead(..) => (142, 0),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct EventQueue(Queue<Scheduled>);

impl EventQueue {
    pub(crate) fn push(&mut self, time: Time, due: impl Into<Scheduled>) {
        self.0.push(time, due.into());
    }

    pub(crate) fn push_first(&mut self, time: Time, due: impl Into<Scheduled>) {
        self.0.push_first(time, due.into());
    }

    pub(crate) fn pop(&mut self) -> Option<(Time, Scheduled)> {
        self.0.pop()
    }
}
