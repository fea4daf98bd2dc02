//! `undo`: returns the keys with a prefix to an earlier state, in a running cluster.
//!
//! It keeps no state of its own. Keys that already match are left out of the plan, so running it
//! again finishes an interrupted undo. All writes go through v3; see `v2_origin`.

mod directories;
mod kubernetes;
mod pipeline;
mod plan;
mod report;
mod settle;
mod sources;
mod v2_origin;
mod volumes;
mod write;

use std::io::Seek as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args};
use quorate_backup::archive;
use quorate_client::v3::{self};
use quorate_util::endpoint::has_scheme;
use quorate_util::values;

use crate::archive_flags::ReadOptions;
use crate::atomic_file::in_file;
use crate::client::Client;
use crate::error::{Error, Result, exit};
use crate::history::advice::undo_last_change;
use crate::history::filter::KeyFilter;
use crate::history::point::{Point, format_time, now_ms};
use crate::history::resolve::{Resolver, advice_for_revision};
use crate::options::Options;
use crate::output::{self, errln, outln};
use crate::snapshot::input::Input;
use kubernetes::Controllers;
use plan::{Edit, Expired};
use report::{Report, keys};
use sources::Comparison;
use v2_origin::V2Keys;
use write::Outcome;

/// The most keys of each kind that are listed before the confirmation prompt.
const PREVIEW_LINES: usize = 100;

#[derive(Args)]
#[command(group(ArgGroup::new("source").args(["to", "from"]).required(true).multiple(true)))]
pub(crate) struct Undo {
    #[command(flatten)]
    keys: KeyFilter,
    /// The state to restore: a revision, a time, or a duration before now such as 10m
    #[arg(long, value_name = "POINT", value_parser = Point::parse)]
    to: Option<Point>,
    /// Undo only the changes up to this point, and leave keys that changed later as they are
    #[arg(long, value_name = "POINT", value_parser = Point::parse, conflicts_with = "from")]
    until: Option<Point>,
    /// Take the state from a backup file, an etcd snapshot, or a continuous backup
    /// (s3://BUCKET/PREFIX or a directory) instead of the cluster's history
    #[arg(long, value_name = "FILE|URL")]
    from: Option<PathBuf>,
    #[command(flatten)]
    archive: ReadOptions,
    /// What to do with a key whose lease or v2 TTL has ended since
    #[arg(long, value_name = "POLICY", default_value = "skip")]
    expired: Expired,
    /// Also restore and delete the keys of locks and elections
    #[arg(long)]
    include_locks: bool,
    /// How long after the writes to check that no restored key was deleted again [default: 2s; 5s
    /// for Kubernetes objects, or 15s if kube-controller-manager is running]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    settle: Option<Duration>,
    /// List what differs, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before writing
    #[arg(long, short)]
    yes: bool,
}

impl Undo {
    pub(crate) async fn run(mut self, options: &Options) -> Result<()> {
        self.keys.check()?;
        // With `--from`, a duration counts back from this machine's clock, not the leader's.
        if let (Some(_), Some(time)) = (&self.from, self.to.and_then(|it| it.time(now_ms()))) {
            self.to = Some(Point::Time(time));
        }
        let client = options.v3_client().await?;
        let client = client.with_attempt_timeout(options.timeout);
        let mut report = Report {
            is_json: options.is_json(),
            ..Report::default()
        };
        let (comparison, source) = match (&self.from, self.to) {
            (Some(from), _) => self.compare_backup(&client, from, &mut report).await?,
            (None, Some(to)) => self.compare_history(options, to, &mut report).await?,
            (None, None) => return Err(Error::new("pass --to or --from")),
        };
        let (differences, expiring) = (comparison.differences, comparison.expiring);
        let leases = write::live_leases(&client, &differences).await?;
        let edits = plan::edits(
            differences,
            report.until,
            &leases,
            self.expired,
            self.include_locks,
        );
        let writes: Vec<_> = edits.iter().filter(|edit| edit.is_write()).collect();
        let controllers = kubernetes::check(&client, &writes).await?;
        if !report.is_json {
            outln!("Restoring the prefix {} to {source}:", self.keys.describe());
        }
        let lines_max = if self.dry_run {
            usize::MAX
        } else {
            PREVIEW_LINES
        };
        report.plan(&edits, lines_max);
        let mut problems = volumes::find_lost(&client, &writes).await?;
        output::warn_all(&problems);
        let mut result = Ok(());
        if !self.dry_run && !writes.is_empty() {
            if !self.yes {
                crate::options::confirm(controllers.question(), "written")?;
            }
            let wait = self.settle.unwrap_or(settle::default_wait(controllers));
            let v2_keys = V2Keys::find(options, &self.keys, &writes).await;
            result = apply(&client, &writes, wait, &self.advice(&report), &mut report).await;
            if result.is_ok() {
                let marked_as_v2 = match v2_keys {
                    Ok(Some(keys)) => keys.refresh().await,
                    other => other.map(drop),
                };
                // Kubernetes uses only v3, so the note would be pointless for its objects.
                if let (Err(error), Controllers::Irrelevant) = (marked_as_v2, controllers) {
                    errln!(
                        "Note: the restored keys count as v3's ({error}). To mark them as v2's, \
                         write them again through v2"
                    );
                }
                // Kubernetes may have deleted more volumes during the writes.
                problems = volumes::find_lost(&client, &writes).await?;
            }
        }
        report.lost_volumes = problems.len();
        if report.is_json {
            output::json(&report);
        }
        result?;
        if report.deleted_again > 0 {
            let culprit = match controllers {
                Controllers::Irrelevant => "that client",
                Controllers::NotSeen | Controllers::Running => "every kube-controller-manager",
            };
            let flags = report
                .to
                .map(|to| format!(" with --to {to} and no --until"));
            let message = format!(
                "another client has deleted {} again; stop {culprit}, and repeat the command{}",
                keys(report.deleted_again),
                flags.unwrap_or_default()
            );
            problems.insert(0, message);
            return Err(Error::new(problems.join("\n")).with_exit(exit::INCOMPLETE));
        }
        if !self.dry_run {
            problems.extend(directories::check_expiring(&client, &expiring).await?);
            if matches!(controllers, Controllers::Irrelevant) {
                problems.extend(directories::check_shadowed_keys(options, &client, &writes).await?);
            }
            if !problems.is_empty() {
                return Err(Error::new(problems.join("\n")).with_exit(exit::INCOMPLETE));
            }
        }
        match report.conflicts + report.refused {
            count @ 1.. if !self.dry_run => Err(Error::new(format!(
                "{} not restored: {} changed meanwhile, and the server refused {}",
                keys(count),
                report.conflicts,
                report.refused
            ))
            .with_exit(exit::INCOMPLETE)),
            _ => Ok(()),
        }
    }

    async fn compare_history(
        &self,
        options: &Options,
        to: Point,
        report: &mut Report,
    ) -> Result<(Comparison, String)> {
        let client = Client::connect(options).await?;
        let resolver = Resolver::new(&client, &self.keys, [Some(to), self.until]).await?;
        let resolve = async |flag, point| {
            let error = match resolver.resolve(flag, point).await? {
                Ok(resolved) => return Ok(resolved),
                Err(reason) => sources::history_unavailable(&reason),
            };
            let until = match self.until {
                Some(until) => resolver.resolve("--until", until).await?.ok(),
                None => None,
            };
            let until = until.map(|it| it.revision);
            let Some(command) = undo_last_change(&client, &self.keys, until).await else {
                return Err(error);
            };
            let message = format!("{error}. This undoes the last change:\n  {command}");
            Err(Error::new(message).with_exit(exit::REQUEST_FAILED))
        };
        let to = resolve("--to", to).await?;
        if to.is_future {
            return Err(Error::new(
                "--to is in the future by the leader's clock; check its time zone, or take a time \
                 or a revision from `quoratectl history`",
            ));
        }
        let revision = to.revision;
        let until = match self.until {
            Some(until) => resolve("--until", until).await?.revision,
            None => i64::MAX,
        };
        if until < revision {
            return Err(Error::new(format!(
                "--until (revision {until}) is before --to (revision {revision}); swap them"
            )));
        }
        let comparison = sources::read_history(&client, &self.keys, &to, until).await?;
        let current = comparison.revision;
        if revision > current {
            return Err(Error::new(format!(
                "--to {revision} is after the current revision {current}; {}",
                advice_for_revision(revision)
            )));
        }
        if self.until.is_some() && until > current {
            let advice = advice_for_revision(until);
            errln!("Warning: --until {until} is after the current revision {current}; {advice}");
        }
        (report.to, report.until) = (Some(revision), until.min(current));
        report.revision = current;
        let time = to.time_ms.and_then(format_time);
        let time = time.map(|time| format!(" ({time})"));
        let source = format!("revision {revision}{}", time.unwrap_or_default());
        Ok((comparison, source))
    }

    async fn compare_backup(
        &self,
        client: &v3::Client,
        from: &Path,
        report: &mut Report,
    ) -> Result<(Comparison, String)> {
        let contents = self.open_backup(from).await?.into_contents();
        let time = format_time(contents.header.taken_at.saturating_mul(1000));
        let mut differences = sources::read_backup(contents, &self.keys).map_err(in_file(from))?;
        report.until = sources::compare_with_cluster(client, &self.keys, &mut differences).await?;
        report.revision = report.until;
        let time = time.as_deref().unwrap_or("an unknown time");
        let comparison = Comparison {
            differences,
            expiring: Vec::new(),
            revision: report.revision,
        };
        Ok((comparison, format!("the backup of {time}")))
    }

    async fn open_backup(&self, from: &Path) -> Result<Input> {
        let url = from.to_string_lossy();
        let is_archive = has_scheme(&url) || from.is_dir();
        let point = match (self.to, is_archive) {
            (None, false) => return Input::open(from, true),
            (Some(Point::Revision(revision)), true) => archive::Point::Revision(revision),
            (Some(Point::Time(time)), true) => archive::Point::Time(time.unsigned_abs()),
            (None | Some(Point::Ago(_)), true) => {
                return Err(Error::new(
                    "a continuous backup needs --to; `quoratectl backup list` shows its points",
                ));
            }
            (Some(_), false) => {
                from.metadata().map_err(in_file(from))?;
                return Err(Error::new("a backup file holds one state; leave out --to"));
            }
        };
        // The file has no name, so decrypted data cannot outlive the process.
        let mut file = tempfile::tempfile().map_err(in_file(&std::env::temp_dir()))?;
        self.archive
            .extract_keys(&url, point, file.try_clone()?)
            .await?;
        file.rewind()?;
        Input::from_file(file, from, true)
    }

    /// Names an absolute point, because `10m` would mean a later one by the time of the next run.
    fn advice(&self, report: &Report) -> String {
        let flags = match (report.to, self.to) {
            (Some(to), _) => Some(format!("{to} --until {}", report.until)),
            (None, Some(Point::Time(time))) => format_time(time),
            (None, Some(Point::Revision(_) | Point::Ago(_)) | None) => None,
        };
        let flags = flags.map(|flags| format!(" with --to {flags}"));
        format!("repeat the command{}", flags.unwrap_or_default())
    }
}

async fn apply(
    client: &v3::Client,
    writes: &[&Edit],
    wait: Duration,
    advice: &str,
    report: &mut Report,
) -> Result<()> {
    errln!("Writing. After an interruption, {advice}.");
    let progress = output::count_progress("Writing", Some(writes.len() as u64));
    let mut puts = Vec::new();
    let written = write::apply(client, writes, |edit, outcome| {
        progress.inc(1);
        if let Outcome::Restored(written) = outcome {
            if edit.difference.target.is_some() {
                puts.push((edit, written));
            }
            report.outcome(edit, outcome);
        } else {
            progress.suspend(|| report.outcome(edit, outcome));
        }
    });
    let mut result = written.await;
    drop(progress);
    if result.is_ok() && !puts.is_empty() {
        errln!("Checking in {wait:?} that the restored keys stay.");
        tokio::time::sleep(wait).await;
        let checked = settle::check(client, &puts, |edit, outcome| {
            report.restored -= 1;
            report.outcome(edit, outcome);
        });
        result = checked.await;
    }
    let restored = keys(report.restored);
    if let Err(status) = result {
        let cause = Error::from(status);
        let message = format!("stopped after {restored}: {cause}; to finish, {advice}");
        return Err(Error::new(message).with_exit(exit::REQUEST_FAILED));
    }
    if !report.is_json {
        let before = report.revision;
        outln!("Restored {restored}. Revision {before} has the state before this undo.");
    }
    Ok(())
}
