//! Reports unclean stops, of which a quick restart leaves no other sign.

use std::time::Duration;

use quorate_config::logging::WINDOW;
use quorate_util::text::counted;

use super::finding::{Advice, Finding, Note};
use super::survey::Survey;
use crate::status::MemberStatus;

/// Fewer in ten minutes may be a power cut, or a supervisor that kills instead of stopping.
const LOOP_CRASHES_MIN: u64 = 3;

const DAY: Duration = Duration::from_secs(24 * 3600);

pub(super) fn check(survey: &Survey) -> impl Iterator<Item = Finding> {
    survey.running().filter_map(|(member, status)| {
        let (name, count) = (member.label(), within(status, WINDOW));
        let cause = format!("{name} has had {count} unclean stops in the last 10 minutes");
        let fix = "run `quoratectl events`, and read its log and the kernel's at those times";
        let fix = Advice::ReadLog
            .with(fix)
            .see("docs/quoratectl.md#what-has-happened");
        (count >= LOOP_CRASHES_MIN).then(|| Finding::warning("errors", cause, fix).about(member))
    })
}

pub(super) fn notes(survey: &Survey) -> impl Iterator<Item = Note> {
    let unreported = survey
        .running()
        .filter(|(_, it)| within(it, WINDOW) < LOOP_CRASHES_MIN);
    unreported.filter_map(|(member, status)| {
        let count = within(status, DAY);
        let (name, stops) = (member.label(), counted(count, "unclean stop"));
        let message = format!("{name} has had {stops} in the last day; see `quoratectl events`");
        (count > 0).then(|| Note::new("errors", message))
    })
}

fn within(status: &MemberStatus, period: Duration) -> u64 {
    status
        .crash_ages
        .iter()
        .filter(|&&age| age < period.as_secs())
        .count() as u64
}
