//! Tests of how a member starts, on folders from `quoratectl init`, with TLS.

mod addresses;
mod directories;
mod environment;
mod first_start;
mod folders;
mod life;
mod recoveries;
