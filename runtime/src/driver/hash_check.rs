//! Runs core's [`HashCheck`]: sends its messages, logs its results and publishes its alarm.

use std::time::Duration;

use quorate_core::hash_check::{Alarm, Comparison, HashCheck, Output};
use quorate_core::replica::Input;
use quorate_core::{Instant, NodeId};
use tokio::sync::oneshot;
use tracing::{debug, error, info};

use super::Driver;
use crate::mailbox::{HashCheckMail, Reply};

/// The time between comparisons of the members' state hashes, which read no data.
const INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct HashCheckState {
    pub(super) check: HashCheck,
    /// Signaled once the current check has finished for all peers that can respond.
    waiting: Vec<oneshot::Sender<()>>,
}

impl HashCheckState {
    pub(super) fn new(id: NodeId) -> Self {
        Self {
            check: HashCheck::new(id),
            waiting: Vec::new(),
        }
    }
}

impl Driver {
    pub(super) fn handle_hash_check_mail(&mut self, now: Instant, mail: HashCheckMail) {
        let state = &mut self.hashes;
        match mail {
            HashCheckMail::Start { done } => {
                state.check.start(self.replica.store().applied().index);
                state.check.schedule(now, Some(INTERVAL));
                state.waiting.retain(|it| !it.is_closed());
                state.waiting.push(done);
            }
            HashCheckMail::Disarm { member, done } => {
                state.check.disarm(member);
                self.step_hash_check(now);
                let _ = done.send(());
            }
        }
    }

    pub(super) fn step_hash_check(&mut self, now: Instant) {
        let members = self.replica.membership().configuration();
        self.hashes.check.step(now, members, &self.recent_hashes);
        while let Some(output) = self.hashes.check.poll_output() {
            match output {
                Output::Send { to, message } => {
                    if let Some(transport) = self.peers.transport() {
                        transport.send_hashes(to, message);
                    }
                }
                Output::Compared(comparison) => self.report_comparison(comparison),
                Output::Alarm(alarm) => self.publish_alarm(now, alarm),
                Output::TransferLeadership(to) => {
                    if self.replica.raft().is_leader() {
                        // No client waits for the reply.
                        let reply = Reply::Plain(oneshot::channel().0);
                        let request = self.pending.add(now, reply, false);
                        let input = Input::TransferLeadership { request, to };
                        self.replica.handle_input(now, input);
                        self.has_outputs = true;
                    }
                }
            }
        }
        let can_respond = |id| self.peers.transport().is_some_and(|it| it.is_connected(id));
        if !self.hashes.waiting.is_empty() && self.hashes.check.is_settled(can_respond) {
            for done in self.hashes.waiting.drain(..) {
                let _ = done.send(());
            }
        }
    }

    fn report_comparison(&self, comparison: Comparison) {
        let Comparison { peer, index, .. } = comparison;
        let is_equal = comparison.own_hash == comparison.peer_hash;
        self.shared.metrics.hashes.count(is_equal);
        let name = self.name_of(peer);
        if comparison.is_new_mismatch {
            let own_hash = format!("{:032x}", comparison.own_hash);
            let peer_hash = format!("{:032x}", comparison.peer_hash);
            error!(%peer, name, %index, own_hash, peer_hash, "state hash differs from a peer's");
        } else {
            debug!(%peer, name, %index, is_equal, "compared state hashes");
        }
    }

    fn publish_alarm(&mut self, now: Instant, alarm: Alarm) {
        for &member in &alarm.corrupt {
            error!(
                %member,
                name = self.name_of(member),
                "alarm CORRUPT: the member's state differs from the majority's; stop it, keep its \
                 data directory for a bug report, and run `quoratectl member replace`"
            );
        }
        if alarm.is_unattributed {
            error!(
                "alarm CORRUPT: the members' states differ, and no majority shows which is \
                 corrupt; start or upgrade the other members, and run `quoratectl doctor`"
            );
        } else if !alarm.is_raised() {
            info!("alarm CORRUPT cleared");
        }
        let is_corrupt = alarm.corrupt.contains(&self.shared.id);
        // The input may produce outputs. `has_outputs` makes the event loop fetch them at once.
        self.replica.handle_input(now, Input::Corrupt(is_corrupt));
        self.has_outputs = true;
        if is_corrupt {
            // Publish right now that this member must refuse clients. The event
            // loop would do so only in its next round. The check at startup could end before that,
            // and let clients in.
            self.shared
                .impairment
                .send_replace(self.replica.impairment());
        }
        self.shared.metrics.hashes.publish(&alarm, is_corrupt);
        self.shared.corruption.send_replace(alarm);
    }
}
