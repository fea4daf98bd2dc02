//! Requests that test whether a healed cluster serves clients.

use std::time::Duration;

use quorate_core::store::{
    ClientRequest, Command, Consistency, Content, Operation, Path, Put, Query, Value, When,
};

use super::{Heal, Stage};
use crate::check::linearizability::Invocation;
use crate::world::World;

/// The number of probes: a write and a read at the leader, then a write and two reads at followers.
pub(super) const PROBES: u64 = 5;

/// The key that probes use.
pub(super) fn probed() -> Path {
    Path::root().child(b"_probe")
}

impl World {
    /// Sends the next probe.
    pub(super) fn probe(&mut self, heal: &Heal, leader: usize) {
        let others = heal
            .core
            .iter()
            .copied()
            .filter(|&node_index| node_index != leader);
        let other = others.cycle().nth(usize::from(heal.probes == 2));
        let node_index = match heal.probes {
            0 | 1 => leader,
            _ => other.unwrap_or(leader),
        };
        // A member that has reached this index must serve the local read without waiting.
        let at_least = self.clients[self.options.clients].memory.revision;
        let invocation = match heal.probes {
            0 => self.fresh(self.options.clients),
            // Keep a TTL alive while the core is observed.
            2 => self.long_lived(),
            probe => Invocation::Read(Query {
                path: probed(),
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
    pub(super) fn fresh(&self, client: usize) -> Invocation {
        let value = format!("fresh {} of {client}", self.clients[client].begun);
        let is_named = client % 2 == 1 && client < self.options.clients;
        let id = is_named.then(|| ClientRequest::Opaque(value.as_str().into()));
        self.put(id, &value, None)
    }

    /// A write whose TTL outlasts the run.
    pub(super) fn long_lived(&self) -> Invocation {
        self.put(None, "long-lived", Some(self.options.unit() * 100))
    }

    /// A write that expires before a partitioned leader steps down.
    pub(super) fn short_lived(&self) -> Invocation {
        self.put(None, "short-lived", Some(self.options.unit() * 3 / 8))
    }

    /// A write as large as about fifty ordinary ones.
    pub(super) fn large(&self) -> Invocation {
        self.put(None, &"large ".repeat(1_000), None)
    }

    pub(super) fn put(
        &self,
        client: Option<ClientRequest>,
        value: &str,
        ttl: Option<Duration>,
    ) -> Invocation {
        let put = Put {
            path: probed(),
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
    pub(super) fn yet_to_come(&self, node_index: usize) -> Invocation {
        let process = self.nodes[node_index].process();
        let has = process.map(|process| process.replica.store().revision());
        Invocation::Read(Query {
            path: probed(),
            recursive: false,
            consistency: Consistency::Local {
                at_least: has.unwrap_or_default().next(),
            },
        })
    }

    /// Records the response to a probe or a setup operation. In the full-disk stages the first
    /// counted response must be to a read, since an earlier write may still be pending.
    pub(crate) fn probe_answered(&mut self, is_read: bool) {
        if let Some(heal) = &mut self.heal
            && matches!(
                heal.stage,
                Stage::Write
                    | Stage::Prompt
                    | Stage::Full(_)
                    | Stage::Cramped(_)
                    | Stage::SlowLink(_)
            )
            && (is_read
                || heal.probes > 0
                || !matches!(heal.stage, Stage::Full(_) | Stage::Cramped(_)))
        {
            heal.took = self.now.since(heal.since);
            heal.probes += 1;
            heal.since = self.now;
        }
    }
}
