//! Released functions of `trace::log`, which take core's released inputs and outputs.
#![allow(missing_docs, reason = "hidden aliases of documented items")]

use quorate_core::{Input, Output};

use crate::trace::log::{input_line, output_line};

#[must_use]
pub fn describe_input(node_index: usize, input: &Input) -> String {
    match input.clone().try_into() {
        Ok(input) => input_line(node_index, &input),
        Err(_) => format!("n{node_index} < {input:?}"),
    }
}

#[must_use]
pub fn describe(node_index: usize, output: &Output) -> String {
    output_line(node_index, &output.clone().into())
}
