//! X1: a seed always produces the same run.

use super::{Verdict, ensure};

/// Compares the trace hashes of two runs of one seed.
///
/// # Errors
/// Fails with X1 if they differ.
pub fn equal(first: u128, second: u128) -> Verdict {
    ensure(first == second, "X1", &[], || {
        format!("two runs of one seed have the hashes {first:032x} and {second:032x}")
    })
}

#[cfg(test)]
mod tests {
    use super::super::id_of;
    use super::*;

    #[test]
    fn x1_two_runs_that_differ() {
        assert_eq!(equal(3, 3), Ok(()));
        assert_eq!(id_of(&equal(3, 4)), "X1");
    }
}
