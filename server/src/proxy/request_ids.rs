//! Assigns IDs to forwarded writes, so that members can deduplicate retries.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use http::HeaderValue;

use crate::random;

/// Numbers writes, for as long as the process runs.
#[derive(Debug)]
pub(super) struct Numbers {
    session: u64,
    given: Mutex<Given>,
}

#[derive(Debug, Default)]
struct Given {
    last: u64,
    /// Those of writes that may be sent again.
    open: BTreeSet<u64>,
}

/// The number of one write. Once it is dropped, members may forget how that one ended.
#[derive(Debug)]
pub(super) struct Number {
    numbers: Arc<Numbers>,
    sequence: u64,
}

impl Numbers {
    pub(super) fn new() -> Self {
        Self {
            session: u64::from_le_bytes(random::bytes()),
            given: Mutex::default(),
        }
    }

    /// The next number, and what members are told of it.
    pub(super) fn next(self: &Arc<Self>) -> (Number, HeaderValue) {
        let mut given = self.given();
        given.last += 1;
        let sequence = given.last;
        given.open.insert(sequence);
        let oldest = given.open.first().expect("just inserted");
        let name = format!("{}:{sequence}:{}", self.session, oldest - 1);
        drop(given);
        let numbers = Arc::clone(self);
        let name = HeaderValue::try_from(name).expect("digits");
        (Number { numbers, sequence }, name)
    }

    fn given(&self) -> MutexGuard<'_, Given> {
        self.given.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Number {
    fn drop(&mut self) {
        self.numbers.given().open.remove(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_nobody_sends_again_is_done_for() {
        let numbers = Arc::new(Numbers::new());
        let next = || {
            let (number, name) = numbers.next();
            let name = name.to_str().expect("digits").to_owned();
            let (session, rest) = name.split_once(':').expect("three numbers");
            assert_eq!(session, numbers.session.to_string());
            (number, rest.to_owned())
        };
        let (first, name) = next();
        assert_eq!(name, "1:0");
        let (second, name) = next();
        assert_eq!(name, "2:0");
        drop(second);
        let (_third, name) = next();
        assert_eq!(name, "3:0");
        drop(first);
        assert_eq!(next().1, "4:2");
    }
}
