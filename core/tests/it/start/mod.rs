//! Tests of the decision how to start.

mod combinations;
mod operator;
mod sites;
