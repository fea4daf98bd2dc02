//! Scenario: large writes each occupy a slow link for longer than an election timeout. They must
//! succeed, be sent once, and cause no election (V10).

use std::time::Duration;

use super::probe::probe_write;
use super::{Choice, Cluster, Heal, Stage};
use crate::check::progress::liveness::Leader;
use crate::check::{Verdict, ensure};
use crate::env::clock::nanos;

const VALUE_BYTES: usize = 48 << 10;
const WRITES: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlowLink {
    leader: Leader,
    pub(super) writes_done: u64,
    messages: u64,
}

impl Heal {
    pub(crate) fn on_message_sent(&mut self, bytes: usize) {
        if let Stage::SlowLink(link) = &mut self.stage
            && bytes >= VALUE_BYTES
        {
            link.messages += 1;
        }
    }

    /// Returns whether the scenario starts.
    pub(super) fn begin_slow_link(&mut self, cluster: &mut Cluster<'_>) -> bool {
        let wanted = cluster.draw(Choice::SlowLink).percent(12) && self.healthy.len() > 1;
        let Some(leader) = cluster.nodes.leader_of(&self.healthy).filter(|_| wanted) else {
            return false;
        };
        let transit = nanos(cluster.ctx.timeout_max()) * 3 / 2;
        cluster
            .network_mut()
            .throttle(VALUE_BYTES as u64 * 1_000_000_000 / transit);
        // With a constant latency, messages of one priority arrive in order, as on a QUIC stream.
        cluster
            .network_mut()
            .set_latency(Duration::from_micros(200));
        let link = SlowLink {
            leader,
            writes_done: 0,
            messages: 0,
        };
        self.enter_stage(cluster, Stage::SlowLink(link));
        true
    }

    pub(super) fn check_slow_link(&self, cluster: &mut Cluster<'_>, link: SlowLink) -> Verdict {
        let waited = self.waited(cluster);
        let (voters, (term, node_index)) = (&self.healthy, link.leader);
        let is_stable = cluster.nodes.leader_of(voters) == Some(link.leader);
        ensure(is_stable, "V10", voters, || {
            format!(
                "a large write disrupted term {term}: {}",
                cluster.nodes.describe(voters)
            )
        })?;
        let (sent, peers) = (link.messages, voters.len() as u64 - 1);
        ensure(sent <= WRITES * peers, "V10", voters, || {
            format!("{WRITES} large writes took {sent} messages to {peers} followers")
        })?;
        let is_in_time = waited <= cluster.ctx.timeout_max() * 10 + self.backlog_time;
        ensure(is_in_time, "V10", voters, || {
            format!("a large write has no response after {waited:?}")
        })?;
        if link.writes_done == WRITES {
            cluster.finish();
        } else if !cluster.is_probe_pending() {
            let value = link.writes_done.to_string().repeat(VALUE_BYTES);
            cluster.send_probe(probe_write(None, &value, None), node_index);
        }
        Ok(())
    }
}
