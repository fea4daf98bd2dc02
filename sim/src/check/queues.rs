//! B1, B4, D12: queues stay within the limits of [`Config`] and [`Settings`].

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::{Content, Operation, Put, Settings};
use quorate_core::{Config, Index, Queues};

use super::rule::{Apply, Rest, Rules, Step};
use super::v3::request::{adds_data, call_in};
use super::{Checks, Verdict, ensure};

pub(super) const RULES: Rules = Rules {
    step: &[full_leaders_refuse, queues_are_bounded],
    apply: &[answers_are_bounded],
    rest: &[watches_are_bounded, saved_history_leaves_memory],
    ..Rules::NONE
};

/// Messages that may wait for a disk, for each peer. No limit names them, but they are all
/// different: a pre-vote, a vote, two answers to each, and two to appends, proposals and questions.
const HELD_MAX: usize = 12;

/// No write of a client weighs as much.
const WRITE_BYTES: usize = 8 << 10;

/// What waits in a member; it `led_with` so much that was not committed when it became leader, and
/// its last entry weighs `last`. `peers` others are members.
///
/// # Errors
/// B1: too many writes wait, too much is not committed, too many messages wait for the disk. B4:
/// too many questions, too many watches.
pub fn within(
    seat: usize,
    queues: Queues,
    (led_with, last): (usize, usize),
    peers: usize,
    config: &Config,
) -> Verdict {
    // What came from older terms cannot be refused any more, and an entry of any size goes alone.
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
    for (id, what, many, most) in limits {
        ensure(many <= most, id, &[seat], || {
            format!("n{seat} has {many} {what}; the limit is {most}")
        })?;
    }
    Ok(())
}

/// So many `writes` and `reads` of clients wait for an answer of `seat`, as these know.
///
/// # Errors
/// B1: too many writes. B4: too many questions.
pub fn waiting(seat: usize, (writes, reads): (usize, usize), config: &Config) -> Verdict {
    ensure(writes <= config.proposals_max, "B1", &[seat], || {
        format!(
            "{writes} writes wait at n{seat}; the limit is {}",
            config.proposals_max
        )
    })?;
    ensure(reads <= config.reads_max, "B4", &[seat], || {
        format!(
            "{reads} reads wait at n{seat}; the limit is {}",
            config.reads_max
        )
    })
}

/// `seat` took in a write, and has `now` so many bytes to pass on; `before` that it had others.
///
/// # Errors
/// B1: they are more than the `most` that may wait, and not a single write.
pub fn takes_on(seat: usize, before: usize, now: usize, most: usize) -> Verdict {
    let fits = now <= before || before == 0 || now <= most;
    ensure(fits, "B1", &[seat], || {
        format!("the forward queue of n{seat} grew from {before} to {now} bytes; limit {most}")
    })
}

/// `seat` is asked for a write of so many bytes, and `waits` has it wait already: whether it may
/// say that it is too busy.
#[must_use]
pub fn may_refuse(waits: &Queues, bytes: usize, config: &Config) -> bool {
    let is_over = |others: usize| others > 0 && others + bytes > config.uncommitted_bytes_max;
    // Some places may be held free.
    waits.writes >= config.proposals_max - config.proposals_max / 4
        || is_over(waits.forwarded_bytes)
        || is_over(waits.uncommitted_bytes)
}

/// `seat` says that it is too busy for a write, and its queues were `free`.
///
/// # Errors
/// B1.
pub fn took_in(seat: usize, free: bool) -> Verdict {
    ensure(!free, "B1", &[seat], || {
        format!("n{seat} rejects a write as busy although it has capacity")
    })
}

/// `seat` leads, was told that its disk is full, and has put this into its log since.
///
/// # Errors
/// D12: a write that adds data, other than a member announcement or a refresh.
pub fn takes_in(seat: usize, entry: &Entry) -> Verdict {
    let Payload::Command(command) = &entry.payload else {
        return Ok(());
    };
    let is_write = match call_in(command) {
        Some(call) => adds_data(&call.request),
        None => !matches!(
            command.operation,
            Operation::Delete(_)
                | Operation::Publish(_)
                | Operation::Put(Put {
                    content: Content::Kept,
                    ..
                })
        ),
    };
    ensure(!is_write, "D12", &[seat], || {
        format!("leader n{seat} accepts {} with a full disk", entry.id)
    })
}

/// A member says that it is too busy for a question, or for a watch: `open` others are.
///
/// # Errors
/// B4: they are fewer than the limit, of which some may be held free.
pub fn refused(seat: usize, what: &str, open: usize, most: usize) -> Verdict {
    ensure(open >= most - most / 4, "B4", &[seat], || {
        format!("n{seat} reports busy with only {open} of {most} {what}")
    })
}

/// `seat` has nothing left to do, and this waits in it.
///
/// # Errors
/// B4: it remembers watches that are gone.
pub fn watches(seat: usize, queues: &Queues) -> Verdict {
    let Queues {
        watches,
        unanswered,
        watched_paths,
        ..
    } = *queues;
    let is_tidy = unanswered == 0 && watched_paths <= watches;
    ensure(is_tidy, "B4", &[seat], || {
        format!("n{seat} leaks closed watches: {queues:?}")
    })
}

/// A checkpoint of `seat` is durable, and memory holds so many bytes of the history on disk.
///
/// # Errors
/// B4: that is more than it may.
pub fn hot(seat: usize, held: u64, most: u64) -> Verdict {
    ensure(held <= most, "B4", &[seat], || {
        format!("n{seat} caches {held} bytes of persisted history; the limit is {most}")
    })
}

/// `seat` reads so many slices of history at once.
///
/// # Errors
/// B4: more than it may.
pub fn slices(seat: usize, reading: usize, most: usize) -> Verdict {
    ensure(reading <= most, "B4", &[seat], || {
        format!("n{seat} reads {reading} slices of history; it may hold {most}")
    })
}

/// A member keeps so many answers for retries. It has `applied` the log so far, and learned at
/// `configured` how many it may keep: what is over goes a bounded number at a time.
///
/// # Errors
/// B4: too many.
pub fn answers(
    seat: usize,
    kept: usize,
    configured: Index,
    applied: Index,
    settings: &Settings,
) -> Verdict {
    let entries = applied.0.saturating_sub(configured.0);
    let gone = entries.saturating_mul(Settings::FORGOTTEN_PER_ENTRY_MAX as u64);
    // One more with each entry before that, at most. Numbered requests have a limit of their own.
    let most = settings.requests_max.max(configured.0.saturating_sub(gone));
    let most = most.saturating_add(settings.requests_max);
    ensure(kept as u64 <= most, "B4", &[seat], || {
        format!("n{seat} caches {kept} responses {entries} entries after applying {settings:?}")
    })
}

fn full_leaders_refuse(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (raft, state) = (step.replica.raft(), &checks.seats[step.seat]);
    if !step.still_leads() || !state.full {
        return Ok(());
    }
    state
        .new_entries(raft)
        .try_for_each(|entry| takes_in(step.seat, entry))
}

fn queues_are_bounded(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (seat, raft, queues) = (step.seat, step.replica.raft(), step.replica.queues());
    let (state, config) = (&mut checks.seats[seat], &checks.config);
    if let Some(before) = state.passed_on.take() {
        let most = config.uncommitted_bytes_max;
        takes_on(seat, before, queues.forwarded_bytes, most)?;
    }
    if step.elected().is_some() {
        state.led_with = queues.uncommitted_bytes;
    }
    if queues == state.queues {
        return Ok(());
    }
    state.queues = queues;
    let last = raft.entry(raft.last().index).map_or(0, Entry::weight);
    let peers = checks.ids.len() - 1;
    within(seat, queues, (state.led_with, last), peers, config)
}

fn answers_are_bounded(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (configured, settings) = (checks.model.configured(), checks.model.settings());
    if apply.index < configured {
        return Ok(());
    }
    let count = apply.replica.store().answer_count();
    answers(apply.seat, count, configured, apply.index, settings)
}

fn watches_are_bounded(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if !rest.replica.watches().has_work() {
        watches(rest.seat, &rest.replica.queues())?;
    }
    if checks.seats[rest.seat].replaced {
        return Ok(());
    }
    slices(rest.seat, rest.reading, checks.config.cold_slices_max)
}

fn saved_history_leaves_memory(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if !std::mem::take(&mut checks.seats[rest.seat].saved) {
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
    // One may be the last to leave, one may have been closed since.
    let most = checks.config.history_hot_bytes as u64 + 2 * longest;
    hot(rest.seat, held, most)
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
    fn b1_busy_with_room() {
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
    fn d12_a_write_that_there_is_no_room_for() {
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
    fn b4_what_stays_of_watches_and_history() {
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
