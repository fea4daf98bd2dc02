//! Replays the corpora. These are unit tests, because an integration test in `fuzz/tests` would
//! make cargo link every libFuzzer program too.

mod corpus;
mod mutations;
