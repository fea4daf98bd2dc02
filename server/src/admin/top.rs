//! `GET /admin/top`: the clients, prefixes and methods that load this member, or each one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::session::{Need, Permit};
use quorate_runtime::Node;
use quorate_runtime::internal::Owner;
use quorate_util::task::spawn_blocking;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::collect::{self, Query, Reader};
use super::history::{number, parameter, uncached};
use super::{limits, traffic};
use crate::admission::{Budget, Record};
use crate::auth::owner;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::sync::stopping;
use crate::telemetry::process::{busy_times, cpu_time};
use crate::usage::{FRAME, KEPT, Report, Vitals};

const PERIOD_DEFAULT: Duration = Duration::from_secs(10);

const TURN_TIMEOUT: Duration = Duration::from_secs(5);

const DOCTOR_PERIOD: Duration = Duration::from_secs(60);

pub(crate) async fn serve(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let seconds = |name, least| {
        let parse = |text: &str| number(text).filter(|it| (least..=KEPT.as_secs()).contains(it));
        let expected = format!("{least} to {} seconds", KEPT.as_secs());
        parameter(head, name, &expected, parse).map(|it| it.map(Duration::from_secs))
    };
    let ago = seconds("ago", 0)?.unwrap_or_default();
    let length = seconds("seconds", 1)?.unwrap_or(PERIOD_DEFAULT);
    let permit = member.authorizer(head).admit_any(Need::User).await?;
    let owner = owner::of_permit(&permit, Record::of(head).and_then(|it| it.client()));
    let document = if collect::is_wanted(head)? {
        let turn = timeout(
            TURN_TIMEOUT,
            member.monitoring.collections.top.acquire(owner, 1),
        )
        .await;
        let turn = turn.map_err(|_| Failure::busy("too many clients are asking for the load"))?;
        let (node, reader) = (
            member.node.clone(),
            Reader::new(permit.user(), permit.auth()),
        );
        // The task keeps the turn even if the caller leaves, because the members go on working.
        let task = tokio::spawn(async move {
            let _turn = turn;
            all_reports(
                &node,
                &Query::Top {
                    reader,
                    ago,
                    length,
                },
            )
            .await
        });
        task.await.ok()
    } else {
        let budget = Record::of(head).map(|record| Arc::clone(record.budget()));
        report(member, budget, permit, owner, ago, length).await
    };
    let document = document.ok_or_else(|| Failure::busy("the member is stopping"))?;
    Ok(uncached(reply::json(
        StatusCode::OK,
        format!("{document}\n"),
    )))
}

async fn all_reports(node: &Node, query: &Query) -> Value {
    let members = collect::from_all::<Value>(node, query).await.into_iter();
    let members = members.map(|it| match it.report {
        Ok(report) => json!({ "id": it.id.to_string(), "name": it.name, "report": report }),
        Err(error) => json!({ "id": it.id.to_string(), "name": it.name, "error": error }),
    });
    json!({ "members": Vec::from_iter(members) })
}

/// This member's report, as far as `permit` allows. `None` if the member is stopping.
pub(super) async fn report(
    member: &Member,
    budget: Option<Arc<Budget>>,
    permit: Permit,
    owner: Owner,
    ago: Duration,
    length: Duration,
) -> Option<Value> {
    let view = member.node.view().await.ok()?;
    let limits = limits::visible(member, &permit, |_| true).await;
    let (activity, node) = (Arc::clone(&member.monitoring.activity), member.node.clone());
    activity.leases.refresh(&node).await;
    let document = member.node.offload(owner, move || {
        if let Some(budget) = budget {
            budget.collect_activity(node.v3_header().revision);
        }
        let reader = (permit.user()).map(|user| (user, permit.auth().permissions(Some(user))));
        let mut report = activity.report(ago.min(KEPT), length.min(KEPT), reader);
        let (_, v2_ttls, _) = view.counts;
        report.summary.leases = v2_ttls as u64 + node.metrics().v3_leases();
        report.summary.is_leader = view.status.leader == Some(node.id());
        report.limits = limits;
        json!(report)
    });
    document.await
}

/// The input of the check `bottleneck`. Only root may learn the heaviest client and its request.
pub(super) fn for_doctor(member: &Member, is_root: bool) -> Report {
    let (activity, mut report) = (&member.monitoring.activity, Report::default());
    report.summary = activity.summary(DOCTOR_PERIOD);
    if is_root && report.summary.slow > 0 {
        let all = activity.report(Duration::ZERO, DOCTOR_PERIOD, None);
        let heaviest = (all.clients.into_iter()).max_by(|a, b| a.load.total_cmp(&b.load));
        if let Some(client) = heaviest {
            let requests = all.requests.into_iter();
            let own = requests.filter(|it| it.client() == client.client());
            (report.requests).extend(own.max_by(|a, b| a.load.total_cmp(&b.load)));
            report.clients.push(client);
        }
    }
    report
}

pub(crate) async fn sample(member: Arc<Member>, budget: Arc<Budget>) {
    let sampling = async {
        let mut last = Meters::read(&member.node);
        loop {
            traffic::sample_delayed_calls(&member).await;
            if let Ok(view) = member.node.view().await {
                member
                    .monitoring
                    .health
                    .history_span
                    .sample(Instant::now(), &view);
            }
            sleep(FRAME).await;
            // An overloaded member may refuse this, and its frames matter most then.
            let diagnostics = member.node.diagnostics().await.into_iter();
            let peers = diagnostics.flat_map(|it| it.peers.into_values());
            let round_trips = peers.filter_map(|peer| Some((peer.name, peer.round_trip?)));
            let (member, budget) = (Arc::clone(&member), Arc::clone(&budget));
            let close = move || close_frame(&member, &budget, &last, round_trips.collect());
            last = spawn_blocking(close).await.ok()?;
        }
    };
    tokio::select! {
        () = stopping(&member.node) => {}
        // It ends only if its blocking task fails.
        None::<()> = sampling => {}
    }
}

/// Ends the frame that began at `last`, and returns the meters at which the next one begins.
#[inline(never)] // `benches/instructions.py` finds periodic work by name.
fn close_frame(
    member: &Member,
    budget: &Budget,
    last: &Meters,
    round_trips: BTreeMap<String, Duration>,
) -> Meters {
    budget.collect_activity(member.node.v3_header().revision);
    let now = Meters::read(&member.node);
    let vitals = now.since(last, round_trips);
    member.monitoring.activity.close_frame(vitals);
    now
}

struct Meters {
    at: Instant,
    syncs: (u64, Duration),
    cpu_time: Duration,
    busy_times: BTreeMap<PathBuf, Duration>,
}

impl Meters {
    fn read(node: &Node) -> Self {
        Self {
            at: Instant::now(),
            syncs: node.metrics().log_syncs(),
            cpu_time: cpu_time(),
            busy_times: busy_times(),
        }
    }

    fn since(&self, last: &Self, round_trips: BTreeMap<String, Duration>) -> Vitals {
        let cpu_time = self.cpu_time.saturating_sub(last.cpu_time);
        let busy_times = self.busy_times.iter().map(|(thread, time)| {
            time.saturating_sub(last.busy_times.get(thread).copied().unwrap_or_default())
        });
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Vitals {
            elapsed: self.at - last.at,
            syncs: self.syncs.0.saturating_sub(last.syncs.0),
            sync_time: self.syncs.1.saturating_sub(last.syncs.1),
            cpu_time,
            busy_time: busy_times.fold(cpu_time.div_f64(cores as f64), Duration::max),
            round_trips,
        }
    }
}
