//! Replays the corpora. For tests in `fuzz/tests`, cargo would also link every libFuzzer program.

mod corpus;
mod mutations;
