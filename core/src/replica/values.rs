//! Requests the cold values that the replica itself needs, and takes them when they are read.
//!
//! Each *purpose* has at most one request in flight, so none waits behind another. A client's read
//! is not among them: its reply has the references, and its own thread reads the values.

use alloc::vec::Vec;

use super::{Output, Replica};
use crate::store::{ColdKeys, Unreadable, Value, ValueRef, ValueSource};
use crate::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// The operands of the entries in the log.
    Log,
    /// Those of the writes that this member has yet to propose.
    Writes,
    /// The events of v2 watches.
    Watches,
    Cache,
}

const PURPOSES: [Purpose; 4] = [
    Purpose::Log,
    Purpose::Writes,
    Purpose::Watches,
    Purpose::Cache,
];

/// Whether each purpose has a request in flight.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ValueReads([bool; PURPOSES.len()]);

/// The content of [`Output::ReadValues`].
#[derive(Clone, Debug)]
pub struct ValueRequest {
    purpose: Purpose,
    keys: ColdKeys,
    source: ValueSource,
}

/// The content of [`Input::ValuesRead`](super::Input::ValuesRead).
#[derive(Clone, Debug)]
pub struct ValueResponse {
    request: ValueRequest,
    values: Vec<Result<Value, Unreadable>>,
}

impl ValueRequest {
    /// The values to read.
    #[must_use]
    pub fn references(&self) -> &[ValueRef] {
        &self.keys.references
    }

    /// Reads the values. Blocks.
    #[must_use]
    pub fn serve(self) -> ValueResponse {
        let values = self.source.read(self.references());
        ValueResponse {
            request: self,
            values,
        }
    }
}

impl Replica {
    /// The next request that is due.
    pub(super) fn request_values(&mut self, now: Instant) -> Option<Output> {
        if self.store.cold_key_count() == 0
            && !self.operands.is_waiting()
            && !self.operands.has_writes()
            && !self.watches.awaits_values()
        {
            return None;
        }
        for purpose in PURPOSES {
            if self.value_reads.0[purpose as usize] {
                continue;
            }
            let count_max = self.store.thresholds.value_batch_max;
            let keys = match purpose {
                Purpose::Log => self.find_log_operands(now),
                Purpose::Writes => self.find_write_operands(now),
                Purpose::Watches => self.watches.wanted_values(count_max),
                Purpose::Cache => self.store.still_cold(&self.cache.take_wanted()),
            };
            if !keys.is_empty() {
                self.value_reads.0[purpose as usize] = true;
                let source = self.store.source().clone();
                return Some(Output::ReadValues(ValueRequest {
                    purpose,
                    keys,
                    source,
                }));
            }
        }
        None
    }

    pub(super) fn on_values_read(&mut self, now: Instant, response: ValueResponse) {
        let ValueResponse { request, values } = response;
        let ValueRequest {
            purpose,
            keys,
            source,
        } = request;
        self.value_reads.0[purpose as usize] = false;
        // A snapshot has deleted the files of its predecessor, so such a failure says nothing.
        let failures = keys.references.iter().zip(&values);
        let failures = failures.filter_map(|(&at, it)| Some((at, it.as_ref().err()?.clone())));
        let failures = failures.filter(|_| !source.is_replaced()).collect();
        if purpose == Purpose::Watches {
            let reason = source.end_reason();
            return self.watches.values_read(&keys.references, values, reason);
        }
        self.store.fill(&keys, values);
        match purpose {
            Purpose::Log => self.on_log_operands(now, &failures),
            Purpose::Writes => self.on_write_operands(now, &failures),
            Purpose::Watches | Purpose::Cache => {}
        }
    }

    pub(super) const fn is_filling_cache(&self) -> bool {
        self.value_reads.0[Purpose::Cache as usize]
    }
}
