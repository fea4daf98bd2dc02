//! The reports of what fills the store (`du`) and who loads a member (`top`).

mod load;
mod names;
mod rules;
mod space;

pub use load::{Report, Row, Summary};
pub use names::{escape, prefix_of, rule_label, unescape};
pub use rules::RuleUse;
pub use space::{Breakdown, Entry, HistorySpace, Space, SpaceQuery, Tally};
