//! Opens, feeds, interrupts and resumes the clients' watches.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::{EndReason, V2Index, WatchId};

use super::World;
use crate::check::Verdict;
use crate::faults::kind::Fault;
use crate::rng::{Draw, Purpose};
use crate::trace::labels;
use crate::workload::client::Read;
use crate::world::event::Event;

/// The interval between a watcher's progress requests.
const MARK_INTERVAL: Duration = Duration::from_millis(700);

/// With a higher limit on concurrent slice reads, few runs have enough slices to exceed it.
const CROWDED_SLICES_MAX: usize = 2;

impl World {
    /// Opens a watch, at `node_index` or anywhere.
    pub(super) fn open_stream(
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
        state.opened += 1;
        self.watches += 1;
        let watch = WatchId(self.watches);
        let mut draw = self.seed.draw(Purpose::Watcher, stream, state.opened);
        let node_index = node_index.unwrap_or_else(|| draw.place(self.nodes.len()));
        let (filter, since, credit) = (state.filter.clone(), state.next, state.pace.0);
        let once = state.once;
        let is_v3 = self.options.speaks_v3(client);
        self.mark_watch(node_index, since.filter(|_| !is_v3));
        // The server opens no v3 watch before activation.
        let Some(process) = self.nodes[node_index]
            .process_mut()
            .filter(|it| !is_v3 || it.replica.store().v3_revision() > 0)
        else {
            let at = self.now + Duration::from_millis(draw.between(20, 500));
            self.queue.push(at, Event::Open { client, stream });
            return Ok(());
        };
        process.watches.insert(watch, (client, stream));
        if is_v3 {
            return self.open_v3_watch(node_index, client, stream, watch);
        }
        self.see_watch(node_index, watch, || labels::watch(&filter, since));
        self.checks
            .streams
            .opens(stream, watch, node_index, &filter, since, once);
        if let Some(state) = self.clients[client].streams.get_mut(&stream) {
            state.open = Some((watch, node_index));
            state.credit = credit;
        }
        self.input(
            node_index,
            Input::Watch {
                watch,
                filter,
                since,
                credit,
            },
        )
    }

    pub(super) fn watcher(&self, node_index: usize, watch: WatchId) -> Option<(usize, u64)> {
        self.nodes[node_index]
            .process()?
            .watches
            .get(&watch)
            .copied()
    }

    pub(super) fn notify(
        &mut self,
        node_index: usize,
        watch: WatchId,
        event: &Arc<quorate_core::store::Event>,
    ) -> Verdict {
        self.see_event(node_index, watch, event);
        self.checks.notified(watch, event)?;
        self.refund_credit(node_index, watch, event);
        self.notify_v2_task(watch, event)?;
        let Some((client, stream)) = self.watcher(node_index, watch) else {
            return Ok(());
        };
        match self.clients[client].notified(stream, event) {
            Read::On => {}
            Read::Enough => {
                self.clients[client].streams.remove(&stream);
                self.checks.streams.forgets(stream);
                if let Some(process) = self.nodes[node_index].process_mut() {
                    process.watches.remove(&watch);
                }
                self.absorb(node_index, Input::Unwatch { watch });
            }
            Read::Pause(pause) => {
                // No watcher is slow after the fault phase.
                let pause = if self.chaos_ended.is_some() {
                    Duration::ZERO
                } else {
                    pause
                };
                let at = self.now + pause;
                self.queue.push(
                    at,
                    Event::Credit {
                        client,
                        stream,
                        watch,
                    },
                );
            }
        }
        Ok(())
    }

    /// Schedules the next progress request of `watch`.
    pub(super) fn plan_mark(&mut self, node_index: usize, watch: WatchId) {
        if let Some((client, stream)) = self.watcher(node_index, watch) {
            let mark = Event::Mark {
                client,
                stream,
                watch,
            };
            self.queue.push(self.now + MARK_INTERVAL, mark);
        }
    }

    pub(super) fn request_progress_mark(
        &mut self,
        client: usize,
        stream: u64,
        watch: WatchId,
    ) -> Verdict {
        let state = self.clients[client].streams.get(&stream);
        match state.and_then(|state| state.open) {
            Some((open, node_index)) if open == watch && self.options.speaks_v3(client) => {
                self.request_v3_progress(node_index, client, watch)
            }
            Some((open, node_index)) if open == watch => {
                self.input(node_index, Input::Progress { watch })
            }
            _ => Ok(()),
        }
    }

    /// Handles a progress notification, which advances the stream's resume index.
    pub(super) fn mark(&mut self, node_index: usize, watch: WatchId, next: V2Index) -> Verdict {
        self.checks.marked(watch, next)?;
        if let Some((client, stream)) = self.watcher(node_index, watch)
            && let Some(state) = self.clients[client].streams.get_mut(&stream)
        {
            state.next = Some(next);
        }
        self.plan_mark(node_index, watch);
        Ok(())
    }

    pub(super) fn grant(&mut self, client: usize, stream: u64, watch: WatchId) -> Verdict {
        let Some(state) = self.clients[client].streams.get_mut(&stream) else {
            return Ok(());
        };
        let Some((open, node_index)) = state.open else {
            return Ok(());
        };
        if open != watch {
            return Ok(());
        }
        let events = if self.options.speaks_v3(client) {
            std::mem::take(&mut state.credit)
        } else {
            state.credit += state.pace.0;
            state.pace.0
        };
        self.input(node_index, Input::Credit { watch, events })
    }

    pub(super) fn watch_ends(
        &mut self,
        node_index: usize,
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
    ) -> Verdict {
        self.see_watch(node_index, watch, || format!("watch ends: {reason:?}"));
        self.checks.watch_ends(watch, reason, resume)?;
        self.end_v2_task(watch);
        let process = self.nodes[node_index]
            .process_mut()
            .expect("the node just emitted an output");
        let Some((client, stream)) = process.watches.remove(&watch) else {
            return Ok(());
        };
        if self.clients[client].ended(stream, reason, resume) {
            let at = self.now + Duration::from_millis(20);
            self.queue.push(at, Event::Open { client, stream });
        } else {
            self.checks.streams.forgets(stream);
        }
        Ok(())
    }

    /// Injects a client death (K4), a watch resumed elsewhere (K6) or a mass reconnect (K7).
    pub(super) fn inject_client_fault(&mut self, fault: Fault, draw: &mut Draw) -> Verdict {
        let client = draw.place(self.options.clients);
        let (clients, slowest) = if fault == Fault::K7 {
            (0..self.options.clients, 20)
        } else {
            (client..client + 1, 500)
        };
        for client in clients {
            let streams: Vec<u64> = self.clients[client].streams.keys().copied().collect();
            let one = draw.place(streams.len().max(1));
            for (position, &stream) in streams.iter().enumerate() {
                if fault != Fault::K6 || position == one {
                    self.cut_stream(client, stream)?;
                    let at = self.now + Duration::from_millis(draw.between(1, slowest));
                    self.queue.push(at, Event::Open { client, stream });
                }
            }
        }
        if fault == Fault::K4 {
            self.dies(client);
        }
        Ok(())
    }

    /// A client's connection is gone, and the node that served its stream notices.
    fn cut_stream(&mut self, client: usize, stream: u64) -> Verdict {
        let state = self.clients[client].streams.get_mut(&stream);
        let Some((watch, node_index)) = state.and_then(|state| state.open.take()) else {
            return Ok(());
        };
        self.checks.streams.drops(watch);
        let process = self.nodes[node_index].process_mut();
        if process.is_some_and(|process| process.watches.remove(&watch).is_some()) {
            return self.input(node_index, Input::Unwatch { watch });
        }
        Ok(())
    }

    /// Opens watches that need more history slices than `node_index` reads at once. One of two that
    /// wait for the last slice leaves, and the other must still get it.
    pub(crate) fn open_competing_watches(&mut self, node_index: usize) -> Verdict {
        let at_a_time = self.options.config.cold_slices_max;
        let Some(process) = self.nodes[node_index].process() else {
            return Ok(());
        };
        let oldest = process.replica.store().oldest();
        let slices = self.nodes[node_index].kept_slices().into_iter();
        let mut wanted: Vec<_> = slices
            .filter(|slice| slice.sub == 0 && slice.revision >= oldest)
            .map(|slice| slice.revision)
            .take(at_a_time + 1)
            .collect();
        if wanted.len() <= at_a_time || at_a_time > CROWDED_SLICES_MAX {
            return Ok(());
        }
        wanted.extend(wanted.last().copied());
        let client = self.options.clients;
        let mut last = 0;
        for since in wanted {
            last = self.clients[client].looks_back(since);
            self.open_stream(client, last, Some(node_index))?;
            self.scan_history(node_index)?;
        }
        self.cut_stream(client, last)?;
        self.clients[client].streams.remove(&last);
        self.checks.streams.forgets(last);
        Ok(())
    }

    /// K4: a client dies, and another takes its place.
    fn dies(&mut self, client: usize) {
        let streams = std::mem::take(&mut self.clients[client].streams);
        for stream in streams.into_keys() {
            self.checks.streams.forgets(stream);
        }
        let pending = self.clients[client].pending.take();
        self.clients[client].dies();
        if let Some(pending) = pending {
            self.checks.witness.closes(pending.operation);
            self.schedule_begin(client);
        }
    }
}
