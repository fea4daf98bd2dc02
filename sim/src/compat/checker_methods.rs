//! Hidden aliases that keep the checkers' method names of earlier releases compiling.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_core::raft::{Entry, Forwarded, Message, MessageBody, Payload, Raft};
use quorate_core::store::{
    Auth, Changes, Command, Event, Filter, Member, NodeState, Path, Response, Settings, SliceId,
    Store, Tree,
};
use quorate_core::{
    Config, EndReason, HardState, Index, Instant, LogId, NodeId, Replica, RequestError, RequestId,
    Term, V2Index, WatchId, Write,
};

use super::methods::forward;
use crate::check::blackbox::{History, Record};
use crate::check::consistency::events::Events;
use crate::check::consistency::linearizability::{ClientHistory, Invocation};
use crate::check::consistency::state::{Origin, RetainedHistory, States, StoreSummary};
use crate::check::consistency::watch::Streams;
use crate::check::expiry::ttl::{Outages, ResponseTimes};
use crate::check::ledger::Ledger;
use crate::check::limits::maintenance::Maintenance;
use crate::check::limits::space::WalUsage;
use crate::check::limits::traffic::{AppendWindows, IdleBaseline, SnapshotRequests};
use crate::check::model::{Change, CommandResult, Found, Model, Node, OperationCounts};
use crate::check::progress::forwarding::Forwarding;
use crate::check::progress::read_rounds::ReadRounds;
use crate::check::raft::durability::{Durability, Image};
use crate::check::raft::election::{Election, ObservedState};
use crate::check::raft::log::{LogIndexes, Logs};
use crate::check::{Checks, Verdict};
use crate::env::clock::Time;
use crate::env::tables::Rows;

forward! { AppendWindows:
    sends => on_append(self: &mut Self, node: usize, to: NodeId, term: Term, entries: &[Entry],
        config: &Config) -> Verdict;
    hears => reset(self: &mut Self, node: usize, from: NodeId);
    restarts => on_restart(self: &mut Self, node: usize);
}

forward! { Change:
    agrees => matches(self: &Self, actual: &Event) -> bool;
}

forward! { Checks:
    count_nothing => disable_counters(self: &mut Self), const;
    wants_snapshot => on_snapshot_request(self: &mut Self, now: Time, node: usize, to: NodeId,
        term: Term) -> Verdict;
    has_waited => is_shutdown_overdue(self: &Self, node: usize, now: Time) -> bool;
    look_closely => audit_every_step(self: &mut Self), const;
    distrust_clocks => allow_clock_drift(self: &mut Self), const;
    suspends => on_clock_suspended(self: &mut Self, until: Time);
    are_on => is_enabled(self: &Self) -> bool, const;
    restarted => on_restart(self: &mut Self, now: Time, node: usize, hard_state: HardState,
        start: LogId, entries: &[Entry], applied: LogId, held: Option<Index>) -> Verdict;
    stops => on_stop(self: &mut Self, now: Time, node: usize);
    churned => check_expiry_under_churn(self: &Self, now: Time, least: Duration) -> Verdict;
    holds_everything => check_all_paths(self: &Self, node: usize, replica: &Replica) -> Verdict;
    hears => on_receive(self: &mut Self, now: Time, node: usize, from: NodeId,
        message: &Message, replica: &Replica);
    before => capture_before_message(self: &Self, now: Instant, replica: &Replica,
        message: &Message) -> (Term, Option<ObservedState>);
    after => check_after_message(self: &Self, node: usize, before: (Term,
        Option<ObservedState>), replica: &Replica) -> Verdict;
    strange => capture_state(self: &Self, now: Instant, replica: &Replica)
        -> Option<ObservedState>;
    spoke => check_unknown_peer_ignored(self: &Self, node: usize, before: Option<ObservedState>,
        replica: &Replica) -> Verdict;
    sent => check_message_size(self: &Self, node: usize, body: &MessageBody, bytes: usize)
        -> Verdict;
    sends => on_send(self: &mut Self, now: Time, node: usize, to: NodeId, replica: &Replica,
        message: &Message) -> Verdict;
    hands_over => check_transfer(self: &Self, node: usize, to: usize, last: LogId) -> Verdict;
    replies => on_response(self: &mut Self, now: Time, node: usize, request: RequestId,
        result: &Result<Response, RequestError>, open: Option<usize>) -> Verdict;
    overheard => on_abandoned_response(self: &mut Self, operation: u64, node: usize,
        invocation: &Invocation, result: &Result<Response, RequestError>) -> Verdict;
    notified => on_watch_event(self: &mut Self, watch: WatchId, event: &Event) -> Verdict;
    marked => on_watch_progress(self: &mut Self, watch: WatchId, next: V2Index) -> Verdict;
    watch_ends => on_watch_end(self: &mut Self, watch: WatchId, reason: EndReason,
        resume: V2Index) -> Verdict;
    watches_meet => check_idle_watches(self: &mut Self, node: usize, replica: &Replica,
        reads: bool) -> Verdict;
    quiet => idle_baseline(self: &Self, now: Time, core: &[usize]) -> IdleBaseline;
    was_quiet => check_idle_traffic(self: &Self, now: Time, core: &[usize],
        before: &IdleBaseline) -> Verdict;
    rests => on_idle(self: &mut Self, now: Time, node: usize, replica: &Replica, counts: (usize,
        usize)) -> Verdict;
    log_found => on_wal_recovered(self: &mut Self, node: usize, bytes: u64);
    persists => on_write_submitted(self: &mut Self, node: usize, write: &Write) -> Verdict;
    durable => on_writes_durable(self: &mut Self, node: usize, writes: &[Write]);
    trims => on_trim_requested(self: &mut Self, node: usize, below: Index);
    trimmed => on_trimmed(self: &mut Self, node: usize, trims: usize, is_full: bool);
    log_holds => check_wal_size(self: &Self, node: usize, bytes: u64, segment: u64) -> Verdict;
    on_disk => check_files(self: &Self, node: usize, files: &[(u64, String)], log: (u64, u64),
        listed: &BTreeSet<SliceId>) -> Verdict;
    saves => on_checkpoint_start(self: &mut Self, now: Time, node: usize, changes: &Changes)
        -> Verdict;
    switched => on_snapshot_installed(self: &mut Self, node: usize, last: LogId);
    received => on_snapshot_received(self: &mut Self, node: usize, store: &Store, rows: &Rows)
        -> Verdict;
    forked => check_power_loss(self: &Self, recovered: &[Image]) -> Verdict;
}

forward! { ClientHistory:
    asks => on_invoke(self: &mut Self, operation: u64, invocation: Invocation);
    hands_in => on_submit(self: &mut Self, command: &Command) -> u64;
    refuses => on_refusal(self: &mut Self, submission: u64) -> Verdict;
    drops => check_unknown_outcome(self: &Self, node: usize, submission: u64) -> Verdict;
    is_named => has_request_id(self: &Self, submission: u64) -> bool;
    expires => on_request_id_expired(self: &mut Self, payload: &Payload);
    commits => on_commit(self: &mut Self, payload: &Payload, done: bool) -> Verdict;
    answers => on_response(self: &mut Self, operation: u64, node: usize,
        result: &Result<Response, RequestError>, ledger: &Ledger, model: &Model) -> Verdict;
    overhears => on_abandoned_response(self: &mut Self, operation: u64, node: usize,
        invocation: &Invocation, result: &Result<Response, RequestError>, ledger: &Ledger,
        model: &Model) -> Verdict;
    closes => on_finish(self: &mut Self, operation: u64);
}

forward! { Durability:
    comes_back => check_recovery(self: &mut Self, node: usize, found: Image, submission: &Image)
        -> Verdict;
    commits => check_commit(self: &Self, node: usize, id: LogId, leads_in: Option<Term>)
        -> Verdict;
    vouches => check_not_repairing(self: &Self, node: usize) -> Verdict;
    acknowledges => check_acknowledgement(self: &Self, node: usize, through: Index,
        id: Option<LogId>) -> Verdict;
    hands_over => check_transfer(self: &Self, node: usize, to: usize, last: LogId) -> Verdict;
}

forward! { Election:
    leads => on_elected(self: &mut Self, node: usize, term: Term) -> Verdict;
    votes => on_vote(self: &mut Self, node: usize, term: Term, candidate: NodeId,
        durable: HardState) -> Verdict;
    promises => on_term_sent(self: &mut Self, node: usize, term: Term, durable: Term)
        -> Verdict;
    term => observe_term(self: &mut Self, node: usize, term: Term) -> Verdict;
    restarted => on_restart(self: &mut Self, node: usize, term: Term) -> Verdict;
    campaigns => check_campaign(node: usize, term: Term, stops_in: Option<Term>) -> Verdict;
    grants => on_pre_vote_granted(self: &mut Self, node: usize, term: Term, from: NodeId);
    asks => check_vote_request(self: &Self, node: usize, term: Term) -> Verdict;
    learns => check_term_adopted(node: usize, term_to_adopt: Term, term: Term) -> Verdict;
    ignored => check_ignored(node: usize, before: &ObservedState, after: &ObservedState)
        -> Verdict;
}

forward! { Events:
    shows => check_event(self: &mut Self, node: usize, index: u64, event: Option<&Arc<Event>>,
        ledger: &Ledger, model: &Model) -> Verdict;
    ends => check_no_later_event(node: usize, v2_index: u64, after: Option<&Arc<Event>>)
        -> Verdict;
}

forward! { Forwarding:
    passes_on => on_forward(self: &mut Self, node: usize, requests: &[Forwarded]) -> Verdict;
    repeats => check_resend_pacing(self: &mut Self, now: Time, node: usize, term: Term,
        requests: &[Forwarded], pause: Duration) -> Verdict;
    forgets => on_disconnect(self: &mut Self, node: usize);
    has_asked => check_forwarding_started(self: &mut Self, now: Time, node: usize, term: Term,
        timeout: Duration) -> Verdict;
    commits => check_commit(self: &Self, payload: &Payload) -> Verdict;
    replies => on_response(self: &mut Self, node: usize, request: RequestId);
    starts => on_restart(self: &mut Self, node: usize);
}

forward! { Found:
    agrees => matches(self: &Self, actual: &Tree) -> bool;
}

forward! { History:
    asks => on_invoke(self: &mut Self, now: Time, operation: u64, invocation: &Invocation);
    hands_in => on_submit(self: &mut Self, operation: u64);
    refuses => on_refusal(self: &mut Self, operation: u64);
    returns => on_response(self: &mut Self, now: Time, operation: u64, result: &Result<Response,
        RequestError>);
    unseen => unacknowledged_effects(self: &Self, record: &Record, command: &Command) -> usize;
}

forward! { Image:
    owing => needing_repair(self: Self, held: Option<Index>) -> Self;
    owes => repair_through(self: &Self) -> Option<Index>, const;
    written => on_synced(self: &mut Self, write: &Write);
    switched => on_snapshot_installed(self: &mut Self, last: LogId);
    holds => contains(self: &Self, id: LogId) -> bool;
}

forward! { Logs:
    restarted<'a> => on_restart(self: &mut Self, now: Time, node: usize, start: LogId,
        entries: impl IntoIterator<Item = &'a Entry>, applied: Index, ledger: &Ledger)
        -> Verdict;
    installs => on_snapshot_installed(self: &mut Self, node: usize, start: LogId,
        ledger: &Ledger) -> Verdict;
    elected => check_new_leader(self: &Self, node: usize, term: Term, ledger: &Ledger)
        -> Verdict;
    progress => observe_indexes(self: &mut Self, node: usize, marks: LogIndexes) -> Verdict;
    commits<'a> => on_commit(self: &Self, now: Time, node: usize, term: Term, committed: Index,
        ledger: &mut Ledger, entry: impl Fn(Index) -> &'a Entry) -> Verdict;
    overwrites => check_overwrite(self: &mut Self, node: usize, first: LogId,
        existing: Option<Term>) -> Verdict;
}

forward! { Maintenance:
    restarted => after_restart(self: &Self, hard_state: HardState) -> Self;
    applies => on_apply(self: &mut Self, now: Time, bytes: usize);
    installs => on_snapshot_installed(self: &mut Self), const;
    saves => on_checkpoint_start(self: &mut Self, node: usize, now: Time, config: &Config)
        -> Verdict;
    saved => on_checkpoint_durable(self: &mut Self), const;
    fails => on_checkpoint_failed(self: &mut Self, now: Time);
    stops => on_shutdown(self: &mut Self), const;
    writes => on_write_submitted(self: &mut Self), const;
    written => on_write_durable(self: &mut Self, write: &Write);
    rests => check_idle(self: &mut Self, node: usize, now: Time, steady: Time, blocks: bool,
        config: &Config) -> Verdict;
}

forward! { Model:
    tally => stats_at(self: &Self, index: Index) -> Option<&OperationCounts>;
    answer => result_at(self: &Self, index: Index) -> Option<&CommandResult>;
    is_done => was_executed(self: &Self, index: Index) -> bool;
    is_late => was_id_expired(self: &Self, index: Index) -> bool;
    counted => oldest_by_count(self: &Self, index: Index) -> Option<u64>;
    kept => cached_count(self: &Self, index: Index) -> Option<usize>;
    gone_below => removed_descendants(self: &Self, at: Index, path: &Path) -> impl Iterator<Item
        = &Path>;
    wants => matches_watch(self: &Self, path: &Path, recursive: bool, change: &Change) -> bool;
}

forward! { Node:
    agrees => matches(self: &Self, actual: &NodeState) -> bool;
}

forward! { OperationCounts:
    without => minus(self: &Self, other: &Self) -> Self;
    covers => is_at_least(self: &Self, other: &Self) -> bool;
}

forward! { Outages:
    starts => on_start(self: &mut Self, now: Time, node: usize);
    stops => on_stop(self: &mut Self, now: Time, node: usize);
    within => duration_within(self: &Self, from: Time, to: Time) -> Duration;
}

forward! { ReadRounds:
    restarts => on_restart(self: &mut Self, node: usize);
    asks => on_request(self: &mut Self, node: usize, term: Term, from: NodeId);
    answers => on_response(self: &mut Self, node: usize, term: Term, to: NodeId);
    hears => on_round_received(self: &mut Self, node: usize, term: Term, round: u64);
    vouches => on_round_confirmed(self: &mut Self, node: usize, term: Term, round: u64);
    rests => check_idle(self: &mut Self, node: usize, raft: &Raft) -> Verdict;
}

forward! { ResponseTimes:
    answers => on_response(self: &mut Self, now: Time, node: usize, index: Index);
    elsewhere => last_at_follower(self: &Self, index: Index, leader: usize) -> Option<Time>;
}

forward! { RetainedHistory:
    is_due => check_retention(self: &Self, node: usize, before: &Self, limits: &Settings,
        bounds: (u64, u64)) -> Verdict;
}

forward! { SnapshotRequests:
    wants => on_request(self: &mut Self, now: Time, node: usize, to: NodeId, term: Term)
        -> Verdict;
    ends => on_finished(self: &mut Self, node: usize, to: NodeId);
    restarts => on_restart(self: &mut Self, node: usize);
}

forward! { States:
    shows => check_store(self: &mut Self, node: usize, summary: StoreSummary, origin: Origin,
        model: &Model) -> Verdict;
    receives => check_snapshot(self: &mut Self, node: usize, summary: StoreSummary,
        ledger: &Ledger) -> Verdict;
    restored => check_round_trip(node: usize, store: &Store, rows: &Rows) -> Verdict;
    uncounted => stats_offset(store: &Store, model: &Model) -> Option<OperationCounts>;
    holds => check_subtree(node: usize, applied: Index, tree: Option<&Tree>, path: &Path,
        model: &Model) -> Verdict;
    keeps => check_response_count(node: usize, applied: Index, answers: usize, model: &Model)
        -> Verdict;
    reaches => check_oldest_event(node: usize, applied: Index, oldest: V2Index, model: &Model)
        -> Verdict;
    knows => check_members(node: usize, applied: Index, members: &BTreeMap<NodeId, Arc<Member>>,
        model: &Model) -> Verdict;
    permits => check_auth(node: usize, applied: Index, auth: &Auth, model: &Model) -> Verdict;
}

forward! { Streams:
    opens => on_open(self: &mut Self, stream: u64, watch: WatchId, node: usize, filter: &Filter,
        since: Option<V2Index>, once: bool);
    credits => on_credit(self: &mut Self, watch: WatchId, events: u32, v2_index: V2Index);
    joins => set_other_watches(self: &mut Self, watch: WatchId, others: usize);
    joined => member_and_load(self: &Self, watch: WatchId) -> Option<(usize, usize)>;
    begins => on_started(self: &mut Self, watch: WatchId, revision: V2Index);
    installs => on_snapshot_installed(self: &mut Self, node: usize);
    unreadable => on_history_unreadable(self: &mut Self, node: usize);
    delivers => on_event(self: &mut Self, watch: WatchId, event: &Event,
        original: Option<&Event>, model: &Model) -> Verdict;
    marks => on_progress(self: &mut Self, watch: WatchId, mark: V2Index, model: &Model)
        -> Verdict;
    meet => check_idle(self: &mut Self, node: usize, v2_index: V2Index, is_live: impl
        Fn(WatchId) -> bool, is_replaying: bool, model: &Model) -> Verdict;
    ends => on_end(self: &mut Self, watch: WatchId, reason: EndReason, resume: V2Index,
        model: &Model) -> Verdict;
    drops => on_disconnect(self: &mut Self, watch: WatchId);
    forgets => remove_stream(self: &mut Self, stream: u64);
    behind => find_lagging(self: &Self, model: &Model) -> Option<(WatchId, usize)>;
}

forward! { WalUsage:
    found => recovered(last: Index, bytes: u64, longest: u64) -> Self;
    adds => on_write(self: &mut Self, write: &Write);
    trims => on_trim(self: &mut Self, below: Index, full: bool);
    holds => check_size(self: &Self, node: usize, bytes: u64, segment: u64) -> Verdict;
}
