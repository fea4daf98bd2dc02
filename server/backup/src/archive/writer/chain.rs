//! Checks that the listed objects form a chain without gaps from a base to the latest state. An
//! object is trusted if this process has written or read it, and the listing shows it unchanged.

use std::collections::BTreeMap;

use super::log::{can_follow, is_forced_index_bump};
use crate::archive::{Catalog, Object};

const CHECK_OBJECTS_MAX: usize = 256;

/// `(Object::order(), bytes, version)`. An object that was overwritten gets another key, and is
/// therefore read again.
type Key = ((u64, u64, Option<u64>), u64, u64);

const fn key(object: &Object) -> Key {
    (object.order(), object.bytes, object.version)
}

#[derive(Debug, PartialEq, Eq)]
enum Condition {
    Written,
    Checked,
    Defective(String),
}

#[derive(Debug)]
pub(super) enum ChainStatus {
    Unchecked(Vec<Object>),
    /// Trusted objects lead from the full backup `base` to the last listed state, `end`.
    Intact {
        base: Object,
        end: Object,
    },
    /// Objects follow a gap, but the listing may have missed one that was being written. The caller
    /// must list again.
    Inconclusive,
    Broken(String),
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    /// The objects since the last intact base.
    known: BTreeMap<Key, Condition>,
}

impl Chain {
    pub(super) fn record_written(&mut self, object: &Object) {
        self.known.insert(key(object), Condition::Written);
    }

    pub(super) fn record_checked(&mut self, object: &Object, defect: Option<String>) {
        let condition = defect.map_or(Condition::Checked, Condition::Defective);
        self.known.entry(key(object)).or_insert(condition);
    }

    pub(super) fn forget_before(&mut self, base: &Object) {
        self.known
            .retain(|((index, ..), ..), _| *index >= base.index());
    }

    /// Follows the chain from the newest usable full backup. All objects up to the index
    /// `stored_through` were stored before the listing began, so the chain must reach at least that
    /// far.
    pub(super) fn examine(&self, catalog: &Catalog, stored_through: u64) -> ChainStatus {
        let Some(&base) = catalog.fulls().rfind(|it| self.defect(it).is_none()) else {
            let defect = catalog.fulls().next_back().and_then(|it| self.defect(it));
            return ChainStatus::Broken(defect.unwrap_or("there is no full backup").to_owned());
        };
        let (mut end, mut unchecked) = (base, Vec::new());
        for object in catalog.since(base.index()) {
            // If the cluster restarts from older disks, two writer processes can store different
            // histories in one timeline. Each would notice at its next listing, but both may stop
            // before that. So check that each name's state can follow the previous one.
            if !can_follow(&end.mark, &object.mark) {
                return ChainStatus::Broken(format!("{end} and {object} are of two histories"));
            }
            let condition = self.known.get(&key(object));
            // Archives from an earlier release can have a log that continues across
            // `--force-new-cluster`, which raises the v2 index outside the log. Such a log cannot
            // be replayed, so an object with that jump does not extend the chain.
            let is_suspect = condition != Some(&Condition::Written)
                && is_forced_index_bump(end.mark.v2_index, object.mark.v2_index);
            if object.continues(end.index()) && self.defect(object).is_none() && !is_suspect {
                end = *object;
                if condition.is_none() {
                    unchecked.push(*object);
                }
            }
        }
        let next = catalog.since(end.index().saturating_add(1)).first();
        if end.index() < stored_through {
            let missing = || format!("no usable object continues {end}");
            let defect = next.and_then(|it| self.defect(it));
            return ChainStatus::Broken(defect.map_or_else(missing, str::to_owned));
        }
        unchecked.truncate(CHECK_OBJECTS_MAX);
        match next {
            _ if !unchecked.is_empty() => ChainStatus::Unchecked(unchecked),
            Some(_) => ChainStatus::Inconclusive,
            None => ChainStatus::Intact { base, end },
        }
    }

    fn defect(&self, object: &Object) -> Option<&str> {
        match self.known.get(&key(object))? {
            Condition::Written | Condition::Checked => None,
            Condition::Defective(reason) => Some(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::{Mark, Timeline};

    #[test]
    fn objects_of_two_histories_are_no_chain() {
        // Each object's start, last index and term.
        for (objects, is_intact) in [
            ([(None, 5, 8), (Some(4), 6, 8), (Some(6), 7, 9)], true),
            ([(None, 5, 8), (Some(4), 5, 9), (Some(5), 7, 9)], false),
            ([(None, 4, 8), (Some(4), 5, 9), (Some(4), 6, 8)], false),
        ] {
            let objects = objects.map(|(after, index, term)| {
                let mark = Mark::parse(&format!("{index}-{term}-0-0-0-0")).unwrap();
                Object::new(Timeline::new(1, 1), after, mark)
            });
            let mut chain = Chain::default();
            for object in &objects {
                chain.record_checked(object, None);
            }
            let status = chain.examine(&Catalog::new(objects[0].timeline, objects.into()), 0);
            match status {
                ChainStatus::Intact { .. } => assert!(is_intact, "{objects:?}"),
                ChainStatus::Broken(_) => assert!(!is_intact, "{objects:?}"),
                ChainStatus::Unchecked(_) | ChainStatus::Inconclusive => panic!("{status:?}"),
            }
        }
    }
}
