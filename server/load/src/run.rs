//! Runs a plan: schedules its requests over the clients and records their outcomes.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::fan_out::FanOut;
use crate::kubernetes::ControlPlane;
use crate::plan::{Plan, Target, Workload};
use crate::report::{Failure, Report, record};
use crate::session::{Dialer, Session};
use crate::timeout::within;

const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

const INTERRUPT_INTERVAL: Duration = Duration::from_millis(500);

struct Run {
    plan: Plan,
    timeout: Duration,
    interrupted: Arc<AtomicBool>,
    started: Instant,
    /// The number of the next request. Whichever client is free takes it.
    next: Cell<u64>,
    report: Rc<RefCell<Report>>,
    fan_out: Option<Rc<FanOut>>,
    control_plane: Option<Rc<ControlPlane>>,
}

pub(super) async fn run(
    target: &Target,
    plan: &Plan,
    interrupted: &Arc<AtomicBool>,
    sample: &mut dyn FnMut(),
) -> io::Result<Report> {
    let dialer = Dialer::new(target, plan.connections).await?;
    let report = Rc::new(RefCell::new(Report::default()));
    let fan_out = (plan.workload == Workload::Watch)
        .then(|| Rc::new(FanOut::new(plan.watchers, plan.window, Rc::clone(&report))));
    let mut watchers = JoinSet::new();
    if let Some(fan_out) = &fan_out {
        for number in 0..plan.watchers {
            let watch = async {
                dialer
                    .session(number)
                    .await?
                    .watch(Rc::clone(fan_out))
                    .await
            };
            let failed = |error| io::Error::other(format!("cannot start watch {number}: {error}"));
            watchers.spawn_local(within(target.timeout, watch).await.map_err(failed)?);
        }
    }
    let mut control_plane = None;
    if plan.workload == Workload::Kubernetes {
        let start = ControlPlane::start(&dialer, plan, target.timeout, &report, &mut watchers);
        control_plane = Some(start.await?);
    }
    let mut sessions = Vec::new();
    for number in 0..plan.clients {
        sessions.push(within(target.timeout, dialer.session(number)).await?);
    }
    sample();
    let run = Rc::new(Run {
        plan: plan.clone(),
        timeout: target.timeout,
        interrupted: Arc::clone(interrupted),
        started: Instant::now(),
        next: Cell::new(0),
        report,
        fan_out,
        control_plane,
    });
    // Keep the sessions, so that the second `sample` still sees their connections open.
    let _still_connected = tokio::select! {
        sessions = run.run_clients(sessions) => sessions?,
        Some(ended) = watchers.join_next() => {
            let reason = ended?.err().map_or("closed by the server".to_owned(), |e| e.to_string());
            return Err(io::Error::other(format!("a watch or a list ended early: {reason}")));
        }
    };
    let mut report = run.report.take();
    report.elapsed = run.started.elapsed();
    sample();
    run.record_unsent(&mut report);
    Ok(report)
}

impl Run {
    async fn run_clients(self: &Rc<Self>, sessions: Vec<Session>) -> io::Result<Vec<Session>> {
        let value = Bytes::from(vec![b'x'; self.plan.value_bytes]);
        let mut clients = JoinSet::new();
        for session in sessions {
            clients.spawn_local(Rc::clone(self).client(session, value.clone()));
        }
        let sessions: io::Result<_> = clients.join_all().await.into_iter().collect();
        if let (Ok(_), Some(fan_out)) = (&sessions, &self.fan_out) {
            self.await_watchers(fan_out.drained()).await?;
        }
        if let (Ok(_), Some(control_plane)) = (&sessions, &self.control_plane) {
            self.await_watchers(control_plane.drained()).await?;
        }
        sessions
    }

    async fn client(self: Rc<Self>, mut session: Session, mut value: Bytes) -> io::Result<Session> {
        while let Some((number, due)) = self.next_request().await {
            if let Some(fan_out) = &self.fan_out {
                value = self
                    .await_watchers(fan_out.begin(number, due, self.plan.value_bytes))
                    .await?;
            }
            let sent = Instant::now();
            let outcome = match &self.control_plane {
                Some(it) => {
                    let update = it.update(session.v3()?, number, due.unwrap_or(sent));
                    Box::pin(within(self.timeout, update)).await
                }
                None => within(self.timeout, session.send(&self.plan, number, &value)).await,
            };
            self.record(&outcome, due.unwrap_or(sent), sent);
            if let (Err(_), Some(fan_out)) = (&outcome, &self.fan_out) {
                fan_out.end(number);
            }
            if let Err(Failure::NoResponse(error)) = outcome {
                if !self.plan.reconnects {
                    return Err(error);
                }
                sleep(RECONNECT_PAUSE).await;
            }
        }
        Ok(session)
    }

    async fn await_watchers<T>(&self, delivery: impl Future<Output = T>) -> io::Result<T> {
        let limit = self.timeout;
        let late =
            |_| io::Error::other(format!("an event did not reach every watcher in {limit:?}"));
        timeout(limit, delivery).await.map_err(late)
    }

    /// Takes the next request and, in an open loop, waits until it is due. `None` ends the client.
    async fn next_request(&self) -> Option<(u64, Option<Instant>)> {
        let (number, mut now) = (self.next.get(), Instant::now());
        let due = self.due(number);
        let is_over = now.max(due.unwrap_or(now)) >= self.started + self.plan.duration;
        if is_over || number >= self.plan.requests {
            return None;
        }
        self.next.set(number + 1);
        while !self.interrupted.load(Ordering::Relaxed) {
            let Some(due) = due.filter(|&due| due > now) else {
                return Some((number, due));
            };
            sleep_until(due.min(now + INTERRUPT_INTERVAL)).await;
            now = Instant::now();
        }
        None
    }

    fn due(&self, number: u64) -> Option<Instant> {
        Some(self.started + Duration::from_secs_f64(number as f64 / self.plan.rate?))
    }

    fn record(&self, outcome: &Result<(), Failure>, due: Instant, sent: Instant) {
        let (now, mut report) = (Instant::now(), self.report.borrow_mut());
        match outcome {
            Ok(()) => {
                record(&mut report.service_time, now - sent, 1);
                // In the watch workload, `FanOut` counts delivered events instead of writes.
                if self.fan_out.is_none() {
                    report.succeeded += 1;
                    record(&mut report.latency, now - due, 1);
                }
            }
            Err(Failure::Refused(_)) => {
                report.refused += 1;
                record(&mut report.refusal_time, now - sent, 1);
            }
            Err(Failure::NoResponse(_)) => {
                report.failed += 1;
                record(&mut report.latency, now - due, 1);
            }
        }
        if let Err(failure) = outcome {
            report
                .first_error
                .get_or_insert_with(|| failure.to_string());
        }
    }

    /// Records the requests of an open loop that were due but never sent. Otherwise a stall at the
    /// end would go unnoticed.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the rate and duration are limited"
    )]
    fn record_unsent(&self, report: &mut Report) {
        let Some(rate) = self.plan.rate else {
            return;
        };
        let seconds = report.elapsed.min(self.plan.duration).as_secs_f64();
        let backlog = self.next.get()..self.plan.requests.min((seconds * rate) as u64);
        report.unsent = backlog.end.saturating_sub(backlog.start);
        // To bound the work, record about 10,000 samples at most. Each stands for `group`
        // consecutive requests, and has the waiting time of the first.
        let group = report.unsent / 10_000 + 1;
        for number in backlog.clone().step_by(group as usize) {
            let waited = report
                .elapsed
                .saturating_sub(Duration::from_secs_f64(number as f64 / rate));
            record(&mut report.latency, waited, group.min(backlog.end - number));
        }
    }
}
