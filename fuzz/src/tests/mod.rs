//! Unit tests, because an integration test would make cargo link every libFuzzer program too.

mod corpus;
mod mutations;
