//! The kinds of fault, and the schedule that decides when each one is injected.

pub mod catalog;
pub mod kind;
pub mod schedule;
