//! A rule with its current use, as `/admin/limits`, `du`, `top` and the metrics show it.

use quorate_core::session::RuleCounts;
use quorate_core::store::{Rule, Usage};
use serde::{Deserialize, Serialize};

use super::names::{escape, rule_label};

/// One rule at one member. Names are escaped as in [`Entry`](super::Entry).
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RuleUse {
    /// Identifies the rule where its name is hidden.
    pub id: u32,
    /// Its prefix, unless it is for a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Its user, unless it is for a prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The name in the metrics.
    #[serde(skip)]
    pub label: String,
    /// The quota of bytes.
    pub bytes: Option<u64>,
    /// The quota of keys.
    pub keys: Option<u64>,
    /// The rate of calls at each member.
    pub calls_per_second: Option<u64>,
    /// The rate of bytes at each member.
    pub bytes_per_second: Option<u64>,
    /// The bytes under the prefix, if it has a quota.
    pub used_bytes: Option<u64>,
    /// The keys under the prefix, if it has a quota.
    pub used_keys: Option<u64>,
    /// The calls a second that the rate has admitted in the last 5 to 10 seconds.
    pub used_calls_per_second: f64,
    /// The same for bytes.
    pub used_bytes_per_second: f64,
    /// The calls that wait now.
    pub waiting: u64,
    /// The calls that the rate has admitted since the member started.
    pub admitted: u64,
    /// Their bytes, and those of their responses.
    pub admitted_bytes: u64,
    /// The calls that had to wait.
    pub delayed: u64,
    /// The calls that the rate or the quota has refused.
    pub refused: u64,
}

impl RuleUse {
    /// `usage` is what is stored under the rule's prefix. The last argument has the rule's totals,
    /// and its recent rates of calls and bytes per second.
    pub fn new(
        rule: &Rule,
        usage: Option<Usage>,
        (counts, [calls, bytes]): (RuleCounts, [f64; 2]),
    ) -> Self {
        Self {
            id: rule.id,
            prefix: rule.prefix().map(|it| escape(it)),
            user: rule.user().map(|it| escape(it.as_bytes())),
            label: rule_label(rule),
            bytes: rule.allowance.bytes,
            keys: rule.allowance.keys,
            calls_per_second: rule.allowance.calls_per_second,
            bytes_per_second: rule.allowance.bytes_per_second,
            used_bytes: usage.map(|it| it.bytes),
            used_keys: usage.map(|it| it.keys),
            used_calls_per_second: calls,
            used_bytes_per_second: bytes,
            waiting: counts.waiting,
            admitted: counts.calls,
            admitted_bytes: counts.bytes,
            delayed: counts.delayed,
            refused: counts.refused,
        }
    }

    /// Such as `prefix /app/` or `user alice`, or `rule 3` if the name is hidden.
    #[must_use]
    pub fn name(&self) -> String {
        match (&self.prefix, &self.user) {
            (Some(prefix), _) => format!("prefix {prefix}"),
            (None, Some(user)) => format!("user {user}"),
            (None, None) => format!("rule {}", self.id),
        }
    }

    /// Adds the same rule at another member. A rate counts per member, so its use is the highest.
    pub fn merge(&mut self, other: &Self) {
        self.used_calls_per_second = self.used_calls_per_second.max(other.used_calls_per_second);
        self.used_bytes_per_second = self.used_bytes_per_second.max(other.used_bytes_per_second);
        self.waiting += other.waiting;
        self.admitted += other.admitted;
        self.admitted_bytes += other.admitted_bytes;
        self.delayed += other.delayed;
        self.refused += other.refused;
    }

    /// Removes the prefix or user, for a reader who may not see it.
    pub fn hide_name(&mut self) {
        (self.prefix, self.user, self.label) = (None, None, String::new());
    }
}
