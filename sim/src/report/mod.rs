//! Presentation of a finished run.

pub mod diagram;
