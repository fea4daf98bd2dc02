//! Opens, feeds, interrupts and resumes the clients' watches.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::{EndReason, V2Index, WatchId};

use crate::check::Verdict;
use crate::check::progress::service::Position;
use crate::faults::kind::Fault;
use crate::rng::{Draw, Purpose};
use crate::trace::event::Event;
use crate::trace::labels;
use crate::workload::client::{Read, StreamKind};
use crate::world::Simulation;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);

/// Few runs have enough slices for watches to compete under a higher limit on reads.
const SLICE_READ_LIMIT_MAX: usize = 2;

impl Simulation {
    pub(in crate::world) fn open_stream(
        &mut self,
        client: usize,
        stream: u64,
        node_index: Option<usize>,
    ) -> Verdict {
        let Some(state) = self.clients[client].streams.get_mut(&stream) else {
            return Ok(());
        };
        if state.open.is_some() {
            return Ok(());
        }
        (state.opened, state.opened_at) = (state.opened + 1, self.ctx.now);
        let mut draw = self.ctx.draw(Purpose::Watcher, stream, state.opened);
        let node_index = node_index.unwrap_or_else(|| draw.index(self.nodes.len()));
        let (filter, since, credit) = (state.filter.clone(), state.next, state.credit_per_grant());
        let (once, is_v3) = (state.once, state.kind != StreamKind::V2);
        let watch = self.clients.next_watch();
        self.coverage
            .on_watch(&self.nodes, node_index, since.filter(|_| !is_v3));
        // The v3 revision is zero until the cluster has activated that API.
        let Some(process) = self.nodes[node_index]
            .process_mut()
            .filter(|it| !is_v3 || it.replica.store().v3_revision() > 0)
        else {
            let delay = Duration::from_millis(draw.between(20, 500));
            self.ctx.schedule(delay, Event::open_watch(client, stream));
            return Ok(());
        };
        process.watches.insert(watch, (client, stream));
        if is_v3 {
            return self.open_v3_watch(node_index, client, stream, watch);
        }
        self.recorder()
            .record_watch(node_index, watch, || labels::watch(&filter, since));
        self.checks
            .streams
            .on_open(stream, watch, node_index, &filter, since, once);
        if let Some(state) = self.clients[client].streams.get_mut(&stream) {
            state.open = Some((watch, node_index));
            state.credit = credit;
        }
        self.step_replica(
            node_index,
            Input::Watch {
                watch,
                filter,
                since,
                credit,
            },
        )
    }

    pub(in crate::world) fn notify(
        &mut self,
        node_index: usize,
        watch: WatchId,
        event: &Arc<quorate_core::store::Event>,
    ) -> Verdict {
        self.recorder().record_event(node_index, watch, event);
        self.checks.on_watch_event(watch, event)?;
        self.nodes
            .refund_credit(&self.ctx, node_index, watch, event);
        self.tasks().notify_v2_task(watch, event)?;
        let Some((client, stream)) = self.nodes.watcher(node_index, watch) else {
            return Ok(());
        };
        let position = Position::V2(event.id.index().0);
        self.judge_event(node_index, (client, stream), position)?;
        match self.clients[client].on_event(stream, event) {
            Read::On => {}
            Read::Enough => {
                self.clients[client].streams.remove(&stream);
                self.checks.streams.remove_stream(stream);
                if let Some(process) = self.nodes[node_index].process_mut() {
                    process.watches.remove(&watch);
                }
                self.feed_input(node_index, Input::Unwatch { watch });
            }
            Read::Pause(pause) => {
                // No watcher is slow after the fault phase.
                let delay = if self.ctx.is_fault_phase() {
                    pause
                } else {
                    Duration::ZERO
                };
                self.ctx
                    .schedule(delay, Event::watch_credit(client, stream, watch));
            }
        }
        Ok(())
    }

    pub(in crate::world) fn schedule_progress_request(
        &mut self,
        node_index: usize,
        watch: WatchId,
    ) {
        if let Some((client, stream)) = self.nodes.watcher(node_index, watch) {
            self.ctx.schedule(
                PROGRESS_INTERVAL,
                Event::progress_request(client, stream, watch),
            );
        }
    }

    pub(in crate::world) fn request_progress(
        &mut self,
        client: usize,
        stream: u64,
        watch: WatchId,
    ) -> Verdict {
        let state = self.clients[client].streams.get(&stream);
        match state.and_then(|state| Some((state.open?, state.kind))) {
            Some(((open, node_index), StreamKind::V2)) if open == watch => {
                self.step_replica(node_index, Input::Progress { watch })
            }
            Some(((open, node_index), _)) if open == watch => {
                self.request_v3_progress(node_index, client, watch)
            }
            _ => Ok(()),
        }
    }

    pub(in crate::world) fn on_progress(
        &mut self,
        node_index: usize,
        watch: WatchId,
        next: V2Index,
    ) -> Verdict {
        self.checks.on_watch_progress(watch, next)?;
        if let Some((client, stream)) = self.nodes.watcher(node_index, watch)
            && let Some(state) = self.clients[client].streams.get_mut(&stream)
        {
            state.next = Some(next);
        }
        self.schedule_progress_request(node_index, watch);
        Ok(())
    }

    pub(in crate::world) fn grant_credit(
        &mut self,
        client: usize,
        stream: u64,
        watch: WatchId,
    ) -> Verdict {
        let Some(state) = self.clients[client].streams.get_mut(&stream) else {
            return Ok(());
        };
        let Some((_, node_index)) = state.open.filter(|&(open, _)| open == watch) else {
            return Ok(());
        };
        let events = if state.kind != StreamKind::V2 {
            std::mem::take(&mut state.credit)
        } else {
            state.credit += state.credit_per_grant();
            state.credit_per_grant()
        };
        self.step_replica(node_index, Input::Credit { watch, events })
    }

    pub(in crate::world) fn on_watch_end(
        &mut self,
        node_index: usize,
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
    ) -> Verdict {
        self.recorder()
            .record_watch(node_index, watch, || format!("watch ends: {reason:?}"));
        self.checks.on_watch_end(watch, reason, resume)?;
        self.tasks().end_v2_task(watch);
        let process = self.nodes[node_index].running_mut();
        let Some((client, stream)) = process.watches.remove(&watch) else {
            return Ok(());
        };
        self.judge_watch_end(node_index, reason)?;
        if self.clients[client].on_watch_end(stream, reason, resume) {
            let delay = Duration::from_millis(20);
            self.ctx.schedule(delay, Event::open_watch(client, stream));
        } else {
            self.checks.streams.remove_stream(stream);
        }
        Ok(())
    }

    /// Injects a client death (K4), a watch resumed elsewhere (K6) or a mass reconnect (K7).
    pub(in crate::world) fn inject_client_fault(
        &mut self,
        fault: Fault,
        draw: &mut Draw,
    ) -> Verdict {
        let client = draw.index(self.ctx.options.clients);
        let (clients, delay_max_millis) = if fault == Fault::MASS_RECONNECT {
            (0..self.ctx.options.clients, 20)
        } else {
            (client..client + 1, 500)
        };
        for client in clients {
            let streams: Vec<u64> = self.clients[client].streams.keys().copied().collect();
            let chosen = draw.index(streams.len().max(1));
            for (position, &stream) in streams.iter().enumerate() {
                if fault != Fault::WATCH_RESUME || position == chosen {
                    self.disconnect_stream(client, stream)?;
                    let delay = Duration::from_millis(draw.between(1, delay_max_millis));
                    self.ctx.schedule(delay, Event::open_watch(client, stream));
                }
            }
        }
        if fault == Fault::CLIENT_DEATH {
            self.kill_client(client);
        }
        Ok(())
    }

    fn disconnect_stream(&mut self, client: usize, stream: u64) -> Verdict {
        let state = self.clients[client].streams.get_mut(&stream);
        let Some((watch, node_index)) = state.and_then(|state| state.open.take()) else {
            return Ok(());
        };
        self.checks.streams.on_disconnect(watch);
        let process = self.nodes[node_index].process_mut();
        if process.is_some_and(|process| process.watches.remove(&watch).is_some()) {
            return self.step_replica(node_index, Input::Unwatch { watch });
        }
        Ok(())
    }

    /// Opens watches that need more history slices than `node_index` reads at once. Two watches
    /// wait for the last slice. One is then closed, and the other must still get its events.
    pub(crate) fn open_competing_watches(&mut self, node_index: usize) -> Verdict {
        let slices_max = self.ctx.options.config.cold_slices_max;
        let Some(process) = self.nodes[node_index].process() else {
            return Ok(());
        };
        let oldest = process.replica.store().oldest();
        let slices = self.nodes[node_index].tables.slices.iter();
        // The slices that begin with a whole v2 index.
        let mut start_indexes: Vec<_> = slices
            .filter(|slice| slice.sub == 0 && slice.revision >= oldest)
            .map(|slice| slice.revision)
            .take(slices_max + 1)
            .collect();
        if start_indexes.len() <= slices_max || slices_max > SLICE_READ_LIMIT_MAX {
            return Ok(());
        }
        start_indexes.extend(start_indexes.last().copied());
        let client = self.ctx.probe_client();
        let mut last_stream = 0;
        for since in start_indexes {
            last_stream = self.clients[client].add_history_watch(since);
            self.open_stream(client, last_stream, Some(node_index))?;
            self.scan_history(node_index)?;
        }
        self.disconnect_stream(client, last_stream)?;
        self.clients[client].streams.remove(&last_stream);
        self.checks.streams.remove_stream(last_stream);
        Ok(())
    }

    /// Kills a client (K4), and starts another in its place.
    fn kill_client(&mut self, client: usize) {
        let streams = std::mem::take(&mut self.clients[client].streams);
        for stream in streams.into_keys() {
            self.checks.streams.remove_stream(stream);
        }
        let pending = self.clients[client].pending.take();
        self.clients[client].restart();
        if let Some(pending) = pending {
            self.checks.witness.on_finish(pending.operation);
            self.schedule_next_operation(client);
        }
    }
}
