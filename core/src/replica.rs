//! One member of a cluster: Raft, the store and watches behind a single interface.
//!
//! A driver passes every event to [`Replica::handle_input`] as an [`Input`], and then carries out
//! each [`Output`] from [`Replica::poll_output`]. Nothing else changes a replica. The
//! [crate's documentation](crate) has an example.

mod apply;
mod budget;
mod builder;
mod capacity;
mod checkpoint;
mod checkpoint_pace;
mod cluster;
mod compaction;
mod coordinator;
mod expiry;
mod first_index;
mod forward;
mod impairment;
mod input;
#[cfg(feature = "arbitrary")]
mod input_kind;
mod join;
mod keepalive;
mod leader;
mod lost_slice;
mod member_requests;
mod memory;
mod operands;
mod outage;
mod output;
mod policy;
mod priority;
mod purge;
mod queues;
mod read_index;
mod reads;
mod repair;
mod reply;
mod requests;
mod shutdown;
mod snapshot;
mod v3;
mod value_cache;
mod values;
mod withdrawal;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use budget::Budget;
pub use builder::ReplicaBuilder;
use checkpoint::Schedule;
use cluster::ClusterView;
pub use compaction::AutoCompaction;
use coordinator::Coordinator;
use expiry::{Expiry, has_ttls};
use forward::{Forwards, WriteOutcome};
use impairment::Fitness;
pub use impairment::Impairment;
pub use input::Input;
#[cfg(feature = "arbitrary")]
pub use input_kind::InputKind;
pub use join::JoinRefusal;
use member_requests::MemberRequests;
pub use memory::{MemoryLimit, MemoryPlan};
pub use output::Output;
pub use policy::Policy;
pub use purge::PurgeStage;
use purge::Purger;
pub use queues::{Holdings, Queues};
use read_index::Rounds;
use reads::Read;
pub use reply::{Reply, ReplyBody};
use requests::Requests;
pub use requests::{KeepaliveStream, RequestOptions};
use v3::V3State;
use value_cache::ValueCache;
pub use values::{ValueRequest, ValueResponse};

use crate::config::Config;
use crate::ids::{Index, LogId, NodeId, RequestId, WatchId, WriteSeq};
use crate::membership::BootstrapRecord;
use crate::protocol::{HardState, PeerMessage, RequestError};
use crate::raft::{Entry, Raft, RaftOutput, Status};
use crate::store::{Header, HistoryRequest, SliceId, Store, StoreError, WatchOutput, Watches};
use crate::time::{ClusterTime, Instant};

/// The recovered state from which a replica starts.
#[derive(Clone, Debug)]
pub struct RecoveredState {
    /// The bootstrap record, named after the file that stores it.
    pub birth: BootstrapRecord,
    /// This member's ID: that of an initial member, or the one in its join ticket.
    pub node: NodeId,
    /// Term and vote of the newest write.
    pub hard_state: HardState,
    /// The tables, as of their last checkpoint.
    pub store: Store,
    /// The entry just before `entries`; at most the last one the store has applied.
    pub log_start: LogId,
    /// The contiguous log, which must reach at least the last entry that the store has applied.
    pub entries: Vec<Entry>,
    /// The last durable write.
    pub persisted: WriteSeq,
    /// The target of a repair: the highest index that the log held before corruption.
    pub held: Option<Index>,
    /// The seed for election timeouts and random IDs. It must differ at each start.
    pub seed: u64,
}

impl RecoveredState {
    /// The state of a member that has written nothing yet.
    #[must_use]
    pub fn empty(bootstrap: BootstrapRecord, node: NodeId, seed: u64) -> Self {
        Self {
            birth: bootstrap,
            node,
            hard_state: HardState::default(),
            store: Store::new(),
            log_start: LogId::ZERO,
            entries: Vec::new(),
            persisted: WriteSeq::ZERO,
            held: None,
            seed,
        }
    }
}

/// The state machine of one cluster member. It makes all decisions and does no I/O.
///
/// Invariants:
/// - The store applies exactly the committed entries, in order.
/// - A write is acknowledged only after it is committed.
/// - Each request gets exactly one reply.
/// - At most one checkpoint is in flight.
#[derive(Clone, Debug)]
pub struct Replica {
    config: Config,
    cluster: ClusterView,
    member_requests: MemberRequests,
    coordinator: Coordinator,
    raft: Raft,
    store: Store,
    watches: Watches,
    /// The response header from when each v2 watch was opened, kept until its first output.
    watch_headers: BTreeMap<WatchId, Header>,
    requests: Requests,
    policy: Policy,
    memory: MemoryPlan,
    budget: Budget,
    v3: V3State,
    forwards: Forwards,
    rounds: Rounds,
    expiry: Expiry,
    fitness: Fitness,
    announced: priority::Announced,
    schedule: Schedule,
    purger: Purger,
    closer: lost_slice::SliceCloser,
    withdrawal: withdrawal::Withdrawal,
    value_reads: values::ValueReads,
    operands: operands::Operands,
    cache: ValueCache,
    repairs: repair::Repairs,
    /// The earliest time at which this member announces its capacity.
    next_announcement: Instant,
    received_snapshot: Option<Box<Store>>,
    checkpointed: LogId,
    /// The index below which the driver was last told to trim the WAL.
    trimmed: Index,
    /// The latest cluster time reported in a header, so that remaining TTLs do not rise while the
    /// leader stays the same.
    reported_time: ClusterTime,
    stopping: bool,
    /// During shutdown, the deadline for pending writes. `None` once draining has ended.
    drain_until: Option<Instant>,
    outbox: VecDeque<Output>,
    /// When the last output was a v3 watch update, unless an input has followed.
    notifying_at: Option<Instant>,
}

impl Replica {
    /// Processes one input. It never fails: a request that cannot be served gets an error reply.
    pub fn handle_input(&mut self, now: Instant, input: Input) {
        self.handle_input_for(now, input, RequestOptions::default());
    }

    /// Like [`Self::handle_input`]. `options` count if the input is a write, a read or a new watch.
    pub fn handle_input_for(&mut self, now: Instant, input: Input, options: RequestOptions) {
        self.notifying_at = None;
        self.begin_step_if_clock_moved(now);
        self.expiry.limit_clock(now, &mut self.raft, &self.store);
        if let Input::Propose { request, .. }
        | Input::Read { request, .. }
        | Input::Call { request, .. } = input
        {
            self.requests.open(request, options);
        } else if let Input::Watch { .. } | Input::WatchV3 { .. } = input {
            let is_refused = self.stopping || self.sends_away(options.failover);
            self.watches.expect_client(options.failover, is_refused);
        }
        self.dispatch(now, input);
        // The entries that activate a cluster format or reserve the first v2 indexes must precede
        // client writes, and the next input may be one.
        self.maybe_activate(now);
        self.reserve_first_indexes(now);
    }

    fn dispatch(&mut self, now: Instant, input: Input) {
        match input {
            Input::Deadline => {
                // `poll_output` fires the timers.
                self.begin_step();
                self.raft.resume_delivery();
                let had_backlog = self.store.has_backlog();
                self.record_backlog();
                self.pause_after_backlog(had_backlog);
                self.maintain_cache();
            }
            Input::Receive { .. } if self.has_withdrawn() => {}
            Input::Receive {
                from,
                message: PeerMessage::Raft(message),
            } => self.on_message(now, from, message),
            Input::Propose { request, command } => {
                self.v3.keepalives.end_holds();
                self.on_propose(now, request, command);
            }
            Input::Read { request, query } => self.on_read(now, request, Read::V2(query)),
            Input::Call {
                request,
                call,
                admitted,
            } => self.on_call(now, request, call, admitted),
            Input::CacheView(view) => self.v3.views.insert(now, *view, &self.store),
            Input::ChangeMembership { request, change } => self.on_change(now, request, change),
            Input::TransferLeadership { request, to } => {
                let header = self.header(now);
                let started = self.start_transfer(now, to);
                self.reply(
                    request,
                    started.map(|()| Reply {
                        header,
                        body: ReplyBody::Done,
                    }),
                );
            }
            Input::Cancel { request } => self.on_cancel(request),
            Input::Watch {
                watch,
                filter,
                since,
                credit,
            } => {
                let header = self.header(now);
                self.watch_headers.insert(watch, header);
                self.watches.open(&self.store, watch, filter, since, credit);
            }
            Input::WatchV3 {
                stream,
                watch,
                filter,
                credit,
            } => {
                self.watches
                    .open_v3(&self.store, stream, watch, filter, credit);
            }
            Input::StreamProgress { stream } => self.watches.request_progress_v3(stream),
            Input::CloseStream { stream } => self.watches.close_stream(stream),
            Input::Credit { watch, events } => self.watches.credit(&self.store, watch, events),
            Input::ReclaimCredit { watch, bytes } => self.watches.reclaim(watch, bytes),
            Input::Progress { watch } => self.watches.progress(&self.store, watch),
            Input::Unwatch { watch } => {
                self.watch_headers.remove(&watch);
                self.watches.unwatch(watch);
            }
            Input::Persisted { through } => self.raft.persisted(now, through),
            Input::Checkpointed { applied } => self.on_checkpointed(now, applied),
            Input::CheckpointFailed { changes } => {
                self.schedule.failed(now);
                self.store.merge_back(changes);
            }
            Input::HistoryRead { slice, events } => {
                self.watches.history_read(&self.store, slice, events);
            }
            Input::HistoryReadFor {
                slice,
                keys,
                events,
            } => self
                .watches
                .history_read_for(&self.store, slice, Some(keys), events),
            Input::SnapshotStarted { to, last } => self.on_snapshot_started(to, last),
            Input::SnapshotSent {
                to,
                last,
                delivered,
            } => {
                self.on_transfer_ended(now, to);
                self.raft.snapshot_sent(to, last, delivered);
            }
            Input::ValuesRead(response) => self.on_values_read(now, response),
            Input::ValuesLost(is_lost) => self.repairs.is_needed = is_lost,
            Input::SnapshotUnreadable => self.raft.snapshot_unreadable(now),
            Input::SnapshotReceived { store } => self.on_snapshot(store),
            Input::PeerConnected {
                peer,
                disk,
                format_max,
            } => self.on_peer_connected(peer, disk, format_max),
            Input::RoundTrip { peer, time } => self.raft.set_round_trip(peer, time),
            Input::Removed => self.on_removal_notice(now),
            Input::SetPolicy(policy) => self.on_policy(policy),
            Input::HistoryEvicted { through } => self.store.history_evicted(through),
            Input::CheckpointProgress { done, total } => {
                self.schedule.on_progress(now, done, total);
            }
            Input::HistorySearched(response) => {
                self.watches.history_searched(&self.store, response);
            }
            Input::OmitPreviousValues { watch } => self.watches.omit_previous_values(watch),
            Input::CheckpointNow => self.schedule.expedite(),
            Input::CheckpointCorrupt => self.schedule.repeat(now),
            Input::LogCorrupt => self.purger.is_log_corrupt = true,
            Input::DirectoryLost => self.withdraw(now, withdrawal::Loss::DataDirectory),
            Input::LogLost => self.withdraw(now, withdrawal::Loss::Log),
            Input::DirectoryReturned => self.rejoin(now),
            Input::CheckpointAwaitsSpace => self.schedule.on_awaiting_space(),
            Input::DiskPressure(is_short) => self.on_disk_pressure(is_short),
            Input::PeerGone { peer } => self.raft.on_peer_gone(now, peer),
            Input::Unreachable { peer } => self.on_unreachable(peer),
            Input::PeersDown(peers) => self.on_peers_down(now, peers),
            Input::Corrupt(is_corrupt) => self.on_corrupt(now, is_corrupt),
            Input::LogPurged { index, result } => self.on_log_purged(now, index, result),
            Input::Purged { index } => self.on_purged(index),
            Input::DiskFull(full) => {
                self.raft.disk_full(now, full);
                // Emit `Output::Impairment` before the first request is refused because of it.
                self.assess_fitness(now);
            }
            Input::Shutdown => self.on_shutdown(now),
        }
    }

    /// Computes the next action. After any input, call it until it returns `None`. Passing several
    /// inputs first gives larger batches.
    pub fn poll_output(&mut self, now: Instant) -> Option<Output> {
        // One change can have thousands of updates, and nothing else becomes due between them.
        let is_notifying = self.notifying_at.take() == Some(now) && self.watches.has_v3_update();
        if !is_notifying && let Some(output) = self.poll_action(now) {
            return Some(output);
        }
        if let Some(notification) = self.watches.poll_v3(&self.store) {
            self.notifying_at = Some(now);
            return Some(Output::WatchUpdate(notification));
        }
        let views = self.v3.views.take_evicted();
        if !views.is_empty() {
            return Some(Output::FreeViews(views));
        }
        let garbage = self.store.take_garbage();
        (!garbage.is_empty()).then_some(Output::Free(garbage))
    }

    fn poll_action(&mut self, now: Instant) -> Option<Output> {
        self.begin_step_if_clock_moved(now);
        self.expiry.limit_clock(now, &mut self.raft, &self.store);
        loop {
            if let Some(output) = self.outbox.pop_front() {
                return Some(output);
            }
            if self.flush_keepalives(now) {
                continue;
            }
            self.tick(now);
            // A checkpoint normally starts last, when Raft has no more output. Under overload there
            // is always another entry to apply, so start one that is due here instead.
            if self.has_unapplied_entries()
                && self.policy.removal_step.is_some()
                && !self.stopping
                && let Some(output) = self.checkpoint_if_due(now)
            {
                return Some(output);
            }
            if let Some(output) = self.raft.poll(now) {
                match self.on_raft(now, output) {
                    Some(output) => return Some(output),
                    None => continue,
                }
            }
            // Each of these does one piece of work, and returns whether it had any. The loop then
            // starts over, so that the resulting outputs leave first.
            if self.send_change(now)
                || !self.is_membership_deferred() && self.coordinate(now)
                || self.query_removal(now)
                || self.forward_proposals(now)
                || self.request_read_index(now)
                || self.serve_reads(now)
                || self.maybe_install(now)
                || self.refuse_stalled_reads()
            {
                continue;
            }
            if let Some(output) = self.outbox.pop_front() {
                return Some(output);
            }
            if let Some(output) = self.watches.poll(&self.store) {
                return Some(self.watch_output(now, output));
            }
            // Writes that no longer lack a value are proposed instead, which has outputs too.
            let held_writes = self.operands.write_count();
            if let Some(output) = self.request_values(now) {
                return Some(output);
            } else if self.operands.write_count() < held_writes {
                continue;
            }
            return self.checkpoint_if_due(now).or_else(|| self.trim_log());
        }
    }

    /// When to pass [`Input::Deadline`] if nothing else happens first. It is in the past while
    /// incremental work remains, so that the driver can handle new inputs between the steps.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let timers = [
            // The default is the earliest time, and so means "at once".
            self.has_deferred_work().then_some(Instant::default()),
            self.raft.deadline(),
            self.expiry_deadline(),
            self.checkpoint_deadline(),
            self.leader_for_writes().and(self.forwards.deadline()),
            self.leader_for_requests()
                .and_then(|_| self.rounds.deadline(|| self.raft.read_window())),
            self.leader_for_requests()
                .and(self.member_requests.deadline()),
            self.removal_query_deadline(),
            self.drain_until,
            self.fitness.deadline(),
            self.v3.keepalives.deadline(),
            self.v3.keepalives.next_check(),
            self.compaction_deadline(),
            self.purge_deadline(),
            self.watches.cache_deadline(),
            self.operands.deadline(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Reports the member's current state, without side effects.
    #[must_use]
    pub fn status(&self) -> Status {
        let (raft, store) = (&self.raft, &self.store);
        let HardState { term, vote } = raft.hard_state();
        let has_hash = !store.has_backlog() && store.is_hash_comparable();
        Status {
            id: raft.id(),
            term,
            vote,
            role: raft.role(),
            leader: raft.leader(),
            last: raft.last(),
            persisted: raft.persisted_index(),
            committed: raft.committed(),
            applied: store.applied(),
            checkpointed: self.checkpointed,
            first: raft.log_start().index.next(),
            configuration: raft.configuration().clone(),
            matched: raft.matched(),
            revision: store.revision(),
            clock: store.clock(),
            // 0 stands for "not available".
            state_hash: if has_hash { store.hash() } else { 0 },
            pending: (self.writes(), self.reads(), self.watches.len()),
            repairing: raft.repairing(),
        }
    }

    /// The last entry that a durable checkpoint holds.
    #[must_use]
    pub const fn checkpointed(&self) -> LogId {
        self.checkpointed
    }

    /// The store as far as this member has applied the log.
    #[must_use]
    pub const fn store(&self) -> &Store {
        &self.store
    }

    /// This member's Raft state, for the simulator's checkers.
    #[must_use]
    pub const fn raft(&self) -> &Raft {
        &self.raft
    }

    /// This member's watches, for the simulator's checkers.
    #[must_use]
    pub const fn watches(&self) -> &Watches {
        &self.watches
    }

    /// The needs of the watches, for an [`Output::ReadHistory`] of `slice`. A driver that serves
    /// this request lets them skip many slices at once, and reads no value that they would drop.
    pub fn history_request(&mut self, slice: SliceId) -> HistoryRequest {
        self.watches.history_request(&self.store, slice)
    }

    fn writes(&self) -> usize {
        self.requests.proposals() + self.forwards.len() + self.operands.write_count()
    }

    fn reads(&self) -> usize {
        self.requests.reads() + self.rounds.len()
    }

    fn on_cancel(&mut self, request: RequestId) {
        if let Some(error) = self.cancel(request) {
            self.reply(request, Err(error));
        }
    }

    /// Removes a request from its queue. If it was pending, returns the error that tells what is
    /// known of its outcome.
    fn cancel(&mut self, request: RequestId) -> Option<RequestError> {
        self.requeue_keepalives(request);
        let leader = self.raft.leader();
        let not_leader = RequestError::NotLeader { leader };
        let is_throttled = self.raft.is_leader() && self.forwards.is_throttled(request);
        let error = if self.requests.cancel_proposal(request) || self.v3.keepalives.cancel(request)
        {
            RequestError::Dropped
        } else if let Some(outcome) = self.forwards.cancel(request) {
            match outcome {
                WriteOutcome::NotDone if is_throttled => RequestError::Busy,
                WriteOutcome::NotDone => not_leader,
                WriteOutcome::Unknown => RequestError::Dropped,
            }
        } else if self.operands.cancel(request) {
            RequestError::Busy
        } else if let Some(was_sent) = self.member_requests.cancel(request) {
            match was_sent {
                true => RequestError::Dropped,
                false => not_leader,
            }
        } else if self.rounds.cancel(request) {
            not_leader
        } else if self.requests.cancel_read(request) {
            RequestError::Dropped
        } else {
            return None;
        };
        Some(error)
    }

    fn on_unreachable(&mut self, peer: NodeId) {
        if self.raft.leader() == Some(peer) {
            self.forwards.retry_now();
            self.rounds.retry_now();
        }
        self.raft.unreachable(peer);
    }

    fn on_checkpointed(&mut self, now: Instant, applied: LogId) {
        assert!(
            applied >= self.checkpointed,
            "checkpoint {applied} goes back"
        );
        self.schedule.succeeded(now, applied);
        if !core::mem::take(&mut self.repairs.is_switching) {
            self.store
                .checkpointed(applied, self.config.history_hot_bytes);
            self.cache.on_checkpointed();
        }
        self.checkpointed = applied;
        self.plan_memory();
        self.raft.trim(applied.index.next());
    }

    fn on_raft(&mut self, now: Instant, output: RaftOutput) -> Option<Output> {
        match output {
            RaftOutput::Persist(write) if self.has_withdrawn() => {
                self.withdrawal.withheld = Some(write);
            }
            RaftOutput::Send { .. } if self.has_withdrawn() => {}
            RaftOutput::Persist(write) => return Some(Output::Persist(write)),
            RaftOutput::Send { to, message } => {
                return Some(Output::Send {
                    to,
                    message: message.into(),
                });
            }
            RaftOutput::Fault { peer, fault } => return Some(Output::Fault { peer, fault }),
            RaftOutput::Commit(entries) => self.apply_batch(now, &entries),
            RaftOutput::ReadReady { request, index } => {
                self.rounds.confirmed_in = self.raft.hard_state().term;
                for (request, read) in self.rounds.take_confirmed(request.0) {
                    self.requests.wait_for_index(index, request, read);
                }
            }
            RaftOutput::ReadLost { request: _ } => self.rounds.retry_now(),
            RaftOutput::Refused { tickets } => {
                let due = now + self.config.heartbeat_interval;
                for ticket in tickets {
                    self.forwards.refused(RequestId(ticket), due);
                }
            }
            RaftOutput::NeedsSnapshot { to } => return self.send_snapshot_for_log(to),
            RaftOutput::LostLeadership => {
                // Pending proposals may still commit, but a closed member will not learn of it.
                if self.is_closed() {
                    self.drop_proposals();
                }
            }
        }
        None
    }

    fn reply_applied(
        &mut self,
        now: Instant,
        request: RequestId,
        result: Result<ReplyBody, StoreError>,
    ) {
        let header = self.header(now);
        let result = match result {
            Ok(body) => Ok(Reply { header, body }),
            Err(error) => Err(RequestError::Store { header, error }),
        };
        self.reply(request, result);
    }

    fn reply(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        self.requests.close(request);
        self.budget.release(request);
        if !self.reply_keepalives(request, &result) {
            self.outbox.push_back(Output::Reply { request, result });
        }
    }

    fn tick(&mut self, now: Instant) {
        self.raft.set_store_bytes(self.retention_base_bytes());
        self.raft.tick(now);
        self.assess_fitness(now);
        self.check_keepalives(now);
        self.update_throttle(now);
        self.maybe_activate(now);
        self.reserve_first_indexes(now);
        self.maybe_close(now);
        self.maybe_compact(now);
        self.v3.views.trim(now, &self.store);
        self.watches.trim_cache(now, &mut self.store);
        self.advance_purge(now);
        self.close_lost_slice(now);
        self.announce_capacity(now);
        self.seek_repair(now);
        self.save_without_log();
        self.expiry
            .remove_finished_holds(self.raft.cluster_time(now));
        if self.expiry_deadline().is_some_and(|at| at <= now) {
            self.propose_expiry(now);
        }
    }

    fn propose_expiry(&mut self, now: Instant) {
        let Some(entry) = self.expiry.entry(now, &self.raft, &self.store) else {
            return self.expiry.refused(now);
        };
        for _ in 0..self
            .expiry
            .batch_count(&entry, now, &self.raft, &self.store)
        {
            match self.raft.propose(now, entry.clone()) {
                Ok(id) => self.expiry.proposed(now, id),
                Err(_) => return self.expiry.refused(now),
            }
        }
    }

    /// When to propose the next expiry entry. A member that is stopping proposes none.
    fn expiry_deadline(&self) -> Option<Instant> {
        if self.stopping {
            return None;
        }
        self.expiry.deadline(&self.raft, &self.store)
    }

    /// When the next checkpoint is due. None starts while a snapshot is about to replace the
    /// tables, or while the store has a backlog.
    fn checkpoint_deadline(&self) -> Option<Instant> {
        let is_free = self.received_snapshot.is_none()
            && !self.raft.is_installing()
            && !self.store.has_backlog();
        self.schedule
            .deadline()
            .filter(|_| is_free && self.may_create_files())
    }

    /// A removed member creates no files, because an installer may already be emptying its
    /// directory.
    fn may_create_files(&self) -> bool {
        !self.is_removed() && !self.loss_prevents_checkpoint()
    }

    fn checkpoint_if_due(&mut self, now: Instant) -> Option<Output> {
        let due = self.checkpoint_deadline()?;
        // A member that is stopping writes a last checkpoint early, once nothing else is pending.
        let is_quiet = self.requests.proposals() == 0 && self.raft.is_settled();
        let is_final = self.stopping && is_quiet && !self.schedule.is_failing();
        if due > now && !is_final {
            return None;
        }
        let changes = self.store.take_changes();
        self.schedule.begin(self.store.applied());
        self.cache.on_checkpoint(&self.store);
        Some(Output::Checkpoint(changes))
    }

    fn trim_log(&mut self) -> Option<Output> {
        if self.raft.is_trimming() {
            self.raft.trim(self.checkpointed.index.next());
        }
        if self.raft.is_trimming() {
            return None;
        }
        let first = self.raft.first_stored(self.schedule.is_under_pressure());
        assert!(
            first <= self.checkpointed.index.next(),
            "the log lost what no checkpoint holds"
        );
        if first <= self.trimmed {
            return None;
        }
        self.trimmed = first;
        Some(Output::TrimLog { below: first })
    }

    fn watch_output(&mut self, now: Instant, output: WatchOutput) -> Output {
        match output {
            WatchOutput::Watching { watch } => Output::Watching {
                watch,
                header: self.watch_header(now, watch),
            },
            WatchOutput::Notify { watches, event } => Output::Notify { watches, event },
            WatchOutput::Progress { watch, next } => Output::Progress { watch, next },
            WatchOutput::End {
                watch,
                reason,
                resume,
            } => Output::WatchEnd {
                watch,
                reason,
                resume,
                header: self.watch_header(now, watch),
            },
            WatchOutput::ReadHistory { slice } => Output::ReadHistory { slice },
        }
    }

    /// The header for a watch's output. Its first output reports the position at which it was
    /// opened, because events applied since then are still to be delivered. Later outputs report
    /// the current position.
    fn watch_header(&mut self, now: Instant, watch: WatchId) -> Header {
        let saved = self.watch_headers.remove(&watch);
        saved.unwrap_or_else(|| self.header(now))
    }

    /// Resets `reported_time` before the store advances, if the cluster may never reach that time.
    /// New TTLs would otherwise appear shortened by the difference.
    ///
    /// Without TTLs the log can be idle for any time, in which the members' clocks drift apart. A
    /// new leader continues from its own estimate, which after a restart is the last stamp. With
    /// TTLs and one leader, the leader's periodic entries correct the estimate.
    fn forget_stale_time(&mut self) {
        if !has_ttls(&self.store) || self.store.applied().term < self.raft.hard_state().term {
            self.reported_time = ClusterTime::ZERO;
        }
    }

    /// Call this after the store has applied an entry or installed a snapshot.
    fn on_store_advanced(&mut self, now: Instant) {
        self.expiry.on_progress(now, &mut self.raft, &self.store);
        // This member may have counted through a long tick, while a short TTL that it had not
        // received stopped cluster time. That TTL must not appear to have run out (T8).
        let assured = self.expiry.assured_time(&self.store);
        self.reported_time = self.reported_time.min(assured);
    }

    fn header(&mut self, now: Instant) -> Header {
        // The estimate can go back when an entry was delayed longer than its predecessor.
        let mut estimate = self.raft.cluster_time(now).max(self.store.clock());
        // A follower that may lack entries does not count through a long tick, since one of them
        // may have stopped cluster time. A snapshot would not show which, or how long ago (T8).
        let is_in_log = |committed| committed <= self.raft.last().index;
        let is_current =
            self.raft.is_leader() || self.raft.leader_committed().is_some_and(is_in_log);
        if !is_current && has_ttls(&self.store) {
            let assured = self.expiry.assured_time(&self.store);
            estimate = estimate.min(assured.max(self.raft.last_stamp()));
        }
        self.reported_time = self.reported_time.max(estimate);
        Header {
            member: self.raft.id(),
            term: self.raft.hard_state().term,
            applied: self.store.applied(),
            revision: self.store.revision(),
            now: self.reported_time,
        }
    }
}
