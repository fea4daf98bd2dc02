//! Parses etcd's flags for corruption checks. In quorate, they all configure one check, which
//! compares the members' state hashes.

use std::time::Duration;

use super::flags::Flags;
use super::v3::interval;
use super::warnings::Warnings;
use super::{UsageError, values};

/// The shortest time between checks.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// When members compare their state hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashCheckOptions {
    /// Whether a member does so before it serves.
    pub at_startup: bool,
    /// The time between periodic comparisons, if there are any.
    pub interval: Option<Duration>,
}

impl HashCheckOptions {
    pub(super) fn check(flags: &Flags, warnings: &mut Warnings) -> Result<Self, UsageError> {
        let mut at_startup = flags.is_on("experimental-initial-corrupt-check");
        let mut checks_compactions = flags.is_on("experimental-compact-hash-check-enabled");
        let mut ignored = Vec::new();
        for gate in values::items(flags.text("feature-gates")) {
            let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
            let setting = match name.trim() {
                "InitialCorruptCheck" => &mut at_startup,
                "CompactHashCheck" => &mut checks_compactions,
                other => {
                    ignored.push(other);
                    continue;
                }
            };
            *setting = values::boolean(value.trim())
                .map_err(|why| UsageError::new(format!("--feature-gates: {name}: {why}")))?;
        }
        if !ignored.is_empty() {
            warnings.push(format!(
                "ignoring --feature-gates that have no effect in quorate: {}",
                ignored.join(", ")
            ));
        }
        let periodic = flags.read("corrupt-check-time", interval)?;
        let compaction = flags.read_nonzero("compact-hash-check-time", interval)?;
        let intervals = [
            Some(periodic).filter(|it| !it.is_zero()),
            checks_compactions.then_some(compaction),
        ];
        let shortest = intervals.into_iter().flatten().min();
        Ok(Self {
            at_startup,
            interval: shortest.map(|it| it.max(INTERVAL_MIN)),
        })
    }
}
