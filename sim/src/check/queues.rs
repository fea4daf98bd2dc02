//! B1, B4, D12: queues stay within the limits of [`Config`] and [`Settings`].

use quorate_core::raft::{Entry, Payload, Raft};
use quorate_core::store::Settings;
use quorate_core::{Config, Index, Queues};

use super::decisions::is_new_data;
use super::rule::{Apply, Rest, Rules, Step};
use super::{Checks, Verdict, ensure};

pub(super) const RULES: Rules = Rules {
    step: &[full_leaders_refuse, queues_are_bounded],
    apply: &[answers_are_bounded],
    rest: &[watches_are_bounded, saved_history_leaves_memory],
    ..Rules::NONE
};

/// The most messages per peer that may wait for an fsync. No setting limits them, but they are all
/// distinct: a pre-vote, a vote, and two responses each to those, appends, proposals and reads.
const HELD_MAX: usize = 12;

/// An upper bound on the size of a client's write.
const WRITE_BYTES: usize = 8 << 10;

/// Checks a member's queues. `led_with` is its uncommitted bytes when it became leader, and `last`
/// the weight of its last entry.
///
/// # Errors
/// Fails with B1 for too many pending writes, uncommitted bytes or held messages, and with B4 for
/// too many reads or watches.
pub fn within(
    node_index: usize,
    queues: Queues,
    (led_with, last): (usize, usize),
    peers: usize,
    config: &Config,
) -> Verdict {
    // Entries of earlier terms cannot be refused, and a single entry may exceed the limit.
    let uncommitted_max = config.uncommitted_bytes_max.max(led_with).max(last);
    let limits = [
        ("B1", "writes", queues.writes, config.proposals_max),
        (
            "B1",
            "bytes to forward",
            queues.forwarded_bytes,
            2 * config.uncommitted_bytes_max + WRITE_BYTES,
        ),
        (
            "B1",
            "uncommitted bytes",
            queues.uncommitted_bytes,
            uncommitted_max,
        ),
        ("B1", "held messages", queues.held, HELD_MAX * peers),
        ("B4", "reads", queues.reads, config.reads_max),
        ("B4", "watches", queues.watches, config.watches_max),
    ];
    for (id, description, many, most) in limits {
        ensure(many <= most, id, &[node_index], || {
            format!("n{node_index} has {many} {description}; the limit is {most}")
        })?;
    }
    Ok(())
}

/// Checks the numbers of `writes` and `reads` pending at `node_index`, as the clients count them.
///
/// # Errors
/// Fails with B1 for too many writes, and with B4 for too many reads.
pub fn waiting(node_index: usize, (writes, reads): (usize, usize), config: &Config) -> Verdict {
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

/// Checks the forward queue of `node_index`, which went from `before` to `now` bytes with a new
/// write.
///
/// # Errors
/// Fails with B1 if it grew beyond `most`, unless it was empty.
pub fn takes_on(node_index: usize, before: usize, now: usize, most: usize) -> Verdict {
    let fits = now <= before || before == 0 || now <= most;
    ensure(fits, "B1", &[node_index], || {
        format!(
            "the forward queue of n{node_index} grew from {before} to {now} bytes; limit {most}"
        )
    })
}

/// Whether a member with the queues `waits` may refuse a write of size `bytes` as busy.
#[must_use]
pub fn may_refuse(waits: &Queues, bytes: usize, config: &Config) -> bool {
    let is_over = |others: usize| others > 0 && others + bytes > config.uncommitted_bytes_max;
    // Some slots may be reserved.
    waits.writes >= config.proposals_max - config.proposals_max / 4
        || is_over(waits.forwarded_bytes)
        || is_over(waits.uncommitted_bytes)
}

/// Checks a write that `node_index` refused as busy. `free` says that its queues had capacity.
///
/// # Errors
/// Fails with B1 if the refusal was unnecessary.
pub fn took_in(node_index: usize, free: bool) -> Verdict {
    ensure(!free, "B1", &[node_index], || {
        format!("n{node_index} rejects a write as busy although it has capacity")
    })
}

/// Checks an entry that a leader appended while it knew that its disk was full.
///
/// # Errors
/// D12: a write that adds data, other than a member announcement or a refresh.
pub fn takes_in(node_index: usize, entry: &Entry) -> Verdict {
    let Payload::Command(command) = &entry.payload else {
        return Ok(());
    };
    ensure(!is_new_data(command), "D12", &[node_index], || {
        format!("leader n{node_index} accepts {} with a full disk", entry.id)
    })
}

/// Checks a read or watch that a member refused as busy while `open` others were pending.
///
/// # Errors
/// Fails with B4 if they are below the limit, less the slots that may be reserved.
pub fn refused(node_index: usize, description: &str, open: usize, most: usize) -> Verdict {
    ensure(open >= most - most / 4, "B4", &[node_index], || {
        format!("n{node_index} reports busy with only {open} of {most} {description}")
    })
}

/// Checks the watch bookkeeping of an idle `node_index`.
///
/// # Errors
/// Fails with B4 if it leaks closed watches.
pub fn watches(node_index: usize, queues: &Queues) -> Verdict {
    let Queues {
        watches,
        unanswered,
        watched_paths,
        ..
    } = *queues;
    let is_tidy = unanswered == 0 && watched_paths <= watches;
    ensure(is_tidy, "B4", &[node_index], || {
        format!("n{node_index} leaks closed watches: {queues:?}")
    })
}

/// Checks how many bytes of persisted history `node_index` holds in memory after a checkpoint.
///
/// # Errors
/// Fails with B4 if they exceed `most`.
pub fn hot(node_index: usize, held: u64, most: u64) -> Verdict {
    ensure(held <= most, "B4", &[node_index], || {
        format!("n{node_index} caches {held} bytes of persisted history; the limit is {most}")
    })
}

/// Checks how many history slices `node_index` reads at once.
///
/// # Errors
/// Fails with B4 if they exceed `most`.
pub fn slices(node_index: usize, reading: usize, most: usize) -> Verdict {
    ensure(reading <= most, "B4", &[node_index], || {
        format!("n{node_index} reads {reading} slices of history; it may hold {most}")
    })
}

/// Checks the size of the response cache at index `applied`. The limit was set at `configured`, and
/// each later entry evicts a bounded number of excess responses.
///
/// # Errors
/// Fails with B4 if too many remain.
pub fn answers(
    node_index: usize,
    kept: usize,
    configured: Index,
    applied: Index,
    settings: &Settings,
) -> Verdict {
    let entries = applied.0.saturating_sub(configured.0);
    let gone = entries.saturating_mul(Settings::FORGOTTEN_PER_ENTRY_MAX as u64);
    // Each earlier entry added at most one. Numbered requests have a separate limit.
    let most = settings.requests_max.max(configured.0.saturating_sub(gone));
    let most = most.saturating_add(settings.requests_max);
    ensure(kept as u64 <= most, "B4", &[node_index], || {
        format!(
            "n{node_index} caches {kept} responses {entries} entries after applying {settings:?}"
        )
    })
}

fn full_leaders_refuse(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (raft, state) = (step.replica.raft(), &checks.records[step.node_index]);
    if !step.still_leads() || !state.full {
        return Ok(());
    }
    state
        .new_entries(raft)
        .try_for_each(|entry| takes_in(step.node_index, entry))
}

fn queues_are_bounded(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft, queues) = (step.node_index, step.replica.raft(), step.replica.queues());
    let (state, config) = (&mut checks.records[node_index], &checks.config);
    if let Some(before) = state.passed_on.take() {
        let most = config.uncommitted_bytes_max;
        takes_on(node_index, before, queues.forwarded_bytes, most)?;
    }
    if step.elected().is_some() {
        state.led_with = queues.uncommitted_bytes;
    }
    if queues == state.queues {
        return Ok(());
    }
    state.queues = queues;
    let (queues, last) = without_last_membership(raft, queues);
    let peers = checks.ids.len() - 1;
    within(node_index, queues, (state.led_with, last), peers, config)
}

/// A membership change is exempt from the limit on uncommitted bytes. Returns `queues` without one
/// that ends the log, and the weight of the last other entry.
pub(crate) fn without_last_membership(raft: &Raft, mut queues: Queues) -> (Queues, usize) {
    let mut last = raft.entry(raft.last().index);
    if let Some(change) = last.filter(|it| it.payload.configuration().is_some()) {
        queues.uncommitted_bytes = queues.uncommitted_bytes.saturating_sub(change.weight());
        last = raft.entry(Index(change.id.index.0 - 1));
    }
    (queues, last.map_or(0, Entry::weight))
}

fn answers_are_bounded(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (configured, settings) = (checks.model.configured(), checks.model.settings());
    if apply.index < configured {
        return Ok(());
    }
    let count = apply.replica.store().answer_count();
    answers(apply.node_index, count, configured, apply.index, settings)
}

fn watches_are_bounded(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if !rest.replica.watches().has_work() {
        watches(rest.node_index, &rest.replica.queues())?;
    }
    if checks.records[rest.node_index].replaced {
        return Ok(());
    }
    slices(rest.node_index, rest.reading, checks.config.cold_slices_max)
}

fn saved_history_leaves_memory(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if !std::mem::take(&mut checks.records[rest.node_index].saved) {
        return Ok(());
    }
    let (store, checkpointed) = (rest.replica.store(), rest.replica.checkpointed().index);
    let through = checks.model.revision_at(checkpointed).unwrap_or_default();
    let (mut held, mut longest) = (0, 0);
    for slice in store.slices().take_while(|it| it.last_index.0 <= through) {
        longest = longest.max(slice.bytes);
        if store.event(slice.last_index).is_some() {
            held += slice.bytes;
        }
    }
    // Allow for the slice that crosses the limit, and for one closed since the checkpoint.
    let most = checks.config.history_hot_bytes as u64 + 2 * longest;
    hot(rest.node_index, held, most)
}

#[cfg(test)]
mod tests {
    use quorate_core::store::{Command, Operation};

    use super::super::{entries, id_of};
    use super::*;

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
    fn b1_b4_queues_over_their_limits() {
        let full = Queues {
            writes: 3,
            forwarded_bytes: 2_000 + WRITE_BYTES,
            reads: 4,
            watches: 5,
            unanswered: 0,
            watched_paths: 5,
            slices: 0,
            uncommitted_bytes: 1_000,
            held: 2 * HELD_MAX,
        };
        let seen = |of: Queues| within(0, of, (0, 64), 2, &config());
        assert_eq!(seen(full), Ok(()));
        assert_eq!(id_of(&seen(Queues { writes: 4, ..full })), "B1");
        let forwarded_bytes = full.forwarded_bytes + 1;
        let passed_on = Queues {
            forwarded_bytes,
            ..full
        };
        assert_eq!(id_of(&seen(passed_on)), "B1");
        assert_eq!(id_of(&seen(Queues { reads: 5, ..full })), "B4");
        assert_eq!(id_of(&seen(Queues { watches: 6, ..full })), "B4");
        let held = 2 * HELD_MAX + 1;
        assert_eq!(id_of(&seen(Queues { held, ..full })), "B1");
        let heavy = Queues {
            uncommitted_bytes: 1_001,
            ..full
        };
        assert_eq!(id_of(&seen(heavy)), "B1");
        let with = |led_with, last| within(0, heavy, (led_with, last), 2, &config());
        assert_eq!(with(1_001, 64), Ok(()), "it came to lead with as much");
        assert_eq!(with(0, 1_001), Ok(()), "it is one entry");
    }

    #[test]
    fn b1_b4_more_clients_that_wait_than_may() {
        assert_eq!(waiting(0, (3, 4), &config()), Ok(()));
        assert_eq!(id_of(&waiting(0, (4, 4), &config())), "B1");
        assert_eq!(id_of(&waiting(0, (3, 5), &config())), "B4");
    }

    #[test]
    fn b1_busy_below_the_limit() {
        let waits = Queues {
            writes: 2,
            forwarded_bytes: 600,
            ..Queues::default()
        };
        let may = |waits: Queues, bytes| may_refuse(&waits, bytes, &config());
        assert!(!may(waits, 400));
        assert!(may(waits, 401));
        assert!(may(Queues { writes: 3, ..waits }, 1));
        let forwarded_bytes = 0;
        let alone = Queues {
            forwarded_bytes,
            ..waits
        };
        assert!(!may(alone, 9_000));
        assert_eq!(took_in(0, false), Ok(()));
        assert_eq!(id_of(&took_in(0, true)), "B1");
    }

    #[test]
    fn b1_one_more_to_pass_on_than_fits() {
        let takes = |before, now| takes_on(0, before, now, 1_000);
        assert_eq!(takes(0, 3_000), Ok(()), "it is alone");
        assert_eq!(takes(600, 1_000), Ok(()));
        assert_eq!(takes(3_000, 3_000), Ok(()), "it was refused");
        assert_eq!(id_of(&takes(600, 1_001)), "B1");
    }

    #[test]
    fn d12_a_write_without_disk_space() {
        let mut entry = entries(1..=1).remove(0);
        assert_eq!(takes_in(0, &entry), Ok(()));
        let operation = Operation::Configure(Settings::default());
        let client = None;
        entry.payload = Payload::Command(
            Command {
                client,
                admitted: None,
                operation,
            }
            .into(),
        );
        assert_eq!(id_of(&takes_in(0, &entry)), "D12");
    }

    #[test]
    fn b4_retained_watches_and_history() {
        let seen = |unanswered, watched_paths| {
            let watches = 3;
            let queues = Queues {
                watches,
                unanswered,
                watched_paths,
                ..Queues::default()
            };
            id_of(&super::watches(0, &queues))
        };
        assert_eq!(seen(0, 3), "holds");
        assert_eq!(seen(1, 0), "B4");
        assert_eq!(seen(0, 4), "B4");
        assert_eq!(hot(0, 100, 100), Ok(()));
        assert_eq!(id_of(&hot(0, 101, 100)), "B4");
        assert_eq!(slices(0, 2, 2), Ok(()));
        assert_eq!(id_of(&slices(0, 3, 2)), "B4");
    }

    #[test]
    fn b4_answers_that_are_not_forgotten_and_refusals_without_need() {
        let settings = Settings {
            requests_max: 10,
            ..Settings::default()
        };
        let kept = |kept, applied| answers(0, kept, Index(300), Index(applied), &settings);
        assert_eq!(kept(20, 900), Ok(()));
        assert_eq!(id_of(&kept(21, 900)), "B4");
        assert_eq!(kept(54, 301), Ok(()), "256 with each entry");
        assert_eq!(id_of(&kept(55, 301)), "B4");
        assert_eq!(refused(0, "watches", 4, 4), Ok(()));
        assert_eq!(refused(0, "watches", 3, 4), Ok(()), "some stay free");
        assert_eq!(id_of(&refused(0, "watches", 2, 4)), "B4");
    }
}
