//! `--dry-run`: reports the decision of a start instead of carrying it out.

use std::fmt;
use std::path::{PathBuf, absolute};

use quorate_core::start::{Action, Address, Decision, Need};
use quorate_runtime::is_in_use;

use super::{Plan, Refusal, resources};
use crate::config::{Options, Settings, UsageError};

/// What a start would do. It prints as lines of `name: value`.
#[derive(Clone, Debug)]
pub struct DryRun {
    action: Action,
    data_dir: PathBuf,
    reason: String,
    warnings: Vec<String>,
}

/// Decides how to start, which may query the peers, and changes nothing. Blocks, so it must not be
/// called on a thread that runs async tasks.
#[must_use]
pub fn dry_run(options: &Options) -> DryRun {
    let mut result = DryRun {
        action: Action::Refuse,
        data_dir: options.data_dir.clone(),
        reason: String::new(),
        warnings: options.warnings.clone(),
    };
    if let Err(refusal) = result.decide(&options.into()) {
        result.reason = refusal.to_string();
    }
    result
}

impl DryRun {
    /// Whether the start would fail.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        self.action == Action::Refuse
    }

    fn decide(&mut self, settings: &Settings) -> Result<(), Refusal> {
        let plan = Plan::gather(settings)?;
        self.data_dir.clone_from(&plan.settings.data_dir);
        let (mut plan, local) = plan.decide_locally()?;
        self.warnings.append(&mut plan.warnings);
        resources::check_listeners(settings, None).map_err(UsageError::new)?;
        if is_in_use(&self.data_dir) {
            let warning = "a process is using the data directory; this is what a restart would do";
            self.warnings.push(warning.to_owned());
            // That process responds at the member's URL, but is no other copy of it.
            plan.inspection.gather(Need::Address)?;
            if plan.inspection.facts.address == Some(Address::Original) {
                plan.inspection.facts.address = Some(Address::Other);
            }
        }
        if local == Some(Decision::Bootstrap) {
            plan.inspection.gather(Need::Peers)?;
        }
        let decision = plan.inspection.decide()?;
        if decision.action() == Action::Refuse {
            return Err(plan.into_refusal(decision));
        }
        (self.action, self.reason) = (decision.action(), decision.explain(&plan.inspection.facts));
        Ok(())
    }
}

impl fmt::Display for DryRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data_dir = absolute(&self.data_dir).unwrap_or_else(|_| self.data_dir.clone());
        // A path or a name must not be able to add a line.
        let mut line =
            |name, text: &str| writeln!(f, "{name}: {}", text.replace(char::is_control, " "));
        line("decision", &self.action.to_string())?;
        line("data directory", &data_dir.to_string_lossy())?;
        line("reason", &self.reason)?;
        self.warnings.iter().try_for_each(|it| line("warning", it))
    }
}
