//! V10: from cluster format 2 on, writes that occupy a link for three election timeouts succeed,
//! are sent once, and cause no election.

use std::time::Duration;

use quorate_core::membership::ClusterFormat;

use super::{Heal, Stage};
use crate::check::liveness::Leader;
use crate::check::{Verdict, ensure};
use crate::env::clock::nanos;
use crate::rng::Purpose;
use crate::world::Simulation;

const VALUE_BYTES: usize = 48 << 10;
const WRITES: u64 = 2;

impl Heal {
    /// Records that a peer message of this size was sent.
    pub(crate) fn on_message_sent(&mut self, bytes: usize) {
        if matches!(self.stage, Stage::SlowLink(_)) && bytes >= VALUE_BYTES {
            self.large_messages += 1;
        }
    }
}

impl Simulation {
    /// Starts the scenario in some runs, and returns whether it did. Format 1 has no heartbeat
    /// that could overtake an append.
    pub(super) fn begin_slow_link(&mut self, heal: &mut Heal) -> bool {
        let wanted = self.seed.draw(Purpose::Heal, 0, 10).percent(12)
            && heal.healthy.len() > 1
            && self.roster.committed.format() >= ClusterFormat::V2;
        let Some(leader) = self.nodes.leader_of(&heal.healthy).filter(|_| wanted) else {
            return false;
        };
        let transit = nanos(self.options.election_timeout_max()) * 3 / 2;
        self.network
            .throttle(VALUE_BYTES as u64 * 1_000_000_000 / transit);
        // Without jitter, each lane delivers in order, as a QUIC stream does.
        self.network.set_latency(Duration::from_micros(200));
        heal.probes_done = 0;
        self.enter_stage(heal, Stage::SlowLink(leader));
        true
    }

    pub(super) fn check_slow_link(
        &mut self,
        heal: &Heal,
        leader: Leader,
        waited: Duration,
    ) -> Verdict {
        let (voters, (term, node_index)) = (&heal.healthy, leader);
        ensure(
            self.nodes.leader_of(voters) == Some(leader),
            "V10",
            voters,
            || {
                format!(
                    "a large write disrupted term {term}: {}",
                    self.nodes.describe(voters)
                )
            },
        )?;
        let (sent, peers) = (heal.large_messages, voters.len() as u64 - 1);
        ensure(sent <= WRITES * peers, "V10", voters, || {
            format!("{WRITES} large writes took {sent} messages to {peers} followers")
        })?;
        ensure(
            waited <= self.options.election_timeout_max() * 10 + heal.backlog_time,
            "V10",
            voters,
            || format!("a large write has no response after {waited:?}"),
        )?;
        if heal.probes_done == WRITES {
            self.finish();
        } else if self.clients[self.probe_client()].pending.is_none() {
            let value = heal.probes_done.to_string().repeat(VALUE_BYTES);
            self.send_probe(self.probe_write(None, &value, None), node_index);
        }
        Ok(())
    }
}
