//! Checks that queues and caches stay within the limits of [`Config`] and [`Settings`], and that a
//! member refuses requests as busy only at a limit (B1, B4). A leader with a full disk must accept
//! no new data (D12).

use quorate_core::raft::{Entry, Payload, Raft};
use quorate_core::store::Settings;
use quorate_core::{Config, Index, Queues};

use crate::check::decisions::is_new_data;
use crate::check::hooks::rule::{Apply, Idle, Rules, Step};
use crate::check::{Checks, Verdict, ensure};

pub(in crate::check) const RULES: Rules = Rules {
    step: &[full_leaders_accept_no_new_data, queues_are_bounded],
    apply: &[response_cache_is_bounded],
    idle: &[watches_are_bounded, saved_history_leaves_memory],
    ..Rules::NONE
};

/// The most messages per peer that may wait for an fsync. No setting limits them, but they are all
/// distinct: a pre-vote, a vote, and two responses each to those, appends, proposals and reads.
const HELD_MESSAGES_MAX: usize = 12;

/// An upper bound on the size of a client's write. A transaction can put several large values.
const WRITE_BYTES: usize = 16 << 10;

/// Checks the limits on pending writes, uncommitted bytes and held messages (B1), and on reads and
/// watches (B4). `inherited_bytes` were uncommitted when the member became leader.
pub(crate) fn check_limits(
    node_index: usize,
    queues: Queues,
    (inherited_bytes, last_entry_bytes): (usize, usize),
    peers: usize,
    config: &Config,
) -> Verdict {
    // Entries of earlier terms cannot be refused, and a single entry may exceed the limit.
    let uncommitted_max = config
        .uncommitted_bytes_max
        .max(inherited_bytes)
        .max(last_entry_bytes);
    // A single forwarded write may exceed its limit too.
    let forwarded_max = 2 * config.uncommitted_bytes_max + WRITE_BYTES;
    let limits = [
        ("B1", "writes", queues.writes, config.proposals_max),
        (
            "B1",
            "bytes to forward",
            queues.forwarded_bytes,
            forwarded_max,
        ),
        (
            "B1",
            "uncommitted bytes",
            queues.uncommitted_bytes,
            uncommitted_max,
        ),
        (
            "B1",
            "held messages",
            queues.held,
            HELD_MESSAGES_MAX * peers,
        ),
        ("B4", "reads", queues.reads, config.reads_max),
        ("B4", "watches", queues.watches, config.watches_max),
    ];
    for (id, description, count, limit) in limits {
        ensure(count <= limit, id, &[node_index], || {
            format!("n{node_index} has {count} {description}; the limit is {limit}")
        })?;
    }
    Ok(())
}

/// Checks the `writes` (B1) and `reads` (B4) pending at `node_index`, as clients count them.
pub(crate) fn check_pending_requests(
    node_index: usize,
    (writes, reads): (usize, usize),
    config: &Config,
) -> Verdict {
    ensure(writes <= config.proposals_max, "B1", &[node_index], || {
        format!(
            "{writes} writes wait at n{node_index}; the limit is {}",
            config.proposals_max
        )
    })?;
    ensure(reads <= config.reads_max, "B4", &[node_index], || {
        format!(
            "{reads} reads wait at n{node_index}; the limit is {}",
            config.reads_max
        )
    })
}

/// B1: a new write, which takes the forward queue from `before` to `after` bytes, does not grow it
/// beyond `limit`, unless it was empty.
pub(crate) fn check_forward_queue(
    node_index: usize,
    before: usize,
    after: usize,
    limit: usize,
) -> Verdict {
    let fits = after <= before || before == 0 || after <= limit;
    ensure(fits, "B1", &[node_index], || {
        format!(
            "the forward queue of n{node_index} grew from {before} to {after} bytes; limit {limit}"
        )
    })
}

/// Whether a member with these `queues` may refuse a write of size `bytes` as busy. A write that is
/// alone in a queue is never too large for it.
#[must_use]
pub(crate) fn may_refuse(queues: &Queues, bytes: usize, config: &Config) -> bool {
    let is_over = |others: usize| others > 0 && others + bytes > config.uncommitted_bytes_max;
    // A member may set aside a quarter of its queue, so it may refuse at three quarters.
    queues.writes >= config.proposals_max - config.proposals_max / 4
        || is_over(queues.forwarded_bytes)
        || is_over(queues.uncommitted_bytes)
        || is_over(queues.reading_bytes)
}

/// B1: `node_index` refuses a write as busy only if that is necessary.
pub(crate) fn check_busy_write(node_index: usize, had_capacity: bool) -> Verdict {
    ensure(!had_capacity, "B1", &[node_index], || {
        format!("n{node_index} rejects a write as busy although it has capacity")
    })
}

/// D12: a leader that knows that its disk is full appends no write that adds data, other than a
/// member publishing its client URLs, or a TTL refresh.
pub(crate) fn check_full_disk_append(node_index: usize, entry: &Entry) -> Verdict {
    let Payload::Command(command) = &entry.payload else {
        return Ok(());
    };
    ensure(!is_new_data(command), "D12", &[node_index], || {
        format!("leader n{node_index} accepts {} with a full disk", entry.id)
    })
}

/// B4: a read or watch is refused as busy only if the `open` others have reached the limit, less
/// the slots that may be reserved.
pub(crate) fn check_busy_refusal(
    node_index: usize,
    description: &str,
    open: usize,
    limit: usize,
) -> Verdict {
    ensure(open >= limit - limit / 4, "B4", &[node_index], || {
        format!("n{node_index} reports busy with only {open} of {limit} {description}")
    })
}

/// B4: an idle `node_index` leaks no closed watches.
pub(crate) fn check_no_leaked_watches(node_index: usize, queues: &Queues) -> Verdict {
    let Queues {
        watches,
        unanswered,
        watched_paths,
        ..
    } = *queues;
    let has_no_leak = unanswered == 0 && watched_paths <= watches;
    ensure(has_no_leak, "B4", &[node_index], || {
        format!("n{node_index} leaks closed watches: {queues:?}")
    })
}

/// B4: after a checkpoint, `node_index` holds at most `limit` bytes of persisted history in memory.
pub(crate) fn check_history_cache(node_index: usize, cached_bytes: u64, limit: u64) -> Verdict {
    ensure(cached_bytes <= limit, "B4", &[node_index], || {
        format!(
            "n{node_index} caches {cached_bytes} bytes of persisted history; the limit is {limit}"
        )
    })
}

/// B4: `node_index` reads at most `limit` history slices at once.
pub(crate) fn check_slice_reads(node_index: usize, reading: usize, limit: usize) -> Verdict {
    ensure(reading <= limit, "B4", &[node_index], || {
        format!("n{node_index} reads {reading} history slices at once; the limit is {limit}")
    })
}

/// B4: the response cache is within its limit at index `applied`. The limit was set at
/// `configured`, and each later entry evicts a bounded number of excess responses.
pub(crate) fn check_response_cache(
    node_index: usize,
    cached: usize,
    configured: Index,
    applied: Index,
    settings: &Settings,
) -> Verdict {
    let entries = applied.0.saturating_sub(configured.0);
    let evictable = entries.saturating_mul(Settings::FORGOTTEN_PER_ENTRY_MAX as u64);
    // Before the limit was set, each entry cached at most one response. Numbered and opaque request
    // IDs are limited separately, so `requests_max` is added once more.
    let limit = settings
        .requests_max
        .max(configured.0.saturating_sub(evictable));
    let limit = limit.saturating_add(settings.requests_max);
    ensure(cached as u64 <= limit, "B4", &[node_index], || {
        format!(
            "n{node_index} caches {cached} responses {entries} entries after {settings:?}; the \
             limit is {limit}"
        )
    })
}

fn full_leaders_accept_no_new_data(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (raft, record) = (step.replica.raft(), &checks.records[step.node_index]);
    if !step.is_still_leader() || !record.is_disk_full {
        return Ok(());
    }
    record
        .new_entries(raft)
        .try_for_each(|entry| check_full_disk_append(step.node_index, entry))
}

fn queues_are_bounded(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft, queues) = (step.node_index, step.replica.raft(), step.replica.queues());
    let (record, config) = (&mut checks.records[node_index], &checks.config);
    if let Some(before) = record.forwarded_bytes_before.take() {
        let limit = config.uncommitted_bytes_max;
        check_forward_queue(node_index, before, queues.forwarded_bytes, limit)?;
    }
    if step.elected_term().is_some() {
        record.inherited_bytes = queues.uncommitted_bytes;
    }
    if queues == record.queues {
        return Ok(());
    }
    record.queues = queues;
    let (queues, last_entry_bytes) = without_last_membership(raft, queues);
    let peers = checks.ids.len() - 1;
    check_limits(
        node_index,
        queues,
        (record.inherited_bytes, last_entry_bytes),
        peers,
        config,
    )
}

/// A membership change is exempt from the limit on uncommitted bytes. If the log ends with one,
/// this subtracts it from `queues`. Also returns the size of the last entry apart from that change.
pub(crate) fn without_last_membership(raft: &Raft, mut queues: Queues) -> (Queues, usize) {
    let mut last = raft.entry(raft.last().index);
    if let Some(change) = last.filter(|it| it.payload.configuration().is_some()) {
        queues.uncommitted_bytes = queues.uncommitted_bytes.saturating_sub(change.weight());
        last = raft.entry(Index(change.id.index.0 - 1));
    }
    (queues, last.map_or(0, Entry::weight))
}

fn response_cache_is_bounded(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (configured, settings) = (checks.model.configured(), checks.model.settings());
    if apply.index < configured {
        return Ok(());
    }
    let cached = apply.replica.store().answer_count();
    check_response_cache(apply.node_index, cached, configured, apply.index, settings)
}

fn watches_are_bounded(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    if !idle.replica.watches().has_work() {
        check_no_leaked_watches(idle.node_index, &idle.replica.queues())?;
    }
    if checks.records[idle.node_index].has_installed_snapshot {
        return Ok(());
    }
    check_slice_reads(
        idle.node_index,
        idle.slices_being_read,
        checks.config.cold_slices_max,
    )
}

/// B4: after a checkpoint, the slices that it saved stay in memory only up to `history_hot_bytes`.
fn saved_history_leaves_memory(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let just_checkpointed = std::mem::take(&mut checks.records[idle.node_index].just_checkpointed);
    if !just_checkpointed {
        return Ok(());
    }
    let (store, checkpointed) = (idle.replica.store(), idle.replica.checkpointed().index);
    let saved_v2_index = checks.model.revision_at(checkpointed).unwrap_or_default();
    let (mut cached_bytes, mut largest) = (0, 0);
    for slice in store
        .slices()
        .take_while(|it| it.last_index.0 <= saved_v2_index)
    {
        largest = largest.max(slice.bytes);
        // `event` returns only events that are in memory.
        if store.event(slice.last_index).is_some() {
            cached_bytes += slice.bytes;
        }
    }
    // Allow for the slice that crosses the limit, and for one closed since the checkpoint.
    let limit = checks.config.history_hot_bytes as u64 + 2 * largest;
    check_history_cache(idle.node_index, cached_bytes, limit)
}

#[cfg(test)]
mod tests {
    use quorate_core::store::Operation;

    use super::*;
    use crate::check::testing::{command_payload, entries, id_of};

    fn config() -> Config {
        Config {
            proposals_max: 3,
            reads_max: 4,
            watches_max: 5,
            uncommitted_bytes_max: 1_000,
            ..Config::default()
        }
    }

    #[test]
    fn b1_b4_queues_stay_within_their_limits() {
        let full = Queues {
            writes: 3,
            forwarded_bytes: 2_000 + WRITE_BYTES,
            reading_bytes: 0,
            reads: 4,
            watches: 5,
            unanswered: 0,
            watched_paths: 5,
            slices: 0,
            uncommitted_bytes: 1_000,
            held: 2 * HELD_MESSAGES_MAX,
        };
        let verdict = |change: fn(&mut Queues)| {
            let mut queues = full;
            change(&mut queues);
            id_of(&check_limits(0, queues, (0, 64), 2, &config()))
        };
        assert_eq!(verdict(|_| {}), "holds");
        assert_eq!(verdict(|it| it.writes += 1), "B1");
        assert_eq!(verdict(|it| it.forwarded_bytes += 1), "B1");
        assert_eq!(verdict(|it| it.reads += 1), "B4");
        assert_eq!(verdict(|it| it.watches += 1), "B4");
        assert_eq!(verdict(|it| it.held += 1), "B1");
        assert_eq!(verdict(|it| it.uncommitted_bytes += 1), "B1");
        let heavy = Queues {
            uncommitted_bytes: 1_001,
            ..full
        };
        let with_sizes =
            |inherited_bytes, last| check_limits(0, heavy, (inherited_bytes, last), 2, &config());
        let result = with_sizes(1_001, 64);
        assert_eq!(result, Ok(()), "inherited from an earlier term");
        let result = with_sizes(0, 1_001);
        assert_eq!(result, Ok(()), "a single entry may exceed the limit");
    }

    #[test]
    fn b1_b4_pending_requests_stay_within_their_limits() {
        assert_eq!(check_pending_requests(0, (3, 4), &config()), Ok(()));
        assert_eq!(id_of(&check_pending_requests(0, (4, 4), &config())), "B1");
        assert_eq!(id_of(&check_pending_requests(0, (3, 5), &config())), "B4");
    }

    #[test]
    fn b1_a_write_is_refused_as_busy_only_at_a_limit() {
        let is_refusable = |writes, forwarded_bytes, bytes| {
            let queues = Queues {
                writes,
                forwarded_bytes,
                ..Queues::default()
            };
            may_refuse(&queues, bytes, &config())
        };
        assert!(!is_refusable(2, 600, 400));
        assert!(is_refusable(2, 600, 401));
        assert!(is_refusable(3, 600, 1));
        assert!(!is_refusable(2, 0, 9_000));
        assert_eq!(check_busy_write(0, false), Ok(()));
        assert_eq!(id_of(&check_busy_write(0, true)), "B1");
    }

    #[test]
    fn b1_the_forward_queue_does_not_grow_beyond_its_limit() {
        let verdict = |before, now| check_forward_queue(0, before, now, 1_000);
        assert_eq!(verdict(0, 3_000), Ok(()), "the queue was empty");
        assert_eq!(verdict(600, 1_000), Ok(()));
        assert_eq!(verdict(3_000, 3_000), Ok(()), "the write was refused");
        assert_eq!(id_of(&verdict(600, 1_001)), "B1");
    }

    #[test]
    fn d12_a_full_leader_accepts_no_new_data() {
        let mut entry = entries(1..=1).remove(0);
        assert_eq!(check_full_disk_append(0, &entry), Ok(()));
        let operation = Operation::Configure(Settings::default());
        entry.payload = command_payload(operation);
        assert_eq!(id_of(&check_full_disk_append(0, &entry)), "D12");
    }

    #[test]
    fn b4_watches_and_cached_history_are_bounded() {
        let verdict = |unanswered, watched_paths| {
            let watches = 3;
            let queues = Queues {
                watches,
                unanswered,
                watched_paths,
                ..Queues::default()
            };
            id_of(&check_no_leaked_watches(0, &queues))
        };
        assert_eq!(verdict(0, 3), "holds");
        assert_eq!(verdict(1, 0), "B4");
        assert_eq!(verdict(0, 4), "B4");
        assert_eq!(check_history_cache(0, 100, 100), Ok(()));
        assert_eq!(id_of(&check_history_cache(0, 101, 100)), "B4");
        assert_eq!(check_slice_reads(0, 2, 2), Ok(()));
        assert_eq!(id_of(&check_slice_reads(0, 3, 2)), "B4");
    }

    #[test]
    fn b4_responses_are_evicted_and_busy_refusals_are_justified() {
        let settings = Settings {
            requests_max: 10,
            ..Settings::default()
        };
        let verdict = |cached, applied| {
            check_response_cache(0, cached, Index(300), Index(applied), &settings)
        };
        assert_eq!(verdict(20, 900), Ok(()));
        assert_eq!(id_of(&verdict(21, 900)), "B4");
        assert_eq!(verdict(54, 301), Ok(()), "an entry evicts at most 256");
        assert_eq!(id_of(&verdict(55, 301)), "B4");
        assert_eq!(check_busy_refusal(0, "watches", 4, 4), Ok(()));
        let result = check_busy_refusal(0, "watches", 3, 4);
        assert_eq!(result, Ok(()), "some slots are reserved");
        assert_eq!(id_of(&check_busy_refusal(0, "watches", 2, 4)), "B4");
    }
}
