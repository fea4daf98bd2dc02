//! Formats core's released `Input` and `Output` types as trace lines.
#![allow(missing_docs, reason = "hidden aliases of documented items")]

use quorate_core::{Input, Output};

use crate::trace::log::{input_line, output_line};

#[must_use]
pub fn describe_input(node_index: usize, input: &Input) -> String {
    match input.clone().try_into() {
        Ok(input) => input_line(node_index, &input),
        // A leadership transfer without a request ID has no counterpart in today's `Input`.
        Err(_) => format!("n{node_index} < {input:?}"),
    }
}

#[must_use]
pub fn describe(node_index: usize, output: &Output) -> String {
    output_line(node_index, &output.clone().into())
}
