//! `--dry-run`: reports the decision of a start instead of carrying it out.

use std::fmt;
use std::path::{PathBuf, absolute};

use quorate_core::start::{Action, Address, Decision, Need};
use quorate_runtime::internal::is_in_use;

use crate::config::Settings;
use crate::preflight::{Plan, Refusal, resources};

/// What a start would do. It prints as lines of `name: value`.
#[derive(Clone, Debug)]
pub(crate) struct DryRun {
    /// `None` if refused settings leave it unknown.
    data_dir: Option<PathBuf>,
    /// Each of these prevents the start.
    refusals: Vec<String>,
    /// The action that a start would take if `refusals` were empty, with its reason. `None` if the
    /// decision is itself a refusal, or cannot be made.
    decision: Option<(Action, String)>,
    warnings: Vec<String>,
}

/// Decides how to start, which may query the peers, and changes nothing. Blocks, so it must not be
/// called on a thread that runs async tasks.
#[must_use]
pub(crate) fn dry_run(settings: &Settings) -> DryRun {
    let refused = &settings.refusals;
    let mut result = DryRun {
        data_dir: None,
        refusals: refused.errors.iter().map(ToString::to_string).collect(),
        decision: None,
        warnings: settings.warnings.clone(),
    };
    result.warnings.extend(
        settings
            .root_password_variable
            .map(|name| format!("{name} is set, so no key is served unless authentication is on")),
    );
    result.refusals.extend(resources::problems(settings, None));
    if !refused.hides_decision
        && let Err(refusal) = result.decide(settings)
    {
        let refusal = refusal.to_string();
        // A query of the peers fails for an unusable certificate too.
        if !result.refusals.iter().any(|it| refusal.contains(it)) {
            result.refusals.push(refusal);
        }
    }
    result
}

impl DryRun {
    /// Whether the start would fail.
    #[must_use]
    pub(crate) fn is_refusal(&self) -> bool {
        !self.refusals.is_empty()
    }

    fn decide(&mut self, settings: &Settings) -> Result<(), Refusal> {
        self.data_dir = Some(settings.data_dir.clone());
        let plan = Plan::gather(settings)?;
        self.data_dir = Some(plan.settings.data_dir.clone());
        let (mut plan, local) = plan.decide_locally()?;
        self.warnings.append(&mut plan.warnings);
        if is_in_use(&plan.settings.data_dir) {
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
        self.decision = Some((decision.action(), decision.explain(&plan.inspection.facts)));
        Ok(())
    }
}

impl fmt::Display for DryRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A path or a name must not be able to add a line.
        let mut line =
            |name, text: &str| writeln!(f, "{name}: {}", text.replace(char::is_control, " "));
        let accepted = self.decision.as_ref().filter(|_| !self.is_refusal());
        let action = accepted.map_or(Action::Refuse, |(action, _)| *action);
        line("decision", &action.to_string())?;
        if let Some(data_dir) = &self.data_dir {
            let data_dir = absolute(data_dir).unwrap_or_else(|_| data_dir.clone());
            line("data directory", &data_dir.to_string_lossy())?;
        }
        self.refusals.iter().try_for_each(|it| line("reason", it))?;
        match &self.decision {
            Some((action, reason)) if self.is_refusal() => {
                line("otherwise", &format!("{action}: {reason}"))?;
            }
            Some((_, reason)) => line("reason", reason)?,
            None => {}
        }
        self.warnings.iter().try_for_each(|it| line("warning", it))
    }
}
