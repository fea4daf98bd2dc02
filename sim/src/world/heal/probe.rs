//! The probes, which test whether a healed cluster serves reads and writes.

use std::time::Duration;

use quorate_core::store::{ClientRequest, Consistency, Content, Path, When};

use super::full_disk::FullDisk;
use super::{Cluster, Heal, Stage};
use crate::check::consistency::linearizability::Invocation;
use crate::env::clock::Time;
use crate::make;

/// The probe that must get a response next. Failures report its position in this list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbePhase {
    LeaderWrite,
    LeaderRead,
    FollowerWrite,
    FollowerRead,
    FollowerLocalRead,
    Done,
}

impl ProbePhase {
    const fn next(self) -> Self {
        match self {
            Self::LeaderWrite => Self::LeaderRead,
            Self::LeaderRead => Self::FollowerWrite,
            Self::FollowerWrite => Self::FollowerRead,
            Self::FollowerRead => Self::FollowerLocalRead,
            Self::FollowerLocalRead | Self::Done => Self::Done,
        }
    }
}

pub(super) fn probe_key() -> Path {
    Path::root().child(b"_probe")
}

pub(super) const fn read(path: Path, consistency: Consistency) -> Invocation {
    Invocation::Read(make::query(path, consistency))
}

impl Heal {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others count no probes")]
    pub(in crate::world) fn on_probe_response(&mut self, now: Time, is_read: bool) {
        match &mut self.stage {
            Stage::Probe | Stage::CheckLatency => self.probe_phase = self.probe_phase.next(),
            Stage::SlowLink(link) => link.writes_done += 1,
            Stage::FullDisk(FullDisk { served, .. })
            | Stage::FollowersFull(_, served)
            | Stage::QuorumFull(served) => {
                if !served.on_response(is_read) {
                    return;
                }
            }
            _ => return,
        }
        self.probe_latency = now.since(self.since);
        self.since = now;
    }

    pub(super) fn send_next_probe(&self, cluster: &mut Cluster<'_>, leader: usize) {
        let others = self
            .healthy
            .iter()
            .copied()
            .filter(|&node_index| node_index != leader);
        let follower = |position: usize| others.cycle().nth(position).unwrap_or(leader);
        // A member that has reached this v2 index must serve the local read without waiting.
        let at_least = cluster.clients[cluster.ctx.probe_client()].memory.revision;
        let linearizable = || read(probe_key(), Consistency::Linearizable);
        let local = || read(probe_key(), Consistency::Local { at_least });
        let (invocation, node_index) = match self.probe_phase {
            ProbePhase::LeaderWrite => (cluster.unique_write(cluster.ctx.probe_client()), leader),
            ProbePhase::LeaderRead => (linearizable(), leader),
            // Keep a TTL alive while the healthy majority is observed.
            ProbePhase::FollowerWrite => (cluster.long_ttl_write(), follower(1)),
            ProbePhase::FollowerRead | ProbePhase::Done => (linearizable(), follower(0)),
            ProbePhase::FollowerLocalRead => (local(), follower(0)),
        };
        cluster.send_probe(invocation, node_index);
    }
}

impl Cluster<'_> {
    /// Every second client adds a request ID. A probe has none, so that it is not retried.
    pub(super) fn unique_write(&self, client: usize) -> Invocation {
        let value = format!("fresh {} of {client}", self.clients[client].begun);
        let has_id = client % 2 == 1 && client < self.ctx.options.clients;
        let id = has_id.then(|| ClientRequest::Opaque(value.as_str().into()));
        probe_write(id, &value, None)
    }

    pub(super) fn long_ttl_write(&self) -> Invocation {
        probe_write(None, "long-lived", Some(self.ctx.timeout_max() * 100))
    }

    pub(super) fn short_ttl_write(&self) -> Invocation {
        probe_write(None, "short-lived", Some(self.ctx.timeout_max() * 3 / 8))
    }

    /// A write as large as about fifty ordinary ones.
    pub(super) fn large_write(&self) -> Invocation {
        probe_write(None, &"large ".repeat(1_000), None)
    }

    /// A local read that `node_index` can serve only after one more change has raised its v2 index.
    pub(super) fn read_of_next_index(&self, node_index: usize) -> Invocation {
        let process = self.nodes[node_index].process();
        let v2_index = process.map(|process| process.replica.store().revision());
        let at_least = v2_index.unwrap_or_default().next();
        read(probe_key(), Consistency::Local { at_least })
    }

    pub(super) fn send_read_probe(&mut self, node_index: usize) {
        if !self.is_probe_pending() {
            self.send_probe(read(Path::root(), Consistency::Linearizable), node_index);
        }
    }

    pub(super) fn send_write_probe(&mut self, node_index: usize) {
        self.send_probe(self.unique_write(self.ctx.probe_client()), node_index);
    }
}

pub(super) fn probe_write(
    client: Option<ClientRequest>,
    value: &str,
    ttl: Option<Duration>,
) -> Invocation {
    let put = make::put(probe_key(), Content::Value(value.into()), When::Always, ttl);
    Invocation::Write(make::command_with(client, put).into())
}
