//! Raft, and a guide to what quorate adds to it. Comments cite Ongaro and Ousterhout 2014 as
//! "Raft §", and Ongaro's thesis as "thesis §".
//!
//! Raft keeps the same log on every member. One leader appends entries and copies them to the
//! followers. An entry is *committed* once no later leader can lack it, and each member then
//! applies it to its store. The cluster makes progress while a majority of the voters can talk.
//!
//! [`Raft`] does no I/O. The replica passes it messages ([`Raft::receive`]), the time
//! ([`Raft::tick`]), proposals ([`Raft::propose`]) and finished writes ([`Raft::persisted`]), and
//! takes writes, messages and committed entries from [`Raft::poll`].
//!
//! # Elections
//!
//! Time is divided into numbered terms, each with at most one leader. A member that sees a higher
//! term adopts it and becomes a follower.
//!
//! ```text
//!            timeout               a quorum would vote           a quorum has voted
//! Follower ──────────▶ PreCandidate ─────────────────▶ Candidate ─────────────────▶ Leader
//! ```
//!
//! A voter that hears from no leader for a random time first holds a *pre-vote*, which changes no
//! term, so that a member that cannot win disrupts no other. It then raises the term and requests
//! votes. A member votes once per term, and only for a log that is at least as up to date as its
//! own. Any two majorities overlap, so the winner has every committed entry.
//!
//! A member ignores campaigns while it hears from a leader. In return, a leader steps down if no
//! quorum has responded for an election timeout. See `election`.
//!
//! # Replication
//!
//! An *append* carries a batch of entries and the ID of the entry before them. A follower that has
//! that entry stores the batch, in place of any conflicting entries. Otherwise it rejects the
//! append with a hint, and the leader *probes* further back until the logs match. A follower that
//! needs a trimmed entry gets a snapshot. See `replication`, `progress` and `retention`.
//!
//! The leader commits an entry of its own term once a quorum has it on disk, and all earlier
//! entries with it. Counting the copies of an older entry would be unsafe (Raft §5.4.2), so each
//! new leader begins by appending an entry. It sends entries while it is still writing them, and
//! counts its own copy only once that is durable. Votes and acknowledgements likewise wait for the
//! disk; see `durability`.
//!
//! A peer's *window* limits the number, size and rate of the appends in flight to it. They overlap
//! only if the peer is distant or its disk has stalled; see `pipeline`.
//!
//! # Reads
//!
//! A linearizable read writes no entry. The leader notes its commit index, the *read index*, and
//! confirms that it still leads with a *read round*: appends and heartbeats carry the round's
//! number, and a quorum must echo it. The member serves the read once it has applied that index.
//! No clock is involved. See `read`.
//!
//! # Membership
//!
//! A configuration takes effect when it is appended, and only one change is uncommitted at a time.
//! Voters change through a joint configuration, in which a decision needs a majority of both the
//! old and the new ones. Learners get the log but do not vote. See `reconfigure` and `quorum`.
//!
//! # Additions
//!
//! ## Disks that forget
//!
//! Raft assumes that a member keeps what it has synced. One that has forgotten a vote or an
//! acknowledgement could help to elect a leader that lacks committed entries. quorate detects three
//! ways in which that happens:
//!
//! - **A wiped disk.** Every message names the cluster and both disk IDs. A new data directory has
//!   another ID, so it cannot act as the old member.
//! - **Corruption.** The WAL's recovery reports how far the log once reached. An idle log is
//!   sealed, so that the loss of its last batch shows too.
//! - **A rollback**, which is a start on an old copy of the data. Peers send a *reminder* of what
//!   the member once had; see `rollback`.
//!
//! After corruption or a rollback, the member is *under repair* until it has those entries again.
//! Meanwhile it does not vote, campaign, count toward a commit or confirm a read round.
//!
//! ## Disks that are full or slow
//!
//! A leader with a full disk refuses new data and transfers leadership. A follower spends part of
//! its reserve, and then stops acknowledging; see `reserve`. If so many voters are full that the
//! others are no quorum, heartbeats raise the alarm `quorum_full`. The leader may then have the
//! followers *drain*: write their remaining entries to the reserve, so that deletes and expiry do
//! not wait behind them. See `heartbeat`.
//!
//! A member with a slow checkpoint spaces out writes (`pacing`). One that still cannot apply or
//! checkpoint fast enough stops its log from growing (`throttle`).
//! Writes also slow down while they outrun a peer that catches up from a snapshot (`catch_up`).
//!
//! ## Early failover
//!
//! If the driver finds that the leader's process is gone, its followers elect another within a few
//! round trips. See `failover`.
//!
//! ## Leadership transfer
//!
//! To *hand over*, the leader refuses proposals until the target has the whole log, and then tells
//! it to campaign at once. It does so on request, when it stops, when its disk is full or stalled,
//! when it stays throttled, and in favor of a higher priority. See `transfer` and `priority`.
//!
//! ## Commits by followers
//!
//! Of three voters, the leader and any follower are a majority. If they are distant, the leader
//! *announces* how far it has synced, and a follower commits what both have. The read index then
//! covers the announced entries too. `follower_commit` has the safety argument.
//!
//! ## Cluster time
//!
//! The leader stamps each entry, so TTLs expire at the same index on every member. A stamp is the
//! previous one plus a lower bound on the time since, so no wall clock affects it; see `clock`.

mod backoff;
mod catch_up;
mod clock;
mod durability;
mod election;
mod failover;
mod follower_commit;
mod health;
mod heartbeat;
mod log;
mod membership;
mod opening;
mod output;
mod pacing;
mod pipeline;
mod priority;
mod progress;
mod quorum;
mod read;
mod reconfigure;
mod replication;
mod reserve;
mod retention;
mod role;
mod rollback;
mod snapshot;
mod status;
mod throttle;
mod timers;
mod transfer;

use alloc::collections::{BTreeMap, VecDeque};

pub use opening::RaftOpening;
pub use output::RaftOutput;
pub use rollback::Rollback;
pub use status::{Role, Status};

pub use crate::membership::Configuration;
pub use crate::protocol::{
    AppendOutcome, Entries, Entry, Forwarded, Message, MessageBody, Payload,
};

use crate::config::Config;
use crate::ids::{DiskId, Index, LogId, NodeId, RequestId, Term, WriteSeq};
use crate::membership::{ClusterFormat, MembershipMessage};
use crate::protocol::{HardState, PeerFault, RequestError, Write};
use crate::rng::Rng;
use crate::thresholds::Thresholds;
use crate::time::{ClusterTime, Duration, Instant};
use clock::Anchor;
use durability::Durability;
use log::{BatchLimits, Log};
use membership::Configurations;
use pipeline::RoundTrips;
pub(crate) use pipeline::{Pace, Window};
use read::ReadOrigin;
use reserve::Allowance;
use retention::Trimming;
use role::RoleState;
use rollback::PeerDurability;
pub(crate) use throttle::Throttle;
use timers::{Timer, Timers};

/// How far a message's term may be ahead of this member's. No correct peer exceeds it, since that
/// would take seven weeks of one election per millisecond. Adopting such terms could exhaust the
/// term counter.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The Raft state machine of one member.
///
/// Invariants:
/// - `applied <= delivered <= committed <= last`, and `persisted <= last`.
/// - Terms never decrease.
/// - A leader never truncates its own log (Raft §5.3).
/// - No message is sent in a term before that term is durable.
#[derive(Clone, Debug)]
pub struct Raft {
    id: NodeId,
    /// The hash of the bootstrap record, which identifies the cluster in every message.
    bootstrap: u128,
    disks: BTreeMap<NodeId, DiskId>,
    config: Config,
    pub(crate) thresholds: Thresholds,
    rng: Rng,

    hard_state: HardState,
    role: RoleState,
    log: Log,
    configurations: Configurations,
    durability: Durability,
    timers: Timers,
    hint: Option<failover::Hint>,
    round_trips: RoundTrips,
    anchor: Anchor,
    /// Cluster time stops here until more entries are applied.
    clock_limit: Option<ClusterTime>,
    /// When this leader appended its unapplied entries that start a TTL.
    ttl_appends: BTreeMap<Index, Instant>,
    /// An upper bound on the index of the last entry that starts a TTL.
    last_ttl: Index,

    committed: Index,
    /// The last index emitted in a [`RaftOutput::Commit`] and not taken back.
    delivered: Index,
    /// Committed entries are withheld, because the caller is not ready to apply the next one.
    delivery_paused: bool,
    /// The bytes per second of new data that a slow checkpoint allows.
    pub(crate) checkpoint_rate: Option<u64>,
    /// As leader, this member appends no command while the log is in a lower format.
    pub(crate) format_min: ClusterFormat,
    pub(crate) throttle: Throttle,
    throttled_since: Option<Instant>,
    /// Since when it has been either throttled, or paced for a checkpoint.
    slowed_since: Option<Instant>,
    pacer: pacing::Pacer,
    priority_backoff: backoff::Backoff,
    slow_backoff: backoff::Backoff,
    unreadable_backoff: backoff::Backoff,
    unreadable: snapshot::Unreadable,
    applied: LogId,
    /// The repair target: the highest index that the log held before entries were lost.
    held: Option<Index>,
    /// After a start on an old copy of the data: a committed entry that the log must contain again.
    missing: LogId,
    rollback: Option<Rollback>,
    /// The last committed entry in any reminder. A candidate whose log ends before it gets no vote.
    committed_by_peers: LogId,
    witnessed: BTreeMap<NodeId, PeerDurability>,
    trimming: Trimming,
    /// The last contact with a leader or, while this member was leader, with a quorum.
    last_contact: Option<Instant>,
    disk_full: bool,
    allowance: Allowance,
    /// The member is shutting down and must not lead.
    stopping: bool,
    /// The member is shutting down and accepts no more entries, even as a follower.
    closed: bool,
    seal_due: bool,
    /// The commit index at which leadership was lost, until `LostLeadership` is emitted.
    leadership_lost_at: Option<Index>,
    outputs: VecDeque<RaftOutput>,
}

impl Raft {
    /// When to call [`tick`](Self::tick) if nothing else happens first.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.timers.deadline()
    }

    /// Fires the timers that are due. Harmless at any time.
    pub fn tick(&mut self, now: Instant) {
        for timer in Timer::ALL {
            if self.timers.expire(timer, now) {
                match timer {
                    Timer::CheckQuorum => self.on_check_quorum(now),
                    Timer::Probe => self.on_probe_timeout(now),
                    Timer::Election => self.on_election_timeout(now),
                    Timer::Heartbeat => self.on_heartbeat_timer(now),
                    Timer::Transfer => self.on_transfer_timeout(now),
                    Timer::Seal => self.seal_due = true,
                    // These only wake the driver. The next poll sends or writes what is due.
                    Timer::Pipeline | Timer::Pace => {}
                    Timer::ReadRound => self.ask_all_for_reads(),
                }
            }
        }
        self.check_invariants();
    }

    /// Handles a message from a peer. No message can cause a panic.
    pub fn receive(&mut self, now: Instant, from: NodeId, message: Message) {
        if let Err(fault) = self.admit(from, &message) {
            return self.fault(from, fault);
        }
        self.record_peer_term(from, &message);
        let Message { term, body, .. } = message;
        // A former leader that has restarted campaigns, and grants pre-votes.
        let is_for_campaign = matches!(
            body,
            MessageBody::PreVote { .. }
                | MessageBody::PreVoteReply { granted: true }
                | MessageBody::Vote { .. }
        );
        if term == self.hard_state.term && !is_for_campaign {
            self.cancel_hint_about(now, from);
        }
        match body {
            // These two carry a proposed term, which must not change ours (thesis §9.6).
            MessageBody::PreVote { last } => self.on_pre_vote(now, from, term, last),
            MessageBody::PreVoteReply { granted: true } => {
                self.on_pre_vote_granted(now, from, term);
            }
            // `on_vote` must check for an active leader before adopting the term (thesis §4.2.3).
            MessageBody::Vote { last, transfer } => self.on_vote(now, from, term, last, transfer),
            MessageBody::Append {
                previous,
                entries,
                committed,
                round,
            } => {
                if self.observe_term(now, term) {
                    self.on_append(now, from, previous, &entries, committed, round);
                } else {
                    self.refuse_old_leader(from);
                }
            }
            MessageBody::PreVoteReply { granted: false } => {
                if self.observe_term(now, term) {
                    self.on_pre_vote_refused(now, from);
                }
            }
            MessageBody::VoteReply { granted } => {
                if self.observe_term(now, term) {
                    self.on_vote_reply(now, from, granted);
                }
            }
            MessageBody::AppendReply { outcome, round } => {
                if self.observe_term(now, term) {
                    self.on_append_reply(now, from, outcome, round);
                    self.record_peer_log(from);
                }
            }
            MessageBody::Heartbeat {
                committed,
                round,
                quorum_full,
                drain,
                trimmed,
            } => {
                if self.observe_term(now, term) {
                    self.on_heartbeat(now, from, committed, round, quorum_full, drain);
                    self.on_leader_trimmed(from, trimmed);
                } else {
                    self.refuse_old_leader(from);
                }
            }
            MessageBody::HeartbeatReply { round, disk_full } => {
                if self.observe_term(now, term) {
                    self.on_heartbeat_reply(now, from, round, disk_full);
                }
            }
            // The replica handles these itself.
            MessageBody::Membership(_) => {}
            MessageBody::TimeoutNow => {
                if self.observe_term(now, term) {
                    self.on_timeout_now(now, from);
                }
            }
            MessageBody::Propose { requests } => {
                if self.observe_term(now, term) {
                    self.on_propose(now, from, requests);
                } else {
                    self.on_outdated_propose(now, requests);
                }
            }
            MessageBody::ProposeRefused { tickets } => {
                if self.observe_term(now, term) {
                    self.outputs.push_back(RaftOutput::Refused { tickets });
                }
            }
            MessageBody::ReadIndex { nonce, counts } => {
                if self.observe_term(now, term) {
                    self.on_read_index(from, nonce, counts);
                }
            }
            MessageBody::ReadIndexReply { nonce, index } => {
                if self.observe_term(now, term) {
                    self.on_read_index_reply(from, nonce, index);
                }
            }
        }
        self.check_invariants();
    }

    /// Appends an entry to the leader's log and returns its ID.
    ///
    /// # Errors
    /// Nothing is appended after an error:
    /// - `Stopping`, `NotLeader` or `DiskFull`.
    /// - `Busy` if a limit is reached, or a leadership transfer, a configuration change or the
    ///   activation of a cluster format is in progress.
    /// - `Store` with `InvalidTransition` if a configuration cannot follow the current one.
    pub fn propose(&mut self, now: Instant, payload: Payload) -> Result<LogId, RequestError> {
        if self.stopping {
            return Err(RequestError::Stopping);
        }
        let RoleState::Leader(leadership) = &self.role else {
            return Err(RequestError::NotLeader {
                leader: self.leader(),
            });
        };
        if (self.disk_full || leadership.quorum_full) && payload.is_refused_when_full() {
            return Err(RequestError::DiskFull);
        }
        // A leader that is being removed still appends the empty entries that a peer under repair
        // needs.
        if leadership.transfer.is_some() || self.is_leaving() && payload != Payload::Empty {
            return Err(RequestError::Busy);
        }
        if self.awaits_activation() && matches!(payload, Payload::Command(_)) {
            return Err(RequestError::Busy);
        }
        if self.throttle.refuses(&payload) {
            return Err(RequestError::Busy);
        }
        let entry = self.next_entry(now, payload);
        let uncommitted = self.uncommitted_bytes();
        let total = uncommitted + entry.weight();
        if let Some(next) = entry.payload.configuration() {
            // Only one is uncommitted at a time. Under the limit, writes could starve it.
            self.check_reconfiguration(now, next)?;
        } else if uncommitted > 0 && total > self.config.uncommitted_bytes_max {
            return Err(RequestError::Busy);
        }
        let id = entry.id;
        self.append_as_leader(now, entry);
        self.check_invariants();
        Ok(id)
    }

    /// Requests a read index for a linearizable read on the leader (thesis §6.4). Exactly one
    /// `ReadReady` or `ReadLost` output follows.
    ///
    /// # Errors
    /// `Stopping`, `NotLeader`, or `Busy` if too many reads are pending.
    pub fn read_index(&mut self, request: RequestId) -> Result<(), RequestError> {
        if self.stopping {
            return Err(RequestError::Stopping);
        }
        let leader = self.leader();
        let RoleState::Leader(leadership) = &mut self.role else {
            return Err(RequestError::NotLeader { leader });
        };
        if leadership.reads.own() >= self.config.reads_max {
            return Err(RequestError::Busy);
        }
        leadership.reads.push(ReadOrigin::Own(request));
        Ok(())
    }

    /// Builds the request with which a follower gets a read index from its leader.
    #[must_use]
    pub(crate) fn read_index_question(&self, nonce: u64) -> MessageBody {
        MessageBody::ReadIndex {
            nonce,
            // A member under repair may have forgotten a vote, so it cannot confirm a leader.
            counts: self.held.is_none(),
        }
    }

    /// The leader, if it is another member and the current term is durable, so that messages may be
    /// sent to it.
    #[must_use]
    pub fn leader_to_ask(&self) -> Option<NodeId> {
        let leader = self.leader().filter(|leader| *leader != self.id);
        leader.filter(|_| self.durability.has_synced(self.hard_state))
    }

    /// Builds a message to the member `to` in the current term.
    ///
    /// # Panics
    /// If the disk ID of `to` is unknown.
    #[must_use]
    pub fn message_to(&self, to: NodeId, body: MessageBody) -> Message {
        self.message(to, self.hard_state.term, body)
    }

    /// `None` until a term is on disk.
    pub(crate) fn message_in_durable_term(&self, to: NodeId, body: MessageBody) -> Option<Message> {
        let term = self.durability.term();
        (term > Term::ZERO).then(|| self.message(to, term, body))
    }

    /// Whether a write has been in flight for `delay`, and keeps this member from storing the
    /// current term. Until that is stored, it gets no more entries and can send no requests.
    pub(crate) fn is_term_stalled(&self, now: Instant, delay: Duration) -> bool {
        let since = self.durability.writing_since();
        !self.durability.has_synced(self.hard_state)
            && since.is_some_and(|since| now.since(since) >= delay)
    }

    /// Reports that all writes through `through` are durable.
    ///
    /// # Panics
    /// If that write was never issued. Unlike a peer, the driver is trusted.
    pub fn persisted(&mut self, now: Instant, through: WriteSeq) {
        if !self.durability.complete(through) {
            return;
        }
        if self.held.is_some_and(|held| self.is_repaired(held)) {
            self.held = None;
            // Its turn to campaign may have passed during the repair.
            self.repeat_if_hurrying(now);
        }
        if !self.disk_full {
            self.allowance.refill();
        }
        match &self.role {
            RoleState::Candidate(_) if self.durability.has_synced(self.hard_state) => {
                self.on_own_vote_persisted(now);
            }
            RoleState::Leader(_) => self.maybe_commit(now),
            RoleState::Follower(_) => self.maybe_commit_as_follower(),
            RoleState::Candidate(_) | RoleState::PreCandidate(_) => {}
        }
        self.check_invariants();
    }

    /// Reports that the caller has applied the committed entries through `through`.
    ///
    /// # Panics
    /// If that entry was not delivered, or precedes one that was already applied.
    pub fn applied(&mut self, through: LogId) {
        assert!(
            through.index <= self.delivered,
            "applied {through}, delivered {}",
            self.delivered
        );
        assert!(
            through.index >= self.applied.index,
            "applied goes back to {through}"
        );
        assert_eq!(
            self.log.id_at(through.index),
            Some(through),
            "applied another entry"
        );
        self.applied = through;
    }

    /// Returns the next action. After any other call, poll until this returns `None`.
    ///
    /// A loss of leadership comes first, exactly between the entries committed before and after it,
    /// because the next leader's entries may replace this one's proposals. Writes come next,
    /// because the disk is slowest.
    pub fn poll(&mut self, now: Instant) -> Option<RaftOutput> {
        if let Some(committed) = self.leadership_lost_at {
            return Some(self.poll_commit(committed).unwrap_or_else(|| {
                self.leadership_lost_at = None;
                RaftOutput::LostLeadership
            }));
        }
        if let Some(write) = self.poll_write(now) {
            return Some(RaftOutput::Persist(write));
        }
        if let Some((to, message)) = self.poll_message(now) {
            return Some(RaftOutput::Send { to, message });
        }
        self.poll_commit(self.committed)
            .or_else(|| self.outputs.pop_front())
    }

    pub(crate) fn earliest_ttl_deadline_after(&self, after: Index) -> Option<ClusterTime> {
        let entries = (after.0 + 1..=self.log.last().index.0).map(Index);
        let deadlines = entries.filter_map(|index| {
            let entry = self.log.get(index)?;
            let Payload::Command(command) = &entry.payload else {
                return None;
            };
            Some(entry.stamp + command.granted()?)
        });
        deadlines.min()
    }

    /// Takes back the entries that were delivered but not applied, until delivery is resumed.
    pub(crate) const fn pause_delivery(&mut self) {
        self.delivered = self.applied.index;
        self.delivery_paused = true;
    }

    pub(crate) const fn resume_delivery(&mut self) {
        self.delivery_paused = false;
    }

    pub(crate) const fn is_delivery_paused(&self) -> bool {
        self.delivery_paused
    }

    fn poll_commit(&mut self, through: Index) -> Option<RaftOutput> {
        if self.delivery_paused || self.delivered >= through {
            return None;
        }
        let entries = self.log.slice(self.delivered, through, self.batch_limits());
        self.delivered = entries.last()?.id.index;
        Some(RaftOutput::Commit(entries))
    }

    fn poll_write(&mut self, now: Instant) -> Option<Write> {
        if self.durability.is_writing() {
            return None;
        }
        if self.durability.must_install() {
            return Some(self.write(now, [].into()));
        }
        let persisted = self.durability.persisted();
        let through = if self.disk_full {
            self.last_writable_on_full_disk(persisted)
        } else if self.throttle != Throttle::Off && !self.is_leader() {
            // Without acknowledgements, the leader's window fills and it stops sending.
            persisted
        } else if let Some(rate) = self.checkpoint_rate.filter(|_| !self.is_leader()) {
            // Holding back a committed entry would not slow the leader down, but only make this
            // member lag, and send its clients away.
            self.last_paced(now, persisted.max(self.committed), rate)
        } else {
            self.log.last().index
        };
        let has_changed = persisted < through || !self.durability.has_synced(self.hard_state);
        if !has_changed && !self.durability.is_sealed() {
            if self.closed {
                self.seal_due = true;
            } else if !self.seal_due && !self.timers.is_set(Timer::Seal) {
                self.timers.set(Timer::Seal, now + self.config.seal_after);
            }
        }
        if !has_changed && !self.seal_due {
            return None;
        }
        let entries = self.log.slice(persisted, through, self.batch_limits());
        Some(self.write(now, entries))
    }

    fn write(&mut self, now: Instant, entries: Entries) -> Write {
        if self.disk_full {
            for entry in entries.iter() {
                self.allowance.spend(entry);
            }
        }
        self.timers.clear(Timer::Seal);
        self.seal_due = false;
        self.durability.begin(now, self.hard_state, entries)
    }

    /// The last index that may be written to a full disk.
    ///
    /// Terms, votes and internal entries are always written, but such entries may follow client
    /// writes in the log. Those client writes are written too in the following cases:
    /// - They are from earlier terms and fit `Thresholds::leftover_bytes_max`. They precede the
    ///   leader's first entry, and no read can be served until a quorum has that.
    /// - This member accepted them as leader before its disk filled, and they fit the same limit.
    /// - The leader has asked this follower to write them, through `drain` in a heartbeat.
    /// - The [`Allowance`] covers them.
    fn last_writable_on_full_disk(&self, persisted: Index) -> Index {
        let last = self.log.last();
        let older = LogId {
            term: Term(self.hard_state.term.0.saturating_sub(1)),
            ..last
        };
        // The end of the entries of the first two cases: a leader's whole log, or a follower's last
        // entry of an earlier term.
        let leftover_end = match self.is_leader() {
            true => Some(last.index),
            false => self.log.last_possible_match(older).map(|id| id.index),
        };
        let leftover_max = self.thresholds.leftover_bytes_max;
        let fits_limit = |end: &Index| self.log.fits_in_bytes(persisted, *end, leftover_max);
        let mut through = leftover_end
            .filter(fits_limit)
            .unwrap_or(persisted)
            .max(persisted);
        if let RoleState::Follower(Some(following)) = &self.role {
            through = through.max(following.drain.min(following.matched));
        }
        // Spend a copy. `write` spends the real allowance on the entries that it issues.
        let mut allowance = self.allowance;
        while let Some(entry) = self.log.get(through.next())
            && allowance.spend(entry)
        {
            through = entry.id.index;
        }
        through
    }

    fn poll_message(&mut self, now: Instant) -> Option<(NodeId, Message)> {
        self.maybe_begin_round(now);
        self.maybe_announce_synced();
        if let Some((to, term, body)) = self.durability.pop_ready_message(self.hard_state) {
            return Some((to, self.message(to, term, body)));
        }
        let (to, body) = self
            .poll_heartbeat()
            .or_else(|| self.poll_append(now))
            .or_else(|| self.poll_heartbeat_reply())
            .or_else(|| self.poll_acknowledgement())
            .or_else(|| self.poll_timeout_now())?;
        Some((to, self.message(to, self.hard_state.term, body)))
    }

    pub(crate) fn admit(&self, from: NodeId, message: &Message) -> Result<(), PeerFault> {
        let Some(&disk) = self.disks.get(&from) else {
            return Err(PeerFault::NotAMember);
        };
        let own = self.disks.get(&self.id).copied();
        // A member with a wiped disk must not act under its old ID.
        if from == self.id
            || message.bootstrap != self.bootstrap
            || message.from_disk != disk
            || Some(message.to_disk) != own
        {
            return Err(PeerFault::WrongIdentity);
        }
        let term_max = self.hard_state.term.0.saturating_add(TERMS_AHEAD_MAX);
        let term = if let MessageBody::Membership(MembershipMessage::Reminder(it)) = &message.body {
            it.term
        } else {
            message.term
        };
        if term.0 > term_max {
            let what = "a term far beyond this member's";
            return Err(PeerFault::Malformed { what });
        }
        message
            .check()
            .map_err(|what| PeerFault::Malformed { what })
    }

    /// Steps down on seeing a higher term (Raft §5.1). Returns whether `term` is now the current
    /// one; messages of lower terms must be ignored.
    fn observe_term(&mut self, now: Instant, term: Term) -> bool {
        if term > self.hard_state.term {
            self.become_follower(now, term);
        }
        term == self.hard_state.term
    }

    fn send_when_durable(&mut self, to: NodeId, term: Term, body: MessageBody) {
        if self.disks.contains_key(&to) {
            self.durability.queue_message(to, term, body);
        }
    }

    fn fault(&mut self, peer: NodeId, fault: PeerFault) {
        self.outputs.push_back(RaftOutput::Fault { peer, fault });
    }

    fn message(&self, to: NodeId, term: Term, body: MessageBody) -> Message {
        Message {
            bootstrap: self.bootstrap,
            from_disk: self.disks[&self.id],
            to_disk: self.disks[&to],
            term,
            body,
        }
    }

    fn batch_limits(&self) -> BatchLimits {
        BatchLimits {
            bytes_max: self.config.batch_bytes_max,
            entries_max: self.config.batch_entries_max,
        }
    }

    /// Asserts the invariants that must hold between calls, whatever peers send.
    fn check_invariants(&self) {
        let last = self.log.last();
        assert!(
            self.applied.index <= self.delivered,
            "applied past what was given out"
        );
        assert!(
            self.delivered <= self.committed,
            "gave out what is not committed"
        );
        assert!(self.committed <= last.index, "committed past the log");
        assert!(
            self.durability.persisted() <= last.index,
            "the disk holds more than the log"
        );
        assert!(
            last.term <= self.hard_state.term,
            "an entry of a later term"
        );
        assert!(
            self.log.start().index <= self.applied.index,
            "trimmed what is not applied"
        );
        assert!(
            self.hard_state.vote.is_some()
                || (self.rollback).is_none_or(|it| it.reminder.term < self.hard_state.term),
            "may repeat a vote that an older copy has forgotten"
        );
        match &self.role {
            RoleState::Follower(Some(following)) => {
                assert!(following.matched <= last.index, "matched past the log");
                assert!(
                    following.acknowledged <= self.durability.persisted(),
                    "acknowledged what is not on disk",
                );
                assert_ne!(following.leader, self.id, "follows itself");
            }
            RoleState::Follower(None) => {}
            RoleState::PreCandidate(_) => assert!(self.held.is_none(), "campaigns while repairing"),
            RoleState::Candidate(_) => {
                assert_eq!(
                    self.hard_state.vote,
                    Some(self.id),
                    "a candidate votes for itself"
                );
            }
            RoleState::Leader(leadership) => {
                assert_eq!(
                    self.hard_state.vote,
                    Some(self.id),
                    "leads without its own vote"
                );
                assert!(
                    self.durability.has_synced(self.hard_state),
                    "leads a term it may forget"
                );
                assert_eq!(
                    last.term, self.hard_state.term,
                    "leads without an entry of its term"
                );
                assert!(
                    !leadership.progress.contains_key(&self.id),
                    "keeps progress of itself"
                );
            }
        }
    }
}
