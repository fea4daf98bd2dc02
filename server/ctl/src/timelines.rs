//! Reads the timelines of a continuous backup, for the health checks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use http::Method;
use quorate_backup::archive::writer::Status;
use quorate_backup::archive::{self, Archive};
use quorate_health::findings::Timeline;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::client::{Client, Request};
use crate::error::Result;
use crate::survey::member_list;

/// A member forgets the report when it restarts, and the operator may remove a timeline.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// How long an event is reported, as for the members' own.
const ALERT_WINDOW: Duration = Duration::from_secs(600);

pub(crate) fn describe(
    archive: &Archive,
    names: &[archive::Timeline],
) -> std::result::Result<Vec<Timeline>, archive::Error> {
    let (mut timelines, ends) = (Vec::new(), archive.timeline_ends()?);
    for &name in names {
        let catalog = archive.catalog(name)?;
        timelines.extend(catalog.spans().last().map(|span| {
            let mark = span.last.mark;
            Timeline {
                name: name.to_string(),
                cluster_id: format!("{:x}", name.cluster_id),
                number: name.number,
                lacks: catalog.setback(&ends).map(|it| it.end.timeline.to_string()),
                lacks_if_running: (catalog.setback_if_running(&ends))
                    .map(|it| it.end.timeline.to_string()),
                last_entry: (mark.position.term, mark.position.index),
                v2_index: mark.v2_index,
                last_time_ms: mark.time_ms,
            }
        }));
    }
    Ok(timelines)
}

/// Runs beside `backup run`, and reports to the members its alerts and any setback: they have lost
/// the data that would show one. The returned function takes each status of the writer.
pub(crate) fn spawn_reporter(archive: &Archive, client: &Client) -> impl Fn(&Status) + use<> {
    let (sender, current) = watch::channel(Status::default());
    tokio::spawn(report(archive.clone(), client.clone(), current));
    move |status: &Status| {
        sender.send_if_modified(|known| {
            comparable(&std::mem::replace(known, *status)) != comparable(status)
        });
    }
}

/// A timeline can be compared only once it has a full backup.
fn comparable(status: &Status) -> Option<archive::Timeline> {
    status.last_full.and(status.timeline)
}

/// The alerts of `alerts.yaml` that the members cannot infer from the backup's age.
#[derive(Default)]
struct Alerts {
    last: Status,
    raised: BTreeMap<&'static str, Instant>,
}

impl Alerts {
    fn update(&mut self, status: Status) -> String {
        let last = std::mem::replace(&mut self.last, status);
        for (name, is_raised) in [
            ("QuorateBackupGap", status.last_gap != last.last_gap),
            (
                "QuorateFullBackupsFail",
                status.full_failures > last.full_failures,
            ),
        ] {
            self.raised
                .extend(is_raised.then(|| (name, Instant::now())));
        }
        self.raised.retain(|_, at| at.elapsed() < ALERT_WINDOW);
        let foreign = (status.foreign_endpoints > 0).then_some("QuorateBackupForeignEndpoint");
        Vec::from_iter(self.raised.keys().copied().chain(foreign)).join("\n")
    }
}

async fn report(archive: Archive, client: Client, mut current: watch::Receiver<Status>) {
    let (mut comparison, mut alerts) = (Comparison::default(), Alerts::default());
    loop {
        let status = *current.borrow_and_update();
        if let Some(timeline) = comparable(&status) {
            match comparison.update(&archive, timeline).await {
                Ok(()) => {
                    let (lost, alerts) = (comparison.lost.as_deref(), alerts.update(status));
                    notify_members(&client, timeline, lost, &alerts).await;
                }
                Err(error) => debug!(%error, "cannot compare the timelines"),
            }
        }
        if let Ok(Err(_)) = timeout(REPORT_INTERVAL, current.changed()).await {
            return;
        }
    }
}

#[derive(Default)]
struct Comparison {
    /// The current timeline and all timelines, when they were last compared.
    inputs: Option<(archive::Timeline, Vec<archive::Timeline>)>,
    /// The name of an earlier timeline with writes that the current one lacks.
    lost: Option<String>,
}

impl Comparison {
    /// Lists the objects only if the set of timelines has changed.
    async fn update(&mut self, archive: &Archive, current: archive::Timeline) -> Result<()> {
        let inputs = Some((current, archive.run(Archive::timelines).await?));
        if inputs == self.inputs {
            return Ok(());
        }
        let list = move |it: &Archive| Ok((it.full_backups(current)?, it.timeline_ends()?));
        let (own, ends) = archive.run(list).await?;
        if own.objects.is_empty() {
            return Ok(());
        }
        let lost = own.setback_if_running(&ends).map(|setback| {
            warn!("{}", setback.describe());
            setback.end.timeline.to_string()
        });
        *self = Self { inputs, lost };
        Ok(())
    }
}

async fn notify_members(
    client: &Client,
    current: archive::Timeline,
    lost: Option<&str>,
    alerts: &str,
) {
    let cluster_id = format!("{:x}", current.cluster_id);
    for url in &client.all_urls().await {
        let notify = async {
            let known: Value = (client.send_to(url, Request::get("/admin/log")).await?).json()?;
            for (field, parameter, value) in [
                ("lostTimeline", "lost-timeline", lost),
                ("alerts", "alerts", Some(alerts)),
            ] {
                // Each `PUT` is audited, so only changes are sent.
                let is_outdated = known[field].as_str() != value;
                if is_outdated
                    && (member_list(client, url).await).is_some_and(|it| it.0 == cluster_id)
                {
                    let request = Request::new(Method::PUT, "/admin/log");
                    let request = request.query(parameter, value.unwrap_or("none"));
                    client.send_to(url, request).await?.success()?;
                }
            }
            Result::Ok(())
        };
        if let Err(error) = notify.await {
            debug!(url, %error, "cannot report the comparison of the timelines");
        }
    }
}
