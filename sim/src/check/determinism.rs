//! Checks that a seed always produces the same run (X1).

use super::{Verdict, ensure};

/// X1: two runs of one seed have the same trace hash.
pub fn check_hashes_equal(first: u128, second: u128) -> Verdict {
    ensure(first == second, "X1", &[], || {
        format!("two runs of one seed have the hashes {first:032x} and {second:032x}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::id_of;

    #[test]
    fn x1_two_runs_of_a_seed_have_the_same_hash() {
        assert_eq!(check_hashes_equal(3, 3), Ok(()));
        assert_eq!(id_of(&check_hashes_equal(3, 4)), "X1");
    }
}
