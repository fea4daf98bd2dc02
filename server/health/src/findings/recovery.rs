//! Compares the members' logs with each other and with the continuous backup, to find out whether
//! data was lost, and which copy a recovery should start from.
//!
//! Logs are ranked by core's `Status::recovery_rank`: the term of the last entry, then its index.
//!
//! A *survivor* is a member that runs after the majority was lost. A *forced* recovery restarts one
//! with `--force-new-cluster`.

use std::cmp::Reverse;

use quorate_runtime::internal::PeerErrorKind;

use super::backup::{REPAIR, age};
use super::finding::{Advice, Finding, Fix};
use super::survey::{Member, State, Survey};
use super::text::duration;
use crate::status::PeerLink;

/// How long a write may be missing from the backup: five times its default `--interval`.
const LAG_SECONDS_MAX: u64 = 10;

/// The tolerance when the measured lag is compared with the backup's reported age. That age is
/// rounded to seconds twice, and the times of log entries are approximate.
const ROUNDING_SECONDS: u64 = 3;

/// What `doctor --from` found in a continuous backup.
#[derive(Debug)]
pub enum Archive {
    Unreadable(String),
    Listed {
        timelines: Vec<Timeline>,
        /// The result of restoring [`Timeline::to_test`].
        restore: Option<RestoreTest>,
    },
}

/// The result of a trial restore of the backup's latest state.
#[derive(Debug)]
pub enum RestoreTest {
    /// A description of the restored state, and what it lacks.
    Passed(String, Lag),
    /// The restore worked, but the cluster's log contradicts the restored state.
    Diverged(String),
    Failed(String),
    /// The test could not run, because the backup's storage or a private key was not available.
    Undecided(String),
}

/// The cluster's writes that a restored state lacks.
#[derive(Clone, Copy, Debug)]
pub enum Lag {
    /// There are none, or no leader to compare with.
    None,
    /// The age of the oldest one when the members were surveyed.
    Seconds(u64),
    /// The members no longer have that part of the log.
    BeyondLog,
}

/// The restorable part of one timeline.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    pub name: String,
    /// In hexadecimal.
    pub cluster_id: String,
    /// Grows with each timeline of one cluster.
    pub number: u32,
    /// An earlier timeline with writes that this one lacks.
    pub lacks: Option<String>,
    /// Like `lacks`, but assumes that this timeline is the newest, whatever the dates say. That is
    /// true if its cluster is running.
    pub lacks_if_running: Option<String>,
    /// The term and the log index of its last entry.
    pub last_entry: (u64, u64),
    /// The v2 index after that entry.
    pub v2_index: u64,
    /// The Unix time of its end, in milliseconds.
    pub last_time_ms: u64,
}

impl Timeline {
    /// The cluster's timeline or, if no member is left, the one to restore.
    #[must_use]
    pub fn to_test<'a>(survey: &Survey, timelines: &'a [Self]) -> Option<&'a Self> {
        let is_lost =
            || survey.running().all(|(_, status)| status.repairing) && !survey.has_majority();
        own_timeline(survey, timelines).or_else(|| best_timeline(timelines).filter(|_| is_lost()))
    }
}

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    let (timelines, restore) = match &survey.archive {
        None => (None, None),
        Some(Archive::Listed { timelines, restore }) => (Some(&timelines[..]), restore.as_ref()),
        Some(Archive::Unreadable(error)) => {
            let fix = Advice::RepairBackup.with("correct --from and the store's credentials");
            let cause = format!("cannot read the backup: {error}");
            findings.push(Finding::unknown("restore", cause, fix));
            (None, None)
        }
    };
    // Advice about one of several clusters could destroy the one that is to be kept.
    if survey.clusters.len() > 1 {
        return findings;
    }
    // A forced recovery stops all members, which would lose the data that is only in memory.
    if !survey.has_majority() && survey.running().any(|(_, status)| status.directory_lost) {
        return findings;
    }
    if !survey.has_majority() || have_all_moved(survey) {
        let best = replaced(survey, timelines).or_else(|| best_copy(survey, timelines, restore));
        let unranked = unranked_member(survey).or_else(|| unlisted_survivor(survey));
        findings.extend(best.map(|best| unranked.unwrap_or(best)));
        let test = restore.map(|_| restorable(survey, &[], restore));
        findings.extend(test.filter(|it| it.fix.is_some()));
        return findings;
    }
    findings.extend(lost_data(survey, timelines.unwrap_or_default(), restore));
    if let Some(timelines) = timelines.filter(|_| survey.leader().is_some()) {
        findings.extend(abandoned_writes(survey, timelines));
        findings.push(restorable(survey, timelines, restore));
    }
    findings
}

/// Whether the members run, but none is at its listed peer URL, so that no majority can connect.
fn have_all_moved(survey: &Survey) -> bool {
    let is_vacant = |link: &PeerLink| {
        !link.connected && link.error_kind.as_deref() != Some(PeerErrorKind::UdpBlocked.as_str())
    };
    let mut statuses = survey.running().map(|(_, status)| status);
    survey.running().count() > 1
        && survey.leader().is_none()
        && statuses.all(|it| !it.unlisted_peer_urls.is_empty() && it.peers.iter().all(is_vacant))
}

fn own_timeline<'a>(survey: &Survey, timelines: &'a [Timeline]) -> Option<&'a Timeline> {
    let cluster_id = survey.cluster_id()?;
    let own = timelines.iter().filter(|it| it.cluster_id == cluster_id);
    own.max_by_key(|it| it.number)
}

/// The timeline to restore if no member is left: the newest, unless it lacks writes of an earlier
/// one. Then it is that earlier one.
fn best_timeline(timelines: &[Timeline]) -> Option<&Timeline> {
    let newest = timelines.iter().max_by_key(|it| it.last_time_ms)?;
    let is_lacked = |it: &&Timeline| newest.lacks.as_ref() == Some(&it.name);
    timelines.iter().find(is_lacked).or(Some(newest))
}

fn restore_fix(condition: &str, timeline: &str, otherwise: &str) -> Fix {
    Advice::RestoreBackup.with(format!(
        "{condition}, restore the backup with --timeline {timeline}{otherwise}"
    ))
}

/// Finds a cluster that is behind its own backup. The backup process reports that to the members.
fn lost_data(
    survey: &Survey,
    timelines: &[Timeline],
    restore: Option<&RestoreTest>,
) -> Option<Finding> {
    // The backup was listed before the members were queried, and holds only committed entries. So
    // it can end beyond the leader's log only if the cluster has lost entries.
    let leader_last_index = survey.leader().and_then(|it| Some(it.status()?.last_index));
    let found = own_timeline(survey, timelines).and_then(|own| {
        let is_ahead = leader_last_index.is_some_and(|index| own.last_entry.1 > index)
            || matches!(restore, Some(RestoreTest::Diverged(_)));
        own.lacks_if_running
            .as_ref()
            .or(is_ahead.then_some(&own.name))
    });
    let reported = || {
        survey
            .running()
            .find_map(|(_, it)| it.lost_timeline.as_ref())
    };
    let name = found.or_else(reported)?;
    let cause = format!(
        "the cluster has gone back: it lacks writes that are in the backup's timeline {name}, so \
         its members probably started on empty or older disks"
    );
    let fix = restore_fix(
        "stop the clients, and unless this was intended",
        name,
        ". If it was, move that timeline out of the destination",
    );
    Some(Finding::failure("data", cause, fix).unhealthy())
}

/// Finds writes that are in the backup of the old cluster, but that a forced recovery did not keep.
/// The recovery makes the revision jump ahead, which hides the loss. It is only a warning, because
/// the operator may have accepted the loss.
fn abandoned_writes(survey: &Survey, timelines: &[Timeline]) -> Option<Finding> {
    let (cluster_id, kept) = survey
        .running()
        .find_map(|(_, it)| it.forced_from.as_ref())?;
    let old = timelines.iter().filter(|it| it.cluster_id == *cluster_id);
    let Timeline { name, v2_index, .. } = old.max_by_key(|it| it.v2_index)?;
    (v2_index > kept).then(|| {
        let cause = format!(
            "the forced recovery kept the writes up to v2 index {kept}, but the backup's timeline \
             {name} goes on to {v2_index}: the survivor was behind, or the old members ran again"
        );
        let fix = restore_fix(
            "if those writes matter more than all since the recovery",
            name,
            ". Otherwise move that timeline out of the destination",
        );
        Finding::warning("data", cause, fix)
    })
}

fn completeness(survey: &Survey, state: &str, lag: Lag) -> Finding {
    let (restores, repair) = (
        format!("the backup restores {state}"),
        Advice::RepairBackup.with(REPAIR),
    );
    let seconds = match lag {
        Lag::None => return Finding::ok("restore", restores),
        Lag::Seconds(seconds) => seconds,
        Lag::BeyondLog => {
            let cause = format!("{restores}, and is further behind than the members' logs reach");
            return Finding::warning("restore", cause, repair);
        }
    };
    let message = format!(
        "{restores}, and lacks the writes of the last {}",
        duration(seconds)
    );
    if age(survey, "continuous").is_some_and(|age| seconds > age.saturating_add(ROUNDING_SECONDS)) {
        let cause = format!(
            "{message}, although a backup process has stored some of them: the newest objects are \
             gone, or it writes to another destination"
        );
        Finding::failure("restore", cause, repair)
    } else if seconds > LAG_SECONDS_MAX {
        Finding::warning("restore", message, repair)
    } else {
        Finding::ok("restore", message)
    }
}

fn restorable(survey: &Survey, timelines: &[Timeline], restore: Option<&RestoreTest>) -> Finding {
    let repair = Advice::RepairBackup.with(REPAIR);
    match restore {
        Some(RestoreTest::Passed(state, lag)) => completeness(survey, state, *lag),
        Some(RestoreTest::Diverged(state)) => completeness(survey, state, Lag::None),
        Some(RestoreTest::Failed(error)) => {
            let cause = format!("the backup cannot restore its latest state: {error}");
            Finding::failure("restore", cause, repair)
        }
        Some(RestoreTest::Undecided(error)) => Finding::unknown(
            "restore",
            format!("the backup was not tested: {error}"),
            Advice::RepairBackup.with("correct --identity and the store's credentials"),
        ),
        None => {
            let fix = best_timeline(timelines).map_or(repair, |other| {
                let otherwise = format!(". Otherwise {REPAIR}");
                restore_fix(
                    "if the members have lost their data",
                    &other.name,
                    &otherwise,
                )
            });
            Finding::failure("restore", "the backup holds no state of this cluster", fix)
        }
    }
}

/// A finding to show in place of [`best_copy`] while a running member has not reported its log,
/// which may be the most complete. A member that starts without a majority reports nothing for
/// several election timeouts.
fn unranked_member(survey: &Survey) -> Option<Finding> {
    let is_ranked = |url| survey.running().any(|(it, _)| it.client_urls.contains(url));
    let mut closed = survey.closed_endpoints.iter();
    let url = closed.find(|&url| !is_ranked(url))?;
    // It may be down by now, since a supervisor keeps restarting a member that has no data.
    let cause = format!("the survivors were not ranked: {url} was starting, or its TLS failed");
    let fix = "run this again once it has started and TLS works. If it has no data, stop its \
               service first";
    Some(Finding::unknown("recovery", cause, Advice::Wait.with(fix)))
}

/// The same for a member that is connected to a survivor, but was not asked. A survivor that has
/// crashed may not have applied the client URLs of the others.
fn unlisted_survivor(survey: &Survey) -> Option<Finding> {
    let has_url = |id: &str| {
        let mut reports = survey.reports.iter();
        reports.any(|it| it.member.id == id && !matches!(it.state, State::Unstarted))
    };
    let mut links = survey.running().flat_map(|(_, status)| &status.peers);
    let id = &links.find(|it| it.connected && !has_url(&it.id))?.id;
    let cause = format!("the survivors were not ranked: {id} runs, but its client URL is unknown");
    let fix = Advice::CorrectEndpoints.with("name every member that runs in --endpoints");
    Some(Finding::unknown("recovery", cause, fix))
}

/// A finding to show in place of [`best_copy`] if the backup has a newer timeline of another
/// cluster. The survivors have then probably returned after a recovery, and lack the writes of the
/// cluster that replaced theirs.
fn replaced(survey: &Survey, timelines: Option<&[Timeline]>) -> Option<Finding> {
    let (own, newest) = (
        own_timeline(survey, timelines?)?,
        best_timeline(timelines?)?,
    );
    (newest.cluster_id != own.cluster_id).then(|| {
        let (own, newest) = (&own.name, &newest.name);
        let cause = format!(
            "the survivors were not ranked: their timeline is {own}, but {newest} is newer, so a \
             recovery has probably replaced their cluster"
        );
        let condition = "if so, stop them. If the newer cluster cannot come back";
        let otherwise = format!(". Otherwise run this again with --timeline {own}");
        Finding::unknown(
            "recovery",
            cause,
            restore_fix(condition, newest, &otherwise),
        )
    })
}

fn best_copy(
    survey: &Survey,
    timelines: Option<&[Timeline]>,
    restore: Option<&RestoreTest>,
) -> Option<Finding> {
    const CONDITION: &str = "start every member that still has its data, and run this again. \
                             Then, only if a majority cannot come back";

    // A member with a corrupt log cannot start with `--force-new-cluster`, so it is not ranked.
    let intact = survey.running().filter(|(_, status)| !status.repairing);
    let mut ranked: Vec<(&Member, (u64, u64))> = intact
        .map(|(member, status)| (member, (status.last_term, status.last_index)))
        .collect();
    ranked.sort_by_key(|&(_, entry)| Reverse(entry));
    let is_broken = matches!(restore, Some(RestoreTest::Failed(_)));
    let timeline = timelines.and_then(|all| Timeline::to_test(survey, all));
    let timeline = timeline.filter(|_| !is_broken || ranked.is_empty());
    let describe = |name: &str, (term, index)| format!("{name} ends at term {term}, index {index}");
    let logs = ranked
        .iter()
        .map(|(it, entry)| describe(it.label(), *entry));
    let backup = timeline.map(|it| describe("the backup", it.last_entry));
    let corrupt = survey.running().filter(|(_, status)| status.repairing);
    let corrupt = corrupt.map(|(it, _)| {
        format!(
            "{} has a corrupt log, but may have more writes, which `quoratectl snapshot save \
             --data-dir` can save",
            it.label()
        )
    });
    let logs = logs
        .chain(backup)
        .chain(corrupt)
        .collect::<Vec<_>>()
        .join("; ");

    let survivor = ranked.first();
    if let Some(timeline) = timeline
        && survivor.is_none_or(|(_, entry)| timeline.last_entry > *entry)
    {
        let unchecked = survivor.map_or(". No member was compared", |_| "");
        let cause = format!("the backup has the most complete log: {logs}{unchecked}");
        let alternative = survivor.map(|(member, _)| {
            format!(
                ". Or accept the loss of the writes that only the backup has, and {}. Old members \
                 then stop by themselves once they reach it",
                force_step(survey, member)
            )
        });
        let choices = format!(
            ". That keeps the most writes, but stops no old member: if a majority of them returns, \
             both clusters take writes, so stop them or cut off their clients first{}",
            alternative.unwrap_or_default()
        );
        let fix = restore_fix(CONDITION, &timeline.name, &choices);
        return Some(Finding::warning("recovery", cause, fix));
    }
    let (member, _) = survivor?;
    let name = member.label();
    let unchecked = match (timelines, timeline) {
        (None, _) => ". The backup was not compared; name it with --from",
        (Some(_), None) => ". The backup cannot restore a latest state of this cluster",
        (Some(_), Some(_)) => "",
    };
    let (_, status) = survey.running().find(|(it, _)| it.id == member.id)?;
    let silence = match status.leader_silence_seconds {
        Some(seconds) => format!("for {}", duration(seconds)),
        None => "since its start".to_owned(),
    };
    let cause = format!(
        "{name} has the most complete log: {logs}{unchecked}. It has not heard from a leader \
         {silence}; voters that do not respond here may still be serving"
    );
    let fix = format!(
        "{CONDITION}, {}. If it logs that it ignores that flag, delete the file `forced` in its \
         data directory, and start it again",
        force_step(survey, member)
    );
    Some(Finding::warning("recovery", cause, Advice::ForceSurvivor.with(fix)).about(member))
}

fn force_step(survey: &Survey, member: &Member) -> String {
    let id = survey.cluster_id();
    format!(
        "stop all members and start {} with --force-new-cluster{}",
        member.label(),
        id.map(|id| format!(" --replaces-cluster {id}"))
            .unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::survey::Report;
    use super::*;

    #[test]
    fn no_survivor_is_named_while_a_connected_one_was_not_asked() {
        for (connected, expected) in [(true, "not ranked"), (false, "most complete log")] {
            let status = json!({
                "lastTerm": 1, "lastIndex": 1, "lastVoters": ["a"],
                "peers": [{ "id": "c", "connected": connected }],
            });
            let survey = Survey {
                reports: vec![Report::of(json!({ "id": "b" }), status, None)],
                ..Survey::default()
            };
            assert!(check(&survey)[0].message.contains(expected), "{expected}");
        }
    }

    #[test]
    fn no_survivor_is_named_while_another_member_is_starting() {
        let status = json!({ "lastTerm": 1, "lastIndex": 1, "lastVoters": ["a"] });
        let survey = Survey {
            reports: vec![Report::of(json!({ "id": "b" }), status, None)],
            closed_endpoints: vec!["https://c:2379".into()],
            ..Survey::default()
        };
        let message = &check(&survey)[0].message;
        assert!(message.contains("not ranked: https://c:2379 was starting"));
    }

    #[test]
    fn a_timeline_that_lacks_writes_is_not_restored() {
        let all = [
            ("data", None, 1),
            ("empty", Some("data"), 2),
            ("restored", None, 3),
        ];
        let all = all.map(|(name, lacks, last_time_ms)| Timeline {
            name: name.into(),
            lacks: lacks.map(Into::into),
            last_time_ms,
            ..Timeline::default()
        });
        let best = |count| best_timeline(&all[..count]).map(|it| &*it.name);
        let expected = [None, Some("data"), Some("data"), Some("restored")];
        assert_eq!([0, 1, 2, 3].map(best), expected);
    }

    #[test]
    fn a_later_term_outranks_a_longer_log_and_a_corrupt_log_is_not_chosen() {
        let logs = [("a", 2, 90, false), ("b", 3, 50, false), ("c", 4, 99, true)];
        let reports = logs.map(|(id, term, index, repairing)| {
            let status = json!({"lastTerm": term, "lastIndex": index, "repairing": repairing});
            Report::of(json!({ "id": id }), status, None)
        });
        let survey = Survey {
            reports: reports.into(),
            ..Survey::default()
        };
        let finding = best_copy(&survey, None, None).expect("a finding");
        assert_eq!(finding.member.as_deref(), Some("b"));
        assert!(finding.message.contains("c has a corrupt log"));
    }
}
