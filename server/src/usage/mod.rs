//! Counts who loads a member, for `top`.
//!
//! This module may change in any release.

mod activity;
mod facts;
mod leases;
mod report;
mod table;

pub(crate) use activity::{Activity, FRAME, Interval, KEPT, Vitals};
pub(crate) use facts::{Facts, Name, Outcome, Traced};
pub(crate) use quorate_health::usage::{
    Breakdown, HistorySpace, Report, RuleUse, Space, SpaceQuery, Tally,
};
pub(crate) use quorate_health::usage::{escape, rule_label};
pub(crate) use table::Latencies;
