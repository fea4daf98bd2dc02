//! Stores, verifies and installs received snapshots.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::snapshot::{SnapshotHeader, SnapshotRefusal};
use quorate_core::store::{SliceSum, Store};
use quorate_core::wal::slice;
use quorate_core::{LogId, Write};

use super::World;
use super::space::slices_of;
use crate::check::transfer::verification_is_strict;
use crate::check::{Verdict, Violation, integrity};
use crate::env::clock::nanos;
use crate::env::disk::{LatencyModel, SimFiles};
use crate::env::snapshot::{Outgoing, SnapshotData};
use crate::env::tables::remove_slices;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace::coverage::Mark;
use crate::world::event::Event;
use crate::world::node::{LogTask, Storing};

/// Separates the power-cut checks around snapshot installations from the others.
const INSTALLS: u64 = 1 << 40;

impl World {
    /// All frames of `sent` have arrived at `node_index`. If it `may_corrupt`, D14 may be injected.
    pub(super) fn store_snapshot(
        &mut self,
        node_index: usize,
        number: u64,
        sent: &Outgoing,
        may_corrupt: bool,
    ) -> Verdict {
        let process = self.nodes[node_index]
            .process_mut()
            .expect("the process runs");
        let incoming = process.incoming.take().expect("it is built");
        let header = incoming.header().clone();
        let mut data = incoming.into_parcel();
        let mut draw = self.seed.draw(Purpose::Snapshot, number, 1);
        let corrupts = draw.percent(self.fates.dials.scale(Fault::D14, 80));
        let place = Place::Snapshot(number);
        let is_corrupt = may_corrupt
            && self.fates.allow(Fault::D14, place, 0, corrupts)
            && data.damage(&mut draw);
        if is_corrupt {
            self.fates.remember_one(Fault::D14, place, 0);
        }
        // An evicted slice keeps its file here, so that recovery need not know the markers.
        let absent = header.slices.iter().filter(|file| file.bytes.is_none());
        data.add_files(sent.data.with_only(&absent.map(|file| file.id).collect()));
        self.host_mut(node_index).stored_header = Some(header);
        self.put_on_disk(
            node_index,
            number,
            Rc::new(data),
            sent.data.clone(),
            is_corrupt,
        )
    }

    /// A snapshot has arrived: its slices are put on disk, and its rows beside the tables.
    fn put_on_disk(
        &mut self,
        node_index: usize,
        number: u64,
        parcel: Rc<SnapshotData>,
        sent: Rc<SnapshotData>,
        is_damaged: bool,
    ) -> Verdict {
        let node = &mut self.nodes[node_index];
        let incarnation = node.incarnation;
        let mut files = SimFiles::new(node.disk.clone());
        let full = parcel.unpack(&mut files).is_err();
        let job = node.disk.borrow_mut().take_job();
        let process = node.process_mut().expect("the node is running");
        process.storing.push(Storing {
            number,
            job,
            parcel,
            sent,
            is_damaged,
            full,
        });
        let latency = self.disk_latency(node_index, LatencyModel::sync_latency) * 4;
        self.arm_crash_within(node_index, latency, 20, 1 << 41);
        self.queue.push(
            self.now + latency,
            Event::SnapshotStored {
                seat: node_index,
                incarnation,
                number,
            },
        );
        Ok(())
    }

    /// Verifies a snapshot that has become durable, and passes it to the replica.
    pub(super) fn snapshot_stored(
        &mut self,
        node_index: usize,
        incarnation: u64,
        number: u64,
    ) -> Verdict {
        if !self.is(node_index, incarnation) {
            return Ok(());
        }
        let node = &mut self.nodes[node_index];
        let disk = node.disk.clone();
        let process = node.process_mut().expect("this incarnation is running");
        let place = process.storing.iter().position(|s| s.number == number);
        let Some(place) = place else {
            return Ok(());
        };
        let Storing {
            job,
            parcel,
            sent,
            is_damaged,
            full,
            ..
        } = process.storing.remove(place);
        disk.borrow_mut().complete(job);
        let header = self.host_mut(node_index).stored_header.take();
        let header = header.expect("the snapshot was being stored");
        if full {
            self.sweep_slices(node_index);
            return self.conclude_transfer(node_index, number, Err(SnapshotRefusal::Disk));
        }
        let store = match verify(node_index, &header, &parcel, &SimFiles::new(disk))? {
            Ok(store) => {
                integrity::snapshot(node_index, parcel.tables.rows == sent.tables.rows)?;
                store
            }
            Err(_) if is_damaged => {
                self.fates.count(Fault::D14);
                self.sweep_slices(node_index);
                return self.conclude_transfer(node_index, number, Err(SnapshotRefusal::Damaged));
            }
            Err(description) => {
                let description =
                    format!("n{node_index} rejects an intact snapshot: {description}");
                return Err(Violation::new("R15", &[node_index], description));
            }
        };
        self.checks
            .received(node_index, &store, &parcel.tables.rows)?;
        self.conclude_transfer(node_index, number, Ok(header.last))?;
        self.host_mut(node_index).verified = Some((header, slices_of(&store)));
        let mut draw = self.seed.draw(Purpose::Snapshot, number, 4);
        let comes_again = draw.percent(self.fates.dials.scale(Fault::N4, 60));
        let place = Place::Snapshot(number);
        if self.fates.befalls(Fault::N4, place, 0, comes_again) {
            // Replay it later, when it is stale.
            let after = draw.skewed(nanos(self.options.unit()) * 12);
            self.parcels.push(sent);
            let at = self.now + Duration::from_nanos(after);
            let parcel = self.parcels.len() - 1;
            self.queue.push(
                at,
                Event::SnapshotAgain {
                    seat: node_index,
                    parcel,
                },
            );
        }
        let process = self.nodes[node_index]
            .process_mut()
            .expect("the node is running");
        process.received.push(parcel);
        let store = Box::new(store);
        // Check the watches now, before the snapshot replaces the history.
        if let Some(process) = self.nodes[node_index].process() {
            let reads = process.reads_history();
            self.checks
                .watches_meet(node_index, &process.replica, reads)?;
        }
        self.input(node_index, Input::SnapshotReceived { store })
    }

    /// Discards a received snapshot.
    pub(super) fn drop_snapshot(&mut self, node_index: usize, last: LogId) -> Verdict {
        self.take_received(node_index, last)?;
        self.host_mut(node_index).receiver.on_discarded();
        self.sweep_slices(node_index);
        Ok(())
    }

    /// Installs a snapshot. It must replace the tables before the WAL restarts after it.
    pub(super) fn install(&mut self, node_index: usize, last: LogId, write: Write) -> Verdict {
        let parcel = self.take_received(node_index, last)?;
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index]
            .process_mut()
            .expect("the node just emitted an output");
        assert!(
            process.checkpoint.is_none() && process.switching.is_none(),
            "the tables are being written"
        );
        process.switching = Some((parcel, write));
        process.hidden = process.taken;
        let latency = self.disk_latency(node_index, LatencyModel::sync_latency) * 2;
        self.queue.push(
            self.now + latency,
            Event::Switched {
                seat: node_index,
                incarnation,
            },
        );
        self.arm_crash_within(node_index, latency, 20, 1 << 38);
        self.look_at_forks(INSTALLS | (2 * self.installed))
    }

    /// The snapshot has durably replaced the tables, so submit the WAL write.
    pub(super) fn switched(&mut self, node_index: usize, incarnation: u64) -> Verdict {
        if !self.is(node_index, incarnation) {
            return Ok(());
        }
        let crashes_now = self.fates.dials.scale(Fault::P2, 40);
        let jobs = self.nodes[node_index].jobs;
        let mut draw = self
            .seed
            .draw(Purpose::Fault, (1 << 35) | node_index as u64, jobs);
        let count = (1 << 35) | jobs;
        let node = &mut self.nodes[node_index];
        let process = node.process_mut().expect("this incarnation is running");
        let Some((parcel, write)) = process.switching.take() else {
            return Ok(());
        };
        process.backlog.push_back(LogTask::Append(write));
        // A crash between the two steps is the hard case (P2).
        let (crashes_now, place) = (draw.percent(crashes_now), Place::Node(node_index));
        if self.fates.befalls(Fault::P2, place, count, crashes_now) {
            process.log_fuse = true;
        }
        self.marking.installed(node_index, process);
        let is_changing =
            self.roster.is_changing() || process.replica.raft().configuration().is_joint();
        self.marking
            .marks
            .add_if(is_changing, Mark::InstalledInConfiguration);
        node.tables = parcel.tables.clone();
        self.installed += 1;
        self.checks.switched(node_index, parcel.tables.applied);
        self.see_installed(node_index, parcel.tables.applied);
        self.sweep_slices(node_index);
        let count = INSTALLS | (2 * self.installed + 1);
        let host = self.host_mut(node_index);
        host.receiver.on_installed();
        let (header, slices) = host.verified.take().expect("the snapshot was verified");
        let absent = header.slices.iter().filter(|file| file.bytes.is_none());
        self.evicted[node_index].extend(absent.map(|file| file.id));
        self.adopt_tables(node_index, slices)?;
        self.kick_log(node_index)?;
        self.look_at_forks(count)?;
        self.take_turn(node_index)
    }

    /// Unlinks the slices that nothing lists.
    pub(super) fn sweep_slices(&self, node_index: usize) {
        let node = &self.nodes[node_index];
        let removed = remove_slices(&mut SimFiles::new(node.disk.clone()), &node.kept_slices());
        removed.expect("unlinking does not fail here");
        let job = node.disk.borrow_mut().take_job();
        node.disk.borrow_mut().complete(job);
    }

    fn take_received(
        &mut self,
        node_index: usize,
        last: LogId,
    ) -> Result<Rc<SnapshotData>, Violation> {
        let process = self.nodes[node_index]
            .process_mut()
            .expect("the node just emitted an output");
        let place = process
            .received
            .iter()
            .position(|parcel| parcel.tables.applied == last);
        let place = place.ok_or_else(|| {
            let description =
                format!("n{node_index} refers to a snapshot of {last} that it never received");
            Violation::new("R15", &[node_index], description)
        })?;
        Ok(process.received.remove(place))
    }
}

/// Loads the received rows, and has core verify them and the slices on `disk`.
fn verify(
    node_index: usize,
    header: &SnapshotHeader,
    data: &SnapshotData,
    disk: &SimFiles,
) -> Result<Result<Store, String>, Violation> {
    let store = match Store::load(data.tables.rows.iter()) {
        Ok(store) => store,
        Err(error) => return Ok(Err(error.to_string())),
    };
    let sum = |id| Some((id, SliceSum::of(slice::read(disk, id).ok()?.iter())?));
    let present = header.slices.iter().filter(|file| file.bytes.is_some());
    let sums: BTreeMap<_, _> = present.filter_map(|file| sum(file.id)).collect();
    let sum_of = |id| sums.get(&id).copied();
    if let Err(description) = header.verify(&store, sum_of) {
        return Ok(Err(description));
    }
    verification_is_strict(node_index, header, &store, sum_of)?;
    Ok(Ok(store))
}
