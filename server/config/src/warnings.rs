//! Collects the warnings and the refusals that the checks of a configuration find.

use super::UsageError;
use super::table::{self, Flag};

#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// They are logged at startup.
    pub all: Vec<String>,
    /// Each prevents the start.
    pub refusals: Refusals,
}

/// The settings with which a process does not start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// One for each refused setting.
    pub errors: Vec<UsageError>,
    /// Whether they leave it unknown how the member would start once they are corrected.
    pub hides_decision: bool,
}

impl Warnings {
    pub(super) fn push(&mut self, text: String) {
        self.all.push(text);
    }

    pub(super) fn append(&mut self, other: Self) {
        self.all.extend(other.all);
        self.refusals.errors.extend(other.refusals.errors);
        self.refusals.hides_decision |= other.refusals.hides_decision;
    }

    /// Refuses a setting that was meant for `flag`.
    pub(super) fn refuse(&mut self, flag: &Flag, text: String) {
        self.refusals.hides_decision |= table::decides_start(flag);
        self.refusals.errors.push(UsageError::new(text));
    }

    /// Refuses input that may have been meant for any flag.
    pub(super) fn refuse_input(&mut self, error: UsageError) {
        self.refusals.hides_decision = true;
        self.refusals.errors.push(error);
    }
}

impl Refusals {
    /// Fails with all errors, if there are any.
    pub(super) fn check(&self) -> Result<(), UsageError> {
        match &*self.errors {
            [] => Ok(()),
            [only] => Err(only.clone()),
            all => {
                let lines = String::from_iter(all.iter().map(|it| format!("\n  {it}")));
                let count = all.len();
                Err(UsageError(format!("{count} settings are refused:{lines}")))
            }
        }
    }
}
