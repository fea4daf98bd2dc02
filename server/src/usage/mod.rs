//! Shows what fills the store (`du`) and who loads a member (`top`).
//!
//! This module is public only for `quoratectl`, and may change in any release.

mod activity;
mod facts;
mod leases;
mod names;
mod report;
mod rules;
mod space;
mod table;

pub(crate) use activity::{Activity, FRAME, Interval, KEPT, Vitals};
pub(crate) use facts::{Facts, Name, Outcome, Traced};
pub(crate) use names::{escape, rule_label};
pub use report::{Report, Row, Summary};
pub use rules::RuleUse;
pub use space::{Breakdown, Entry, HistorySpace, Space, SpaceQuery, Tally};
pub(crate) use table::Latencies;
