//! The event loop that owns the replica: feeds it the inbox and dispatches its outputs.

mod backup_log;
mod diagnostics;
mod elections;
mod event_loop;
mod fitness;
mod hash_check;
mod membership;
mod pending;
mod store;
mod times;
mod v3;
mod watches;

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::membership::Membership;
use quorate_core::protocol::PeerMessage;
use quorate_core::replica::{Input, Output, RequestOptions};
use quorate_core::store::Auth;
use quorate_core::{Duration, Index, Instant, LogId, NodeId, PeerFault, Replica, RequestError};
use quorate_storage::backup_log::Cursor;
use quorate_storage::shared::{CheckpointMail, LogMail};
use quorate_storage::snapshot::SnapshotSource;
use quorate_util::LogThrottle;
use tokio::sync::{oneshot, watch};
use tracing::{error, info, warn};

use crate::cluster::Peers;
use crate::config::Options;
use crate::error::StopError;
use crate::mailbox::watcher::{Notice, WatchEnd};
use crate::mailbox::{Mail, Shared};
use crate::metrics::gauge;
use crate::snapshot::Snapshots;
use crate::status::diagnostics::Diagnostics;
use crate::status::progress::Progress;
use crate::status::traffic::Traffic;
use crate::status::view::View;
use crate::transport::Arrival;
use crate::util::clock::Clock;
use crate::util::lock;
use crate::workers::Workers;
use elections::Elections;
pub(crate) use event_loop::Stopped;
use membership::MembershipState;
use pending::PendingRequests;
pub(crate) use store::policy;
use watches::WatchStreams;

/// The most outputs handled before the inbox is read again, so that deliveries to many lagging
/// watchers do not delay a write.
const OUTPUTS_PER_ROUND: usize = 1024;

/// The timeout for a graceful shutdown. If it expires, only the final checkpoint is missing, and
/// the WAL holds its changes.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(120);

const FAULT_LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Driver {
    replica: Replica,
    clock: Clock,
    shared: Arc<Shared>,
    /// The values in `shared`, which take longer to load from there than to compare.
    published_auth: Arc<Auth>,
    published_membership: Arc<Membership>,
    published_progress: Progress,
    workers: Workers,
    pending: PendingRequests,
    streams: WatchStreams,
    /// The requests for a status report in the current batch of mail: see `send_reports`.
    view_requests: Vec<oneshot::Sender<View>>,
    diagnostics_requests: Vec<oneshot::Sender<Diagnostics>>,
    checkpoint: Option<RunningCheckpoint>,
    checkpoint_warning_interval: Duration,
    /// The store's count of displaced bytes after the previous round.
    displaced_bytes: u64,
    /// Half the heartbeat interval. A round ends after this long even if there are more outputs, so
    /// that timers fire on time.
    round_max: Duration,
    has_outputs: bool,
    peers: Peers,
    snapshots: Snapshots,
    traffic: Traffic,
    membership: MembershipState,
    fitness: fitness::Logged,
    recent_hashes: VecDeque<(Index, u128)>,
    hashes: hash_check::HashCheckState,
    times: times::TimesState,
    backup_cursor: Cursor,
    /// The end of the log at startup.
    recovered: LogId,
    fault_log: LogThrottle,
    quota_log: LogThrottle,
    leader: Option<NodeId>,
    leader_changed_at: Instant,
    elections: Elections,
    /// When shutdown was requested. Core has been finishing its pending work since then.
    stop: Option<Instant>,
}

#[derive(Clone, Copy)]
struct RunningCheckpoint {
    began: Instant,
    warn_at: Instant,
}

impl Driver {
    pub(crate) fn new(
        replica: Replica,
        clock: Clock,
        shared: Arc<Shared>,
        workers: Workers,
        peers: Peers,
        snapshots: Snapshots,
        member_changes: watch::Sender<()>,
        options: &Options,
    ) -> Self {
        let times = times::TimesState::new(replica.store(), &mut shared.times.lock());
        let mut driver = Self {
            times,
            peers,
            snapshots,
            traffic: Traffic::default(),
            membership: MembershipState::new(member_changes),
            fitness: fitness::Logged::default(),
            recent_hashes: VecDeque::new(),
            hashes: hash_check::HashCheckState::new(shared.id),
            backup_cursor: Cursor::new(&replica),
            recovered: replica.raft().last(),
            fault_log: LogThrottle::new(1, FAULT_LOG_INTERVAL),
            quota_log: LogThrottle::new(1, store::QUOTA_WARNING_INTERVAL),
            leader: None,
            leader_changed_at: clock.now(),
            elections: Elections::new(replica.store().applied()),
            replica,
            clock,
            pending: PendingRequests::new(options.request_timeout),
            streams: WatchStreams::new(Arc::clone(&shared)),
            view_requests: Vec::new(),
            diagnostics_requests: Vec::new(),
            published_auth: shared.auth.load_full(),
            published_membership: shared.membership.load_full(),
            published_progress: Progress::default(),
            shared,
            workers,
            checkpoint: None,
            displaced_bytes: 0,
            checkpoint_warning_interval: options.checkpoint_warning_interval,
            round_max: options.core.heartbeat_interval / 2,
            has_outputs: true,
            stop: None,
        };
        driver.follow_membership(clock.now());
        driver.publish_progress();
        driver.report_row_bytes();
        driver
    }

    /// Steps the replica with a batch of mail and its due timers, then dispatches its outputs.
    /// Returns whether shutdown is complete.
    fn round(&mut self, batch: &mut Vec<Mail>) -> Result<bool, StopError> {
        let now = self.clock.now();
        for mail in batch.drain(..) {
            self.handle_mail(now, mail)?;
        }
        // No output leaves after the notice. To Raft, this is a crash.
        if let Some(successor) = self.shared.successor.get() {
            return Err(StopError::Replaced(successor.clone()));
        }
        self.send_reports(now);
        if self.replica.deadline().is_some_and(|at| at <= now) {
            self.replica.handle_input(now, Input::Deadline);
        }
        for request in self.pending.time_out(now) {
            self.replica.handle_input(now, Input::Cancel { request });
        }
        self.has_outputs = self.handle_outputs(now);
        self.streams.deliver(now);
        self.check_membership();
        self.record_hash();
        self.record_times(now);
        self.retain_applied(now);
        self.step_hash_check(now);
        self.report_leader_change(now);
        self.elections.follow(&self.replica);
        self.report_rollback();
        self.report_slow_checkpoint(now);
        self.publish_store_stats();
        let heartbeat_interval = self
            .replica
            .raft()
            .is_leader()
            .then_some(2 * self.round_max);
        let took = self.clock.now().since(now);
        self.shared.metrics.round_ended(took, heartbeat_interval);
        self.is_shutdown_complete(now)
    }

    /// Builds each kind of report at most once per round, and sends it to all who requested it.
    /// Health probes and metrics scrapes are unauthenticated and not limited, so there may be many
    /// requests.
    fn send_reports(&mut self, now: Instant) {
        fn send<T: Clone>(mut requests: Vec<oneshot::Sender<T>>, make: impl FnOnce() -> T) {
            requests.retain(|reply| !reply.is_closed());
            if let Some(last) = requests.pop() {
                let report = make();
                for reply in requests {
                    let _ = reply.send(report.clone());
                }
                let _ = last.send(report);
            }
        }
        send(mem::take(&mut self.view_requests), || self.view(now));
        send(mem::take(&mut self.diagnostics_requests), || {
            self.diagnostics(now)
        });
    }

    fn deadline(&self) -> Option<Instant> {
        if self.has_outputs {
            // The clock's origin is in the past, so the next round starts at once.
            return Some(Instant::default());
        }
        let checkpoint = self.checkpoint.map(|it| it.warn_at);
        let stop = self.stop.map(|since| since + STOP_TIMEOUT);
        let replica = self.replica.deadline();
        [
            replica,
            self.pending.deadline(),
            self.peers.deadline(),
            self.streams.deadline(),
            self.hashes.check.deadline(),
            checkpoint,
            stop,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn handle_mail(&mut self, now: Instant, mail: Mail) -> Result<(), StopError> {
        let options = RequestOptions {
            failover: mail.failover(),
            deadline: mail.deadline().map(|it| self.clock.instant(it)),
            stream: mail.keepalive_stream(),
        };
        let input = match mail {
            Mail::Propose { command, reply, .. } => Input::Propose {
                request: self.pending.add(now, reply, false),
                command,
            },
            Mail::Read { query, reply, .. } => Input::Read {
                request: self.pending.add(now, reply, true),
                query,
            },
            Mail::Watch {
                filter,
                since,
                credit,
                started,
                ..
            } => {
                self.shared.metrics.store.watch_requests.inc();
                Input::Watch {
                    watch: self.streams.add(credit, started),
                    filter,
                    since,
                    credit,
                }
            }
            Mail::V3(mail) => {
                self.handle_v3_mail(now, mail, options);
                return Ok(());
            }
            Mail::Unwatch { watch } => {
                self.streams.remove(watch);
                Input::Unwatch { watch }
            }
            Mail::View { reply } => {
                self.view_requests.push(reply);
                return Ok(());
            }
            Mail::Arrival(arrival) => {
                self.handle_arrival(now, arrival);
                return Ok(());
            }
            Mail::SnapshotPinned { to, source } => self.send_snapshot(to, source),
            Mail::TransferLeadership { to, reply } => Input::TransferLeadership {
                request: self.pending.add(now, reply, false),
                to,
            },
            Mail::ChangeMembership { change, reply } => Input::ChangeMembership {
                request: self.pending.add(now, reply, false),
                change,
            },
            Mail::Diagnostics { reply } => {
                self.diagnostics_requests.push(reply);
                return Ok(());
            }
            Mail::Input(input) => {
                if let Input::SnapshotSent { to, delivered, .. } = &input
                    && !self.replica.membership().is_removed(*to)
                {
                    let (name, peers) = (self.name_of(*to), &self.shared.metrics.peers);
                    peers.snapshot_ended(*to, &name, *delivered);
                }
                if let Input::Persisted { through } = &input
                    && let Some(now) = self.clock.std_instant(now)
                {
                    self.shared.metrics.syncs().on_persisted(now, *through);
                }
                let ends_checkpoint = matches!(
                    input,
                    Input::Checkpointed { .. } | Input::CheckpointFailed { .. }
                );
                if ends_checkpoint {
                    self.checkpoint = None;
                }
                input
            }
            Mail::Query { to, query } => {
                match self.peers.transport() {
                    _ if to == self.shared.id => self.handle_arrival(now, Arrival::Query(query)),
                    Some(transport) => transport.query(to, query),
                    None => drop(query),
                }
                return Ok(());
            }
            Mail::HashCheck(mail) => {
                self.handle_hash_check_mail(now, mail);
                return Ok(());
            }
            Mail::Inspect(read) => {
                read(&self.replica, now);
                return Ok(());
            }
            Mail::Fatal(fatal) => return Err(fatal),
            Mail::Shutdown => {
                self.stop.get_or_insert(now);
                Input::Shutdown
            }
        };
        self.replica.handle_input_for(now, input, options);
        Ok(())
    }

    /// Handles a message or a connection event from the peer transport.
    fn handle_arrival(&mut self, now: Instant, arrival: Arrival) {
        match arrival {
            Arrival::Message {
                from,
                message,
                permit,
            } => {
                if let PeerMessage::Raft(message) = &message {
                    self.traffic.on_receive(now, from, message);
                }
                self.replica
                    .handle_input(now, Input::Receive { from, message });
                // Released only now, so that the peer's receive budget also covers this message's
                // processing.
                drop(permit);
            }
            Arrival::Unreachable { peer } => {
                self.traffic.on_unreachable(peer);
                self.replica.handle_input(now, Input::Unreachable { peer });
            }
            Arrival::Snapshot { from, read, write } => {
                let name = self.name_of(from);
                self.snapshots.receive(name, read, write);
            }
            Arrival::Query(query) => {
                if let Some(queries) = &*self.shared.queries.load() {
                    let _ = queries.try_send(query);
                }
            }
            Arrival::Handshake { .. } | Arrival::Confirmation { .. } => {
                self.peers
                    .on_bootstrap(now, &self.shared.bootstrap, arrival);
            }
            Arrival::Connected {
                peer,
                disk,
                format_max,
            } => self.replica.handle_input(
                now,
                Input::PeerConnected {
                    peer,
                    disk,
                    format_max,
                },
            ),
            Arrival::Hashes {
                from,
                message,
                permit,
            } => {
                let recent = &self.recent_hashes;
                self.hashes.check.receive(now, from, message, recent);
                drop(permit);
            }
            Arrival::Times {
                from,
                timeline,
                permit,
            } => {
                self.on_times(from, &timeline);
                drop(permit);
            }
            Arrival::RoundTrip { peer, time } => {
                self.share_times(now, peer);
                self.replica
                    .handle_input(now, Input::RoundTrip { peer, time });
            }
            Arrival::Gone { peer } => self.replica.handle_input(now, Input::PeerGone { peer }),
            Arrival::Removed => self.replica.handle_input(now, Input::Removed),
            Arrival::Replaced(successor) => {
                self.shared.successor.get_or_init(|| successor);
            }
            Arrival::Join { joiner, reply } => self.on_join(now, joiner, reply),
            // A late reply to a join request: this member has already joined through another one.
            Arrival::JoinReply { .. } => {}
        }
    }

    fn send_snapshot(&mut self, to: NodeId, source: Result<Arc<SnapshotSource>, String>) -> Input {
        let prepared = source.and_then(|source| {
            let streams = self.peers.transport().map(|it| it.snapshot_streams(to));
            Ok((source, streams.ok_or("the peer transport is not running")?))
        });
        let name = self.name_of(to);
        match prepared {
            Ok((source, streams)) => {
                let last = source.header().last;
                info!(%to, name, %last, "sending snapshot");
                self.shared.metrics.peers.snapshot_begun(to, &name);
                self.snapshots.send(to, name, source, streams);
                Input::SnapshotStarted { to, last }
            }
            Err(what) => {
                warn!(%to, name, what, "cannot send snapshot");
                Input::SnapshotSent {
                    to,
                    last: LogId::ZERO,
                    delivered: false,
                }
            }
        }
    }

    /// Dispatches the replica's outputs. Returns whether more may be ready.
    fn handle_outputs(&mut self, now: Instant) -> bool {
        for _ in 0..OUTPUTS_PER_ROUND {
            let output = self.replica.poll_output(now);
            self.publish_auth();
            self.publish_v3_header();
            self.publish_progress();
            self.follow_membership(now);
            let Some(output) = output else {
                return false;
            };
            self.handle_output(now, output);
            if self.clock.now().since(now) > self.round_max {
                break;
            }
        }
        true
    }

    /// Publishes changed users and roles before the change is acknowledged.
    fn publish_auth(&mut self) {
        let auth = self.replica.store().auth();
        if !Arc::ptr_eq(auth, &self.published_auth) {
            self.published_auth = Arc::clone(auth);
            self.shared.auth.store(Arc::clone(auth));
            self.shared.auth_changes.send_replace(());
        }
        // After a restart, the log may have changes of users and roles that are not applied yet.
        // Forget them once the last one is applied, or can no longer be committed.
        if let Some(recovered) = &*self.shared.recovered_auth.load()
            && recovered.is_settled(self.replica.store().applied())
        {
            self.shared.recovered_auth.store(None);
        }
    }

    /// Runs before each output, so that no status is older than a response already sent.
    fn publish_progress(&mut self) {
        let progress = Progress::of(&self.replica);
        if progress == self.published_progress {
            return;
        }
        self.published_progress = progress;
        *lock(&self.shared.progress) = progress;
        let (members, published) = (
            self.replica.store().members(),
            &self.shared.member_attributes,
        );
        if **published.load() != *members {
            published.store(Arc::new(members.clone()));
        }
    }

    fn handle_output(&mut self, now: Instant, output: Output) {
        // The data about to be written may need a newer format. The workers record that in the data
        // directory first, so that an older release refuses to open it.
        if matches!(
            output,
            Output::Persist(_) | Output::Checkpoint(_) | Output::InstallSnapshot { .. }
        ) {
            self.shared
                .storage
                .format_gate
                .require(self.replica.required_format());
        }
        match output {
            Output::Persist(write) => {
                if let Some(now) = self.clock.std_instant(now) {
                    self.shared.metrics.syncs().on_write(now, write.seq);
                }
                self.workers.write(LogMail::Write(write));
            }
            Output::TrimLog { below } => self.workers.write(LogMail::Trim(below)),
            Output::Checkpoint(changes) => {
                assert!(self.checkpoint.is_none(), "two checkpoints in flight");
                self.checkpoint = Some(RunningCheckpoint {
                    began: now,
                    warn_at: now + self.checkpoint_warning_interval,
                });
                self.report_row_bytes();
                self.shared.storage.before_checkpoint(self.replica.store());
                self.retain_applied(now);
                self.workers.send(CheckpointMail::Write(Box::new(changes)));
            }
            Output::PurgeLog { index, below } => {
                self.workers.write(LogMail::Purge { index, below })
            }
            Output::PurgeTables { index } => self.workers.send(CheckpointMail::Purge(index)),
            Output::SendSnapshot { to } => self.workers.send(CheckpointMail::PinSnapshot(to)),
            Output::DropSnapshot { last } => self.workers.send(CheckpointMail::Discard(last)),
            Output::InstallSnapshot { last } => self.workers.send(CheckpointMail::Install(last)),
            Output::ReadValues(request) => {
                let inbox = Arc::clone(&self.shared.inbox);
                tokio::task::spawn_blocking(move || {
                    let _ = inbox.send(Mail::Input(Input::ValuesRead(request.serve())));
                });
            }
            Output::ReadHistory { slice } => self.workers.read(self.replica.history_request(slice)),
            Output::Reply { request, result } => {
                self.finish_join(request, &result);
                // A store error, such as a missing key, is a normal answer and not a failure.
                if matches!(&result, Err(error) if !matches!(error, RequestError::Store { .. })) {
                    let metrics = &self.shared.metrics.raft;
                    if self.pending.is_read(request) {
                        metrics.reads_failed.inc();
                    } else {
                        metrics.failed.inc();
                    }
                }
                self.report_quota_refusal(&result);
                let age = || self.replica.raft().age(now);
                self.pending.respond(request, result, age);
            }
            Output::Watching { watch, header } => self.streams.begin(watch, header),
            Output::Notify { watches, event } => {
                let time = self.replica.raft().cluster_time(now).max(event.at);
                self.streams.notify(now, &watches, Notice::new(event, time));
            }
            Output::Progress { watch, next } => self.streams.queue_progress(watch, next),
            Output::WatchEnd {
                watch,
                reason,
                resume,
                header,
            } => {
                let end = WatchEnd {
                    reason,
                    resume,
                    header,
                };
                self.streams.end(watch, end);
            }
            Output::Send { to, message } => {
                if let PeerMessage::Raft(message) = &message {
                    self.traffic.on_send(now, to, message);
                }
                if let Some(transport) = self.peers.transport() {
                    transport.send(to, message);
                }
            }
            Output::WatchUpdate(notification) => self.streams.notify_v3(now, notification),
            Output::Impairment(impairment) => self.publish_impairment(impairment),
            Output::Free(garbage) => self.free(garbage),
            Output::FreeViews(views) => self.workers.send(CheckpointMail::FreeViews(views)),
            Output::Fault { peer, fault } => self.on_fault(peer, &fault),
            unknown => error!(?unknown, "quorate-core is newer than quorate-runtime"),
        }
    }

    fn free(&self, garbage: Vec<quorate_core::store::SliceEvents>) {
        /// Dropping a large delete takes seconds, for which the next checkpoint must not wait.
        const QUEUED_EVENTS_MAX: usize = 1 << 16;

        if garbage.iter().any(|it| it.len() > QUEUED_EVENTS_MAX) {
            tokio::task::spawn_blocking(move || drop(garbage));
        } else {
            self.workers.send(CheckpointMail::Free(garbage));
        }
    }

    fn on_fault(&self, peer: NodeId, fault: &PeerFault) {
        self.shared.metrics.raft.faults.inc();
        if let Some(suppressed) = self.fault_log.admit(std::time::Instant::now()) {
            let name = self.name_of(peer);
            warn!(%peer, name, %fault, suppressed, "ignored an invalid Raft message from a peer");
        }
    }

    fn report_leader_change(&mut self, now: Instant) {
        let leader = self.replica.raft().leader();
        if leader == self.leader {
            return;
        }
        (self.leader, self.leader_changed_at) = (leader, now);
        self.shared.leader.send_replace(leader);
        self.traffic.on_leader_change();
        let term = self.replica.raft().hard_state().term;
        match leader {
            Some(leader) => {
                self.shared.metrics.raft.leader_changes.inc();
                let name = self.name_of(leader);
                info!(%leader, name, %term, "leader elected");
            }
            None => info!(%term, "leader lost"),
        }
    }

    fn view(&self, now: Instant) -> View {
        let since = self.leader_changed_at;
        let metrics = &self.shared.metrics;
        let is_full = self.shared.storage.is_full.load(Ordering::Relaxed);
        let view = View::of(&self.replica, now, since, is_full, &self.traffic);
        let status = &view.status;
        metrics.raft.publish(status, self.shared.inbox.len());
        let elections = self.elections.recent(&self.replica, now);
        metrics.raft.recent_elections.set(gauge(elections));
        let priority = self.replica.policy().leader_priority;
        metrics.raft.leader_priority.set(priority.into());
        metrics.v3.publish(now, &self.replica);
        let (keys, ..) = view.counts;
        let watchers = self.streams.len();
        metrics
            .store
            .publish(&view.stats, keys, status.revision, watchers);
        let peers = &self.replica.peer_directory().peers;
        metrics.peers.publish(peers, status.id);
        // Use the membership, not Raft's status: a joining member is a learner before its log
        // has the entry that says so.
        let is_learner = self.replica.membership().is_learner(status.id);
        metrics.raft.is_learner.set(is_learner.into());
        let progress = self.replica.member_progress(now).into_iter();
        let followers =
            progress.filter_map(|(node, it)| Some((peers.get(&node)?.name.clone(), it)));
        metrics
            .peers
            .publish_lag(status.last.index, &followers.collect());
        view
    }

    fn report_slow_checkpoint(&mut self, now: Instant) {
        if let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.warn_at <= now
        {
            let seconds = now.since(checkpoint.began).as_secs();
            error!(seconds, "checkpoint is taking too long; check the disk");
            checkpoint.warn_at = now + self.checkpoint_warning_interval;
        }
    }

    fn is_shutdown_complete(&self, now: Instant) -> Result<bool, StopError> {
        let Some(since) = self.stop else {
            return Ok(false);
        };
        let seconds = now.since(since).as_secs();
        if self.replica.is_finished() {
            Ok(true)
        } else if now.since(since) < STOP_TIMEOUT {
            Ok(false)
        } else {
            Err(StopError::Stuck { seconds })
        }
    }
}
