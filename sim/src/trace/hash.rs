//! The trace hash over every event's kind, place, time and payload.

use std::fmt;

use xxhash_rust::xxh3::Xxh3;

use crate::env::clock::Time;

/// A replica submits a write to its disk. This kind and the following ones are not queue events,
/// whose kinds have lower numbers.
pub(crate) const PERSIST: u8 = 100;
/// A replica sends a message.
pub(crate) const SEND: u8 = 101;
/// A replica delivers an event to watches.
pub(crate) const NOTIFY: u8 = 102;
/// A member's process ends.
pub(crate) const PROCESS_END: u8 = 103;
/// A replica responds to a request.
pub(crate) const RESPONSE: u8 = 104;
/// The bootstrap simulation has run.
pub(crate) const BOOTSTRAP: u8 = 105;
/// A client that is subject to permissions acts, or a server task that handles its call.
pub(crate) const SESSION: u8 = 140;
pub(crate) const STORAGE: u8 = 141;

/// The hash of a run so far. Equal runs have equal hashes, however checked or logged (X5).
pub(crate) struct Trace {
    hasher: Xxh3,
    steps: u64,
}

impl Trace {
    /// Creates an empty trace.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self {
            hasher: Xxh3::with_seed(0),
            steps: 0,
        }
    }

    /// Adds an event of `kind` at `node` to the hash.
    pub(crate) fn event(&mut self, now: Time, kind: u8, node: u64, payload: u64) {
        self.steps += 1;
        let mut bytes = [0; 25];
        bytes[0] = kind;
        bytes[1..9].copy_from_slice(&now.0.to_le_bytes());
        bytes[9..17].copy_from_slice(&node.to_le_bytes());
        bytes[17..].copy_from_slice(&payload.to_le_bytes());
        self.hasher.update(&bytes);
    }

    /// The number of events so far.
    #[must_use]
    pub(crate) const fn steps(&self) -> u64 {
        self.steps
    }

    /// The hash.
    #[must_use]
    pub(crate) fn hash(&self) -> u128 {
        self.hasher.digest128()
    }
}

impl Default for Trace {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({} events, {:032x})", self.steps, self.hash())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_of_an_event_changes_the_hash() {
        let hash = |time, kind, node, payload| {
            let mut trace = Trace::new();
            trace.event(Time(time), kind, node, payload);
            trace.hash()
        };
        let all = [
            hash(1, 1, 1, 1),
            hash(2, 1, 1, 1),
            hash(1, 2, 1, 1),
            hash(1, 1, 2, 1),
            hash(1, 1, 1, 2),
        ];
        assert_eq!(std::collections::BTreeSet::from(all).len(), all.len());
    }
}
