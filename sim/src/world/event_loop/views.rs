//! Structs that borrow only the fields of a [`Simulation`] that one component needs.

use crate::world::Simulation;
use crate::world::cluster::connections::Transport;
use crate::world::cluster::transfers::SnapshotIo;
use crate::world::injection::injector::Injector;
use crate::world::observers::power_cuts::Auditor;
use crate::world::observers::timeline::Recorder;
use crate::world::observers::watchdog::Inspection;
use crate::world::session::Tasks;

impl Simulation {
    pub(in crate::world) const fn transport(&mut self) -> Transport<'_> {
        Transport {
            ctx: &mut self.ctx,
            nodes: &mut self.nodes,
            hosts: &mut self.hosts,
            checks: &mut self.checks,
            network: &self.network,
            roster: &self.roster,
        }
    }

    pub(in crate::world) const fn snapshots(&mut self) -> SnapshotIo<'_> {
        SnapshotIo {
            ctx: &mut self.ctx,
            transfers: &mut self.transfers,
            nodes: &mut self.nodes,
            network: &mut self.network,
            storages: &mut self.storages,
            checks: &mut self.checks,
            coverage: &mut self.coverage,
            heal: self.heal.as_mut(),
            needs_poll: None,
        }
    }

    pub(in crate::world) const fn tasks(&mut self) -> Tasks<'_> {
        Tasks {
            ctx: &mut self.ctx,
            sessions: &mut self.sessions,
            nodes: &self.nodes,
            checks: &mut self.checks,
        }
    }

    pub(in crate::world) const fn injector(&mut self) -> Injector<'_> {
        Injector {
            ctx: &mut self.ctx,
            nodes: &mut self.nodes,
            network: &mut self.network,
            storages: &self.storages,
            checks: &mut self.checks,
        }
    }

    pub(in crate::world) const fn auditor(&mut self) -> Auditor<'_> {
        Auditor {
            ctx: &self.ctx,
            checks: &mut self.checks,
            nodes: &self.nodes,
            hosts: &self.hosts,
            storages: &self.storages,
            roster: &self.roster,
        }
    }

    pub(in crate::world) const fn inspection(&mut self) -> Inspection<'_> {
        Inspection {
            ctx: &self.ctx,
            watchdog: &mut self.watchdog,
            checks: &mut self.checks,
            nodes: &self.nodes,
            roster: &self.roster,
            network: &self.network,
        }
    }

    pub(in crate::world) const fn recorder(&mut self) -> Recorder<'_> {
        Recorder {
            ctx: &self.ctx,
            timeline: &mut self.timeline,
            nodes: &self.nodes,
            network: &self.network,
            clients: &self.clients,
            storages: &self.storages,
            transfers: &self.transfers,
            heal: &self.heal,
        }
    }
}
