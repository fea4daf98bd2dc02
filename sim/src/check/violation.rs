//! The result type of all checkers.

use std::fmt;

/// A property that does not hold, and the facts in conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The property's ID, as listed in `promises.txt`.
    pub id: &'static str,
    /// The indexes of the nodes involved.
    pub nodes: Vec<usize>,
    /// The facts in conflict.
    pub what: String,
}

impl Violation {
    /// Creates a violation of property `id`.
    #[must_use]
    pub(crate) fn new(id: &'static str, nodes: &[usize], what: String) -> Self {
        Self {
            id,
            nodes: nodes.to_vec(),
            what,
        }
    }

    /// The property in one sentence.
    pub(crate) fn promise(&self) -> Option<&'static str> {
        let mut rows = include_str!("promises.txt")
            .lines()
            .filter_map(|it| it.split_once(' '));
        rows.find_map(|(id, promise)| (id == self.id).then(|| promise.trim_start()))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.id, self.what)
    }
}

/// Whether a property holds.
pub type Verdict = Result<(), Violation>;

/// Fails with `id` unless `holds`.
pub fn ensure(
    holds: bool,
    id: &'static str,
    nodes: &[usize],
    description: impl FnOnce() -> String,
) -> Verdict {
    if holds {
        Ok(())
    } else {
        Err(Violation::new(id, nodes, description()))
    }
}
