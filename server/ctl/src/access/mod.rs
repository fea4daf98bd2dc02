//! `access`: exports a cluster's users, roles and limits as YAML, and makes a cluster match a file.

mod cluster;
mod file;
mod outcome;
mod plan;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_tls::{PemFile, common_name};
use quorate_util::text::counted;
use serde_json::json;

use crate::error::{Error, Result, exit};
use crate::options::{self, Options};
use crate::output::{self, errln, outln, printable};
use cluster::Cluster;
use file::{Declaration, Document};
use outcome::Outcome;
use plan::{PasswordChange, Planner, Step, missing};
use rules::Rules;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Print the users, roles and limits as YAML, without passwords
    Export,
    /// Make the cluster match a file, after showing the difference
    Apply(Apply),
}

#[derive(Args)]
pub(crate) struct Apply {
    /// The YAML file, or - for standard input
    file: PathBuf,
    /// Delete the users, roles and limits that the file lacks, and let it disable authentication
    #[arg(long)]
    prune: bool,
    /// Show the difference, change nothing, and exit with 9 if there is one
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before changing anything
    #[arg(long, short)]
    yes: bool,
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        match self {
            Self::Export => export(options).await,
            Self::Apply(command) => command.run(options).await,
        }
    }
}

async fn export(options: &Options) -> Result<()> {
    let cluster = Cluster::connect(options).await?;
    let document = Document::new(&cluster.rules().await?, cluster.has_limits());
    let yaml = serde_norway::to_string(&document).map_err(Error::new)?;
    options.print(yaml.strip_suffix('\n').unwrap_or(&yaml), &document);
    Ok(())
}

impl Apply {
    async fn run(self, options: &Options) -> Result<()> {
        let in_file = |error| Error::new(format!("{}: {error}", self.file.display()));
        if self.file.as_os_str() == "-" && !self.yes && !self.dry_run {
            let message =
                "a file on standard input leaves no way to answer; add --yes or --dry-run";
            return Err(Error::new(message));
        }
        let mut file = Declaration::read(&self.file).map_err(in_file)?;
        let cluster = Cluster::connect(options).await?;
        if !cluster.has_limits() && file.limits.take().is_some_and(|it| !it.is_empty()) {
            errln!("Note: the server is etcd, which has no limits; those in the file are skipped");
        }
        let current = cluster.rules().await?;
        let wanted = plan::wanted(&current, &file, self.prune).map_err(in_file)?;
        if current.is_enabled && !wanted.is_enabled && !self.prune {
            let message = "it disables authentication, which needs --prune";
            return Err(in_file(message.to_owned()));
        }
        let is_existing = |name| current.users.contains_key(name);
        if !wanted.is_enabled && file.passwords.keys().any(is_existing) {
            errln!("Note: existing users get their passwords once the file enables authentication");
        }
        let passwords = password_changes(&cluster, &current, &wanted, &file).await?;
        let caller = caller(options)?;
        if wanted.is_enabled {
            let outcome = Outcome {
                current: &current,
                wanted: &wanted,
                file: &file,
                passwords: &passwords,
            };
            let by_certificate = options.username.is_none() && caller.is_some();
            let is_enabling = !current.is_enabled;
            let reads_names = by_certificate && is_enabling && cluster.reads_common_names().await?;
            let checked = outcome.check_logins(caller.as_deref(), by_certificate, reads_names);
            checked.and(outcome.check_rates()).map_err(in_file)?;
        }
        let planner = Planner {
            current: &current,
            wanted: &wanted,
            passwords: &passwords,
            caller: caller.as_deref(),
            can_replace: &|role| cluster.can_replace(role),
        };
        let steps = planner.steps();
        let changes = Vec::from_iter(steps.iter().map(|it| it.describe(&current)));
        show(options, &changes, &undeclared(&wanted, &file));
        if passwords.values().any(|&it| it == PasswordChange::Recreate) {
            errln!("Note: a user who may have no password is deleted and added again to get one");
        }
        if steps.is_empty() {
            return Ok(());
        } else if self.dry_run {
            return Err(Error::silent(exit::DRIFT));
        } else if !self.yes {
            options::confirm("Apply these changes?", "changed")?;
            // The order of the steps is safe only from the state that they were planned for.
            if cluster.rules().await? != current {
                return Err(Error::new(
                    "another client has changed the rules; try again",
                ));
            }
        }
        run_steps(&cluster, &steps, &changes, &file.passwords).await?;
        if !options.is_json() {
            outln!("Applied {}.", counted(steps.len(), "change"));
        }
        Ok(())
    }
}

async fn run_steps(
    cluster: &Cluster,
    steps: &[Step],
    changes: &[String],
    passwords: &BTreeMap<String, String>,
) -> Result<()> {
    for (done, (step, change)) in steps.iter().zip(changes).enumerate() {
        cluster
            .run(step.clone(), passwords)
            .await
            .map_err(|error| {
                let total = steps.len();
                let rest = format!("{done} of {total} changes are applied; another run continues");
                Error::new(format!("cannot apply `{change}`: {error}\n{rest}"))
            })?;
    }
    Ok(())
}

/// The existing users who need the password that the file names.
///
/// A password can be checked only while authentication is on, and has no effect otherwise. So all
/// are set when it is turned on, and in the way that also works for a user without one.
async fn password_changes(
    cluster: &Cluster,
    current: &Rules,
    wanted: &Rules,
    file: &Declaration,
) -> Result<BTreeMap<String, PasswordChange>> {
    let mut changes = BTreeMap::new();
    for (name, password) in &file.passwords {
        let change = match current.is_enabled {
            _ if !wanted.is_enabled || !current.users.contains_key(name) => None,
            true => cluster.check_password(name, password).await?,
            false => Some(PasswordChange::Recreate),
        };
        changes.extend(change.map(|it| (name.clone(), it)));
    }
    Ok(changes)
}

/// The user that this command runs as, unless it has no credentials or only a token.
fn caller(options: &Options) -> Result<Option<String>> {
    if let Some((user, _)) = options.credentials()? {
        return Ok(Some(user));
    }
    let Some(path) = options
        .cert_file
        .as_ref()
        .filter(|_| options.token.is_none())
    else {
        return Ok(None);
    };
    let chain = PemFile::read(path).and_then(|it| it.certificates());
    Ok(chain.map_err(Error::new)?.first().and_then(common_name))
}

/// The users, roles and limits that stay although their section of the file lacks them.
fn undeclared(wanted: &Rules, file: &Declaration) -> Vec<String> {
    let users = file.users.iter().flat_map(|it| missing(&wanted.users, it));
    let roles = file.roles.iter().flat_map(|it| missing(&wanted.roles, it));
    let limits = file
        .limits
        .iter()
        .flat_map(|it| missing(&wanted.limits, it));
    (users.map(|it| format!("user {}", printable(it))))
        .chain(roles.map(|it| format!("role {}", printable(it))))
        .chain(limits.map(ToString::to_string))
        .collect()
}

fn show(options: &Options, changes: &[String], undeclared: &[String]) {
    if options.is_json() {
        return output::json(&json!({ "changes": changes, "undeclared": undeclared }));
    }
    for line in changes {
        outln!("{line}");
    }
    for name in undeclared {
        outln!("  {name} is not in the file, and stays without --prune");
    }
    if changes.is_empty() {
        outln!("No changes.");
    }
}
