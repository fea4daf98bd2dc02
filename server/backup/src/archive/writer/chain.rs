//! Finds out whether the listed objects lead from a full backup to the latest state.
//!
//! An object counts if this process has written or read it, and the listing shows it unchanged.

use std::collections::BTreeMap;

use super::log::is_jump;
use crate::archive::{Catalog, Object};

/// The most objects that one action reads.
const CHECK_OBJECTS_MAX: usize = 256;

/// An object's place in the catalog, its size and its version.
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
pub(super) enum Finding {
    /// These objects must be read first.
    Unchecked(Vec<Object>),
    Intact {
        base: Object,
        end: Object,
    },
    /// The listing may have missed an object that was being written.
    Unclear,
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

    /// `settled` is an index up to which all objects were stored before the listing began.
    pub(super) fn examine(&self, catalog: &Catalog, settled: u64) -> Finding {
        let Some(&base) = catalog.fulls().rfind(|it| self.defect(it).is_none()) else {
            let defect = catalog.fulls().next_back().and_then(|it| self.defect(it));
            return Finding::Broken(defect.unwrap_or("there is no full backup").to_owned());
        };
        let (mut end, mut unchecked) = (base, Vec::new());
        for object in catalog.since(base.index()) {
            let condition = self.known.get(&key(object));
            // An earlier release stored the log across a forced recovery, which breaks the replay.
            let is_suspect = condition != Some(&Condition::Written)
                && is_jump(end.mark.v2_index, object.mark.v2_index);
            if object.continues(end.index()) && self.defect(object).is_none() && !is_suspect {
                end = *object;
                unchecked.extend(condition.is_none().then_some(*object));
            }
        }
        let next = catalog.since(end.index().saturating_add(1)).first();
        if end.index() < settled {
            let missing = || format!("no usable object continues {end}");
            let defect = next.and_then(|it| self.defect(it));
            return Finding::Broken(defect.map_or_else(missing, str::to_owned));
        }
        unchecked.truncate(CHECK_OBJECTS_MAX);
        match next {
            _ if !unchecked.is_empty() => Finding::Unchecked(unchecked),
            Some(_) => Finding::Unclear,
            None => Finding::Intact { base, end },
        }
    }

    fn defect(&self, object: &Object) -> Option<&str> {
        match self.known.get(&key(object))? {
            Condition::Written | Condition::Checked => None,
            Condition::Defective(reason) => Some(reason),
        }
    }
}
