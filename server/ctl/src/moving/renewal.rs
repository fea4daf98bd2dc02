//! Keeps all leases in etcd alive while it is the copy, and during a switch.
//!
//! etcd cannot suspend expiry, and one expiry in the copy breaks it. So this has its own task and
//! connection, and depends on neither quorate nor the replay.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::v3::Client;
use quorate_proto as pb;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::follower::CONCURRENCY;

const PAUSE: Duration = Duration::from_millis(50);
const LIST_INTERVAL: Duration = Duration::from_secs(2);

/// A round that takes longer is repeated at another member. The shortest TTL is normally 2 s.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// Short leases are renewed first. One whose TTL is not known yet ranks as this one does.
const ASSUMED_TTL: Duration = Duration::from_secs(30);

pub(super) struct Renewal {
    etcd: Client,
    /// `None` while nothing is renewed.
    schedule: Mutex<Option<Schedule>>,
    /// Held during each round.
    round: tokio::sync::Mutex<()>,
    wants_list: Notify,
}

#[derive(Default)]
struct Schedule {
    leases: BTreeMap<i64, Lease>,
    listed_at: Option<Instant>,
    /// A lease that was last renewed before this time is due.
    wanted_at: Option<Instant>,
}

struct Lease {
    ttl: Duration,
    added_at: Instant,
    renewed_at: Option<Instant>,
}

impl Renewal {
    pub(super) fn spawn(etcd: Client) -> Arc<Self> {
        let renewal = Arc::new(Self {
            etcd,
            schedule: Mutex::default(),
            round: tokio::sync::Mutex::default(),
            wants_list: Notify::new(),
        });
        tokio::spawn(Arc::clone(&renewal).keep_listing());
        tokio::spawn(Arc::clone(&renewal).keep_renewing());
        renewal
    }

    pub(super) fn start(&self) {
        self.schedule().get_or_insert_default();
        self.wants_list.notify_one();
    }

    pub(super) fn stop(&self) {
        *self.schedule() = None;
    }

    /// Adds leases that were just granted, and could expire before the next list.
    pub(super) fn add(&self, ids: impl Iterator<Item = i64>) {
        if let Some(schedule) = &mut *self.schedule() {
            schedule.leases.extend(ids.map(|id| (id, Lease::new())));
        }
    }

    /// Waits until every lease that exists now has been renewed again.
    pub(super) async fn renew_all(&self) {
        let began = Some(Instant::now());
        self.schedule().get_or_insert_default().wanted_at = began;
        self.wants_list.notify_one();
        while (self.schedule().as_ref()).is_some_and(|it| it.listed_at < began) {
            sleep(PAUSE / 5).await;
        }
        let listed = Instant::now();
        let is_left = |it: &Lease| it.added_at <= listed && it.renewed_at < began;
        while (self.schedule().as_ref()).is_some_and(|it| it.leases.values().any(is_left)) {
            sleep(PAUSE / 5).await;
        }
    }

    /// Whether leases should be renewed, but are not, as when etcd is out of reach.
    pub(super) fn is_behind(&self) -> bool {
        let is_overdue = |lease: &Lease| match lease.renewed_at {
            Some(at) => at.elapsed() > lease.ttl / 3,
            None => lease.added_at.elapsed() > ROUND_TIMEOUT / 2,
        };
        let schedule = self.schedule();
        (schedule.as_ref())
            .is_some_and(|it| it.listed_at.is_none() || it.leases.values().any(is_overdue))
    }

    /// Runs `work` between two rounds, so that etcd's metrics show no stream of this process. If
    /// it is slow, the rounds go on beside it.
    pub(super) async fn between_rounds<T>(&self, work: impl Future<Output = T>) -> T {
        let (round, mut work) = (self.round.lock().await, std::pin::pin!(work));
        let result = timeout(ROUND_TIMEOUT / 4, &mut work).await;
        drop(round);
        match result {
            Ok(result) => result,
            Err(_) => work.await,
        }
    }

    async fn keep_listing(self: Arc<Self>) {
        loop {
            let (began, mut pause) = (Instant::now(), LIST_INTERVAL);
            if self.schedule().is_some() {
                let list = self.etcd.call(pb::LeaseLeasesRequest {}).await;
                match (list, &mut *self.schedule()) {
                    (Ok(list), Some(schedule)) => {
                        for lease in list.leases {
                            schedule.leases.entry(lease.id).or_insert_with(Lease::new);
                        }
                        schedule.listed_at = Some(began);
                    }
                    // The copy reports an outage of etcd.
                    (Err(_), _) | (_, None) => pause = 4 * PAUSE,
                }
            }
            let _ = timeout(pause, self.wants_list.notified()).await;
        }
    }

    async fn keep_renewing(self: Arc<Self>) {
        let mut round_timeout = ROUND_TIMEOUT;
        loop {
            let due = self.schedule().as_ref().map(Schedule::due);
            let renewals = due.into_iter().flatten().map(|id| self.renew(id));
            let round = self.round.lock().await;
            let renewed = timeout(round_timeout, join_all(renewals)).await;
            drop(round);
            match renewed {
                Ok(renewed) if renewed.contains(&true) => round_timeout = ROUND_TIMEOUT,
                Ok(_) => sleep(PAUSE).await,
                Err(_) => {
                    // The next round must also connect and log in.
                    round_timeout = (2 * round_timeout).min(8 * ROUND_TIMEOUT);
                    self.etcd.fail_over().await;
                }
            }
        }
    }

    /// Returns whether etcd has responded.
    async fn renew(&self, id: i64) -> bool {
        let sent_at = Instant::now();
        let Ok(response) = self.etcd.call(pb::LeaseKeepAliveRequest { id }).await else {
            return false;
        };
        if let Some(Schedule { leases, .. }) = &mut *self.schedule()
            // The ID may have been granted again meanwhile.
            && let Some(lease) = leases.get_mut(&id).filter(|it| it.added_at <= sent_at)
        {
            lease.ttl = Duration::from_secs(response.ttl.unsigned_abs());
            lease.renewed_at = Some(sent_at);
            if response.ttl <= 0 {
                leases.remove(&id);
            }
        }
        true
    }

    fn schedule(&self) -> MutexGuard<'_, Option<Schedule>> {
        self.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Schedule {
    /// The leases of the next round.
    fn due(&self) -> Vec<i64> {
        let now = Instant::now();
        let is_due = |lease: &Lease| {
            lease.renewed_at < self.wanted_at
                || (lease.renewed_at).is_none_or(|at| now - at >= lease.ttl / 4)
        };
        let due = self.leases.iter().filter(|(_, lease)| is_due(lease));
        let mut due = Vec::from_iter(due.map(|(&id, it)| (it.ttl, it.renewed_at, id)));
        if due.len() > CONCURRENCY {
            due.select_nth_unstable(CONCURRENCY);
            due.truncate(CONCURRENCY);
        }
        due.into_iter().map(|(.., id)| id).collect()
    }
}

impl Lease {
    fn new() -> Self {
        Self {
            ttl: ASSUMED_TTL,
            added_at: Instant::now(),
            renewed_at: None,
        }
    }
}
