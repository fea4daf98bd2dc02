//! `backup list` and `backup verify`.

use quorate_backup::archive::{Archive, Catalog, Mark, Setback, time_text};
use quorate_util::text::{byte_size, counted};
use serde_json::{Value, json};

use super::Source;
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln};

struct Report {
    catalog: Catalog,
    problems: Vec<String>,
    setback: Option<Setback>,
    is_replayed: bool,
}

pub(super) async fn run(source: &Source, verifies: bool, options: &Options) -> Result<()> {
    let archive = Archive::open(&source.read.location(&source.from))?;
    let wanted = source.read.timeline.clone();
    let inspect = move |archive: &Archive| {
        let (mut reports, ends) = (Vec::new(), archive.timeline_ends()?);
        for timeline in archive.matching_timelines(wanted.as_deref())? {
            let mut catalog = archive.catalog(timeline)?;
            let is_replayed = verifies && catalog.objects.iter().all(|it| archive.can_read(it));
            let mut problems = Vec::new();
            if verifies {
                let progress = output::byte_progress("Verifying", Some(bytes(&catalog)));
                problems = archive.verify(&mut catalog, |object| progress.inc(object.bytes))?;
            }
            problems.extend(gaps(&catalog));
            reports.push(Report {
                setback: catalog.setback(&ends),
                catalog,
                problems,
                is_replayed,
            });
        }
        Ok(reports)
    };
    let mut reports = archive.run(inspect).await?;
    reports.sort_by_key(|it| it.catalog.objects.last().map(|last| last.mark.time_ms));
    // If the newest timeline began with a rollback, that is a problem and not just a warning: until
    // the cluster is restored, it lacks writes that it has acknowledged.
    if source.read.timeline.is_none()
        && let Some(newest) = reports.last_mut()
    {
        let rollback = newest.setback.take_if(|it| it.is_rollback());
        newest.problems.extend(rollback.map(|it| it.describe()));
    }
    if options.is_json() {
        output::json(&json!({ "timelines": reports.iter().map(to_json).collect::<Vec<_>>() }));
    } else {
        print(&reports, verifies);
    }
    match verifies && reports.iter().any(|it| !it.problems.is_empty()) {
        true => Err(Error::silent(exit::FAILURE)),
        false => Ok(()),
    }
}

fn gaps(catalog: &Catalog) -> Vec<String> {
    let spans = catalog.spans();
    if spans.is_empty() {
        return vec![format!("{} has no intact full backup", catalog.timeline)];
    }
    let gaps = spans.iter().filter_map(|span| catalog.gap_after(span.last));
    gaps.map(|gap| {
        let latest = gap.before.mark.describe();
        format!("{}; the latest point before it is {latest}", gap.describe())
    })
    .collect()
}

fn bytes(catalog: &Catalog) -> u64 {
    catalog.objects.iter().map(|object| object.bytes).sum()
}

fn to_json(report: &Report) -> Value {
    let mark = |mark: Mark| {
        let time = time_text(mark.time_ms);
        json!({"revision": mark.revision, "index": mark.v2_index, "time": time})
    };
    let catalog = &report.catalog;
    let spans = catalog.spans().into_iter();
    let spans = spans.map(|it| json!({"from": mark(it.first.mark), "to": mark(it.last.mark)}));
    json!({
        "timeline": catalog.timeline.to_string(),
        "restorable": spans.collect::<Vec<_>>(),
        "fullBackups": catalog.fulls().count(),
        "objects": catalog.objects.len(),
        "bytes": bytes(catalog),
        "replayed": report.is_replayed,
        "problems": report.problems,
        "warnings": Vec::from_iter(report.setback.map(|it| it.describe())),
    })
}

fn print(reports: &[Report], is_verified: bool) {
    let mut rows = Vec::new();
    for Report { catalog, .. } in reports {
        for span in catalog.spans() {
            let (from, to) = (span.first.mark, span.last.mark);
            rows.push(vec![
                catalog.timeline.to_string(),
                time_text(from.time_ms),
                time_text(to.time_ms),
                format!("{}-{}", from.revision, to.revision),
                format!("{}-{}", from.v2_index, to.v2_index),
            ]);
        }
    }
    output::table(
        &["TIMELINE", "FROM", "TO", "REVISIONS", "V2 INDEXES"],
        &rows,
    );
    for report in reports {
        let catalog = &report.catalog;
        let (objects, fulls) = (catalog.objects.len(), catalog.fulls().count());
        let checked = match (is_verified, report.is_replayed) {
            (false, _) => "",
            (true, true) => "; checksums verified and log replayed",
            (true, false) => "; checksums verified, but replaying needs --identity",
        };
        outln!(
            "\n{}: {} and {}, {}{checked}",
            catalog.timeline,
            counted(fulls, "full backup"),
            counted(objects - fulls, "log object"),
            byte_size(bytes(catalog))
        );
        for problem in &report.problems {
            outln!("Problem: {problem}");
        }
        if let Some(setback) = report.setback {
            outln!("Warning: {}", setback.describe());
        }
    }
}
