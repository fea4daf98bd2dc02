//! *Probes*: the requests with which an extra client tests whether a healed cluster serves reads
//! and writes.

use std::time::Duration;

use quorate_core::store::{
    ClientRequest, Command, Consistency, Content, Operation, Path, Put, Query, Value, When,
};

use super::{Heal, Stage};
use crate::check::linearizability::Invocation;
use crate::world::Simulation;

/// The number of probes: a write and a read at the leader, then a write and two reads at followers.
pub(super) const PROBES: u64 = 5;

/// The key that probes use.
pub(super) fn probe_key() -> Path {
    Path::root().child(b"_probe")
}

impl Simulation {
    /// Sends the next probe.
    pub(super) fn send_next_probe(&mut self, heal: &Heal, leader: usize) {
        let others = heal
            .healthy
            .iter()
            .copied()
            .filter(|&node_index| node_index != leader);
        let other = others.cycle().nth(usize::from(heal.probes_done == 2));
        let node_index = match heal.probes_done {
            0 | 1 => leader,
            _ => other.unwrap_or(leader),
        };
        // A member that has reached this index must serve the local read without waiting.
        let at_least = self.clients[self.probe_client()].memory.revision;
        let invocation = match heal.probes_done {
            0 => self.unique_write(self.probe_client()),
            // Keep a TTL alive while the healthy majority is observed.
            2 => self.long_ttl_write(),
            probe => Invocation::Read(Query {
                path: probe_key(),
                recursive: false,
                consistency: match probe {
                    4 => Consistency::Local { at_least },
                    _ => Consistency::Linearizable,
                },
            }),
        };
        self.send_probe(invocation, node_index);
    }

    /// A unique write by `client`. Every second client adds a request ID. A probe has none, so that
    /// it is not retried at another member.
    pub(super) fn unique_write(&self, client: usize) -> Invocation {
        let value = format!("fresh {} of {client}", self.clients[client].begun);
        let has_id = client % 2 == 1 && client < self.options.clients;
        let id = has_id.then(|| ClientRequest::Opaque(value.as_str().into()));
        self.probe_write(id, &value, None)
    }

    /// A write whose TTL outlasts the run.
    pub(super) fn long_ttl_write(&self) -> Invocation {
        self.probe_write(
            None,
            "long-lived",
            Some(self.options.election_timeout_max() * 100),
        )
    }

    /// A write that expires before a partitioned leader steps down.
    pub(super) fn short_ttl_write(&self) -> Invocation {
        self.probe_write(
            None,
            "short-lived",
            Some(self.options.election_timeout_max() * 3 / 8),
        )
    }

    /// A write as large as about fifty ordinary ones.
    pub(super) fn large_write(&self) -> Invocation {
        self.probe_write(None, &"large ".repeat(1_000), None)
    }

    pub(super) fn probe_write(
        &self,
        client: Option<ClientRequest>,
        value: &str,
        ttl: Option<Duration>,
    ) -> Invocation {
        let put = Put {
            path: probe_key(),
            content: Content::Value(Value::from(value)),
            when: When::Always,
            ttl,
        };
        let command = Command {
            client,
            admitted: None,
            operation: Operation::Put(put),
        };
        Invocation::Write(command.into())
    }

    /// A local read that `node_index` can serve only after one more event.
    pub(super) fn read_of_next_index(&self, node_index: usize) -> Invocation {
        let process = self.nodes[node_index].process();
        let revision = process.map(|process| process.replica.store().revision());
        Invocation::Read(Query {
            path: probe_key(),
            recursive: false,
            consistency: Consistency::Local {
                at_least: revision.unwrap_or_default().next(),
            },
        })
    }

    /// Records the response to a probe or a setup operation. In the full-disk stages the first
    /// counted response must be to a read, since an earlier write may still be pending.
    pub(crate) fn on_probe_response(&mut self, is_read: bool) {
        if let Some(heal) = &mut self.heal
            && matches!(
                heal.stage,
                Stage::Probe
                    | Stage::CheckLatency
                    | Stage::FullDisk(_)
                    | Stage::FollowersFull(_)
                    | Stage::SlowLink(_)
            )
            && (is_read
                || heal.probes_done > 0
                || !matches!(heal.stage, Stage::FullDisk(_) | Stage::FollowersFull(_)))
        {
            heal.probe_latency = self.now.since(heal.since);
            heal.probes_done += 1;
            heal.since = self.now;
        }
    }
}
