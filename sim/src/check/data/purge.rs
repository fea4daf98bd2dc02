//! Checks that members finish a purge, and then have no purged value in memory or on disk (A8).

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use quorate_core::raft::Payload;
use quorate_core::replica::PurgeStage;
use quorate_core::store::{Refusal, Row, RowKey, Value};
use quorate_core::{Index, Replica};

use crate::check::hooks::rule::{Apply, Rules};
use crate::check::{Checks, Verdict, ensure};
use crate::env::tables::Tables;
use crate::marks::Mark;

pub(in crate::check) const RULES: Rules = Rules {
    apply: &[purged_revisions_are_gone],
    ..Rules::NONE
};

const PREFIX_BYTES: usize = 8;

/// A shorter name could be in a file by chance.
const NAME_BYTES_MIN: usize = 5;

/// The store may purge more than the model, because it removes history in whole slices.
fn purged_revisions_are_gone(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store) = (apply.node_index, apply.replica.store());
    let purge = checks.model.v3.purge(apply.index);
    let (index, revision) = (purge.index, purge.revision);
    let is_purged = match store.last_purge() {
        Some(it) => it.index == index && it.revision >= revision && store.v3_floor() > it.revision,
        None => revision == 0,
    };
    ensure(is_purged, "A8", &[node_index], || {
        let (purge, floor) = (store.last_purge(), store.v3_floor());
        format!(
            "n{node_index} has {purge:?} and the floor {floor}; expected revision {revision} \
             purged at {index}"
        )
    })
}

fn find_entry(entries: &BTreeMap<Vec<u8>, Index>, bytes: &[u8]) -> Option<Index> {
    // Zero bytes can be skipped: an encoded entry begins with its term, which is never zero.
    let starts = (0..bytes.len()).filter(|&at| bytes[at] != 0);
    starts.map(|at| &bytes[at..]).find_map(|tail| {
        let prefix = tail.get(..PREFIX_BYTES)?;
        let mut candidates = entries.range::<[u8], _>((Included(prefix), Unbounded));
        let (entry, &index) = candidates.next()?;
        tail.starts_with(entry).then_some(index)
    })
}

impl Checks {
    pub(crate) fn on_log_rotated(&mut self, node_index: usize, last: Index, segment: u64) {
        self.machines[node_index]
            .wal_usage
            .on_rotation(last, segment);
    }

    /// Checks a member in the last stage of the purge at `index`, in which only the files of its
    /// `tables` remain to be merged.
    pub(crate) fn check_purged(
        &mut self,
        node_index: usize,
        index: Index,
        replica: &Replica,
        tables: &Tables,
        segments: &[(String, Vec<u8>)],
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        self.model.marks.add(Mark::Purged);
        let require_gone = |is_gone: bool, remnant: String| {
            ensure(is_gone, "A8", &[node_index], || {
                format!("n{node_index} finishes the purge at {index}, but keeps {remnant}")
            })
        };
        let start = replica.raft().log_start().index;
        require_gone(start >= index, format!("the log after {start} in memory"))?;
        let checkpointed = tables.applied.index;
        require_gone(
            checkpointed >= index,
            format!("the checkpoint at {checkpointed}"),
        )?;
        let stale_row = tables.rows.iter().find_map(|(key, row)| {
            let row = Row::decode(&RowKey::decode(key)?, row)?;
            self.is_purged(index, &row).then_some(row)
        });
        require_gone(stale_row.is_none(), format!("{stale_row:?}"))?;
        // No WAL file may still contain a command that was committed up to the purge.
        let commands = self.ledger.iter().filter(|it| it.id.index <= index);
        let commands = commands.filter(|it| matches!(it.payload, Payload::Command(_)));
        let encode = |entry| postcard::to_allocvec(&entry).expect("an entry encodes");
        let entries = commands
            .map(|it| (encode(it.entry()), it.id.index))
            .collect();
        segments.iter().try_for_each(|(name, bytes)| {
            let found = find_entry(&entries, bytes);
            require_gone(found.is_none(), format!("the entry {found:?} in {name}"))
        })
    }

    /// The key names that no file of history may contain after the purge at `index`.
    pub(crate) fn purged_names(&self, index: Index) -> Vec<&Value> {
        let cleared_through = self.model.cleared_through(index);
        let keys = self.sliced_keys.iter();
        let (purged, kept): (Vec<_>, Vec<_>) =
            keys.partition(|(_, last)| last.0 <= cleared_through);
        // An index stores most keys without their start.
        let is_telling = |name: &&Value| {
            name.len() >= NAME_BYTES_MIN && !kept.iter().any(|(other, _)| other.ends_with(name))
        };
        purged
            .into_iter()
            .map(|(name, _)| name)
            .filter(is_telling)
            .collect()
    }

    fn is_purged(&self, index: Index, row: &Row) -> bool {
        let cleared_through = self.model.cleared_through(index);
        if let Row::Answer(answer) = row {
            let v2_index_at_purge = self.model.revision_at(index).unwrap_or(0);
            // A response from before the purge can hold an old value in its event or its error. An
            // event at the root is only a placeholder, and `Expired` is the redacted form.
            return match &answer.outcome {
                Ok(Some(event)) => {
                    !event.path.is_root() && event.id.revision.0 <= v2_index_at_purge
                }
                Ok(None) => false,
                Err(error) => answer.at <= index && error.reason != Refusal::Expired,
            };
        }
        matches!(row, Row::Event(event) if event.id.revision.0 <= cleared_through)
            || matches!(row, Row::Slice(info) if info.id.revision.0 <= cleared_through)
            || matches!(row, Row::Tombstone(_))
    }

    /// A long healthy member has finished its purge, unless it waits to retry a checkpoint.
    pub(crate) fn check_purge_finished(&self, node_index: usize, replica: &Replica) -> Verdict {
        let stage = replica.purge_stage();
        let is_exempt = !self.enabled || self.records[node_index].maintenance.is_failing();
        let is_done = stage == PurgeStage::Done;
        ensure(is_done || is_exempt, "A8", &[node_index], || {
            format!("n{node_index} does not finish its purge; it is at the stage {stage:?}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a8_an_entry_is_found_at_any_offset_but_not_in_part() {
        let entries = BTreeMap::from([(b"the first entry".to_vec(), Index(1))]);
        assert_eq!(
            find_entry(&entries, b"\0xthe first entry\0"),
            Some(Index(1))
        );
        assert_eq!(find_entry(&entries, b"\0xthe first entr\0y"), None);
    }
}
