//! Tests of the v2 store and its watches, without a replica.

mod against_model;
mod model;
mod rows;
mod scripts;
mod strategies;
