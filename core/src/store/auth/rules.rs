//! Rules: the quotas and rates that an operator sets for a prefix or a user.
//!
//! Rules are stored as the grants of the role with the empty name, which no API can create. Each
//! grant has an encoded rule as its key, and allows neither reading nor writing. Release 0.2.0 has
//! no rules but knows grants, so its members replicate, back up and restore them, and show them to
//! no client. Rules are enforced before a request enters the log, so members that ignore them still
//! compute the same state.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::Auth;
use crate::encoding;
use crate::protocol::{AuthEdit, Grant, Value};

pub(super) const HOLDER: &str = "";

/// The limits of one prefix or user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The lowest positive number that was free when the rule was created.
    pub id: u32,
    /// The prefix or user that it limits.
    pub subject: Subject,
    /// Its quota and rates.
    pub allowance: Allowance,
}

/// The prefix or user of a rule. Variants are stored, so they are only appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// The keys that start with these bytes.
    Prefix(Value),
    /// A user, or the common name of a client certificate.
    User(String),
}

/// The quota and rates of a rule. `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowance {
    /// The quota for [`Usage::bytes`](crate::store::Usage::bytes).
    pub bytes: Option<u64>,
    /// The quota for the number of keys.
    pub keys: Option<u64>,
    /// The rate of calls at each member.
    pub calls_per_second: Option<u64>,
    /// The rate of request and response bytes at each member.
    pub bytes_per_second: Option<u64>,
}

/// Why a rule cannot be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleError {
    /// The prefix or user name is empty or too long.
    Name,
    /// It would limit nothing.
    Unlimited,
    /// A rate is zero.
    ZeroRate,
    /// Only a prefix can have a quota.
    UserQuota,
    /// The user has the root role.
    Root,
    /// There are `Rule::COUNT_MAX` others.
    TooMany,
}

impl Rule {
    /// The most rules of a cluster. A request is compared with each.
    pub(crate) const COUNT_MAX: usize = 128;
    /// The longest prefix or user name.
    pub(crate) const NAME_BYTES_MAX: usize = 512;

    /// Its prefix, unless it is for a user.
    #[must_use]
    pub const fn prefix(&self) -> Option<&Value> {
        match &self.subject {
            Subject::Prefix(prefix) => Some(prefix),
            Subject::User(_) => None,
        }
    }

    /// Its user, unless it is for a prefix.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        match &self.subject {
            Subject::Prefix(_) => None,
            Subject::User(name) => Some(name),
        }
    }

    /// Its prefix or its user's name.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        match &self.subject {
            Subject::Prefix(prefix) => prefix,
            Subject::User(name) => name.as_bytes(),
        }
    }

    /// Decodes the rule in a grant's key, ignoring any fields that a later version has appended.
    fn decode(grant: &Grant) -> Option<Self> {
        Some(encoding::take_prefix(&grant.key).ok()?.0)
    }
}

impl Allowance {
    /// Whether it limits bytes or keys.
    #[must_use]
    pub const fn has_quota(&self) -> bool {
        self.bytes.is_some() || self.keys.is_some()
    }

    /// Whether it limits calls or bytes a second.
    #[must_use]
    pub(crate) const fn has_rate(&self) -> bool {
        self.calls_per_second.is_some() || self.bytes_per_second.is_some()
    }
}

impl Auth {
    /// The rules, in the order in which they were created.
    #[must_use]
    pub const fn rules(&self) -> &Arc<[Rule]> {
        &self.rules
    }

    /// The rule for exactly this prefix or user.
    #[must_use]
    pub fn rule(&self, subject: &Subject) -> Option<&Rule> {
        self.rules.iter().find(|rule| rule.subject == *subject)
    }

    /// The edit that creates or replaces a rule. It needs cluster format 3.
    ///
    /// # Errors
    /// See [`RuleError`].
    pub fn set_rule(&self, subject: Subject, allowance: Allowance) -> Result<AuthEdit, RuleError> {
        let is_free = |id: &u32| self.rules.iter().all(|rule| rule.id != *id);
        let id = match self.rule(&subject) {
            Some(old) => old.id,
            None if self.rules.len() >= Rule::COUNT_MAX => return Err(RuleError::TooMany),
            None => (1..u32::MAX).find(is_free).ok_or(RuleError::TooMany)?,
        };
        let rule = Rule {
            id,
            subject,
            allowance,
        };
        self.check_rule(&rule)?;
        let mut bytes = Vec::new();
        encoding::put(&mut bytes, &rule);
        let new = Grant::new(&bytes, b"", false, false);
        let mut grants = self.grants(HOLDER).to_vec();
        match grants.iter_mut().find(|it| is_for(it, &rule.subject)) {
            Some(old) => *old = new,
            None => grants.push(new),
        }
        Ok(AuthEdit::Grants(HOLDER.into(), grants))
    }

    /// The edit that removes a rule, if it exists.
    #[must_use]
    pub fn remove_rule(&self, subject: &Subject) -> Option<AuthEdit> {
        self.rule(subject)?;
        let mut grants = self.grants(HOLDER).to_vec();
        grants.retain(|grant| !is_for(grant, subject));
        Some(AuthEdit::Grants(HOLDER.into(), grants))
    }

    pub(super) fn index_rules(&mut self) {
        let grants = self.grants(HOLDER).iter();
        self.rules = grants.filter_map(Rule::decode).collect();
    }

    fn check_rule(&self, rule: &Rule) -> Result<(), RuleError> {
        let allowance = rule.allowance;
        let is_root = |name| self.is_enabled() && self.is_root(name);
        if !(1..=Rule::NAME_BYTES_MAX).contains(&rule.name().len()) {
            Err(RuleError::Name)
        } else if !allowance.has_quota() && !allowance.has_rate() {
            Err(RuleError::Unlimited)
        } else if [allowance.calls_per_second, allowance.bytes_per_second].contains(&Some(0)) {
            Err(RuleError::ZeroRate)
        } else if rule.user().is_some() && allowance.has_quota() {
            Err(RuleError::UserQuota)
        } else if rule.user().is_some_and(is_root) {
            Err(RuleError::Root)
        } else {
            Ok(())
        }
    }
}

fn is_for(grant: &Grant, subject: &Subject) -> bool {
    Rule::decode(grant).is_some_and(|rule| rule.subject == *subject)
}

impl fmt::Display for RuleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (bytes, count) = (Rule::NAME_BYTES_MAX, Rule::COUNT_MAX);
        match self {
            Self::Name => write!(f, "the prefix or user name must have 1 to {bytes} bytes"),
            Self::Unlimited => write!(f, "a rule needs a quota or a rate; to lift all, remove it"),
            Self::ZeroRate => write!(f, "a rate must be at least 1"),
            Self::UserQuota => write!(f, "a user can only have a rate; set a quota on a prefix"),
            Self::Root => write!(f, "this user has the root role, which is exempt from rates"),
            Self::TooMany => write!(f, "there are already {count} rules; remove one first"),
        }
    }
}

impl core::error::Error for RuleError {}
