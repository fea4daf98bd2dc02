//! Tests of how a member starts, on folders from `quoratectl init`, with TLS.

mod addresses;
mod directories;
mod folders;
mod recoveries;
