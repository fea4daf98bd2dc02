//! Takes a member out of the cluster while its data directory or its log is lost.
//!
//! The member could keep no promise across a restart, so it ignores its peers, and sends and writes
//! nothing for Raft. To them it is like a crashed member. If its files return, it has forgotten
//! nothing, and continues as after a partition.

use super::{Output, Replica};
use crate::protocol::RequestError;
use crate::protocol::Write;
use crate::time::{Duration, Instant};

/// The checkpoint for a lost log waits this long. `rm -r` of the data directory may reach the log
/// first, and a new file would make it fail.
const DELETION_TIME: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    Log,
    DataDirectory,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Withdrawal {
    pub(super) loss: Option<Loss>,
    /// The write that Raft has begun meanwhile. It begins no other until this one is durable.
    pub(super) withheld: Option<Write>,
}

impl Replica {
    /// The member does not transfer leadership, because its deleted log would count toward commits
    /// meanwhile.
    pub(super) fn withdraw(&mut self, now: Instant, loss: Loss) {
        self.withdrawal.loss = Some(loss);
        self.schedule.postpone(now + DELETION_TIME);
        self.raft.withdraw(now);
        self.assess_fitness(now);
        self.drop_proposals();
        for request in self.operands.take_writes() {
            self.reply(request, Err(RequestError::Dropped));
        }
        self.drop_received_snapshot();
    }

    pub(super) fn rejoin(&mut self, now: Instant) {
        if !self.has_withdrawn() || self.stopping {
            return;
        }
        self.withdrawal.loss = None;
        let withheld = self.withdrawal.withheld.take();
        self.outbox.extend(withheld.map(Output::Persist));
        self.raft.rejoin(now);
        self.reset_fitness(now);
    }

    /// Without a log, makes a checkpoint due for every entry that is still applied.
    pub(super) fn save_without_log(&mut self) {
        if self.withdrawal.loss == Some(Loss::Log) {
            self.schedule.expedite();
        }
    }

    /// Whether a loss rules out a checkpoint. None starts during the installation of a snapshot,
    /// which cannot end without a log.
    pub(super) fn loss_prevents_checkpoint(&self) -> bool {
        match self.withdrawal.loss {
            None => false,
            Some(Loss::Log) => self.raft.is_installing(),
            Some(Loss::DataDirectory) => true,
        }
    }

    pub(super) const fn has_withdrawn(&self) -> bool {
        self.withdrawal.loss.is_some()
    }
}
