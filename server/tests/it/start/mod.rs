//! Tests of how a member starts, on folders from `quoratectl init`, with TLS.

mod addresses;
mod directories;
mod environment;
mod folders;
mod life;
mod recoveries;
