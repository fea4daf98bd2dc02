//! Tests of the v2 store and its watches, without a replica. `sim/tests/long/store` compares them
//! with the reference model.

mod rows;
mod scripts;
