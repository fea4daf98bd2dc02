//! Serves `move switch` and `move finish`, one at a time, and settles what they leave undone.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, Notify};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::control::Connection;
use super::findings::Findings;
use super::plan::{self, Phase, Side};
use super::readiness::Readiness;
use super::steps::Steps;
use crate::error::{Error, Result};
use crate::follower::leases;

const SETTLE_INTERVAL: Duration = Duration::from_millis(500);

/// etcd has stopped, and not just restarted, once it has refused connections for this long.
const STOPPED_MIN: Duration = Duration::from_secs(30);

/// A thorough sync may download a snapshot of etcd 3.4.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);

/// A hold begins once the copy catches up within this time, or no longer gains on the primary.
const GAP_MAX: Duration = Duration::from_millis(100);

/// How long `--force` waits for each store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const FENCE: &str = "Raising etcd's CORRUPT alarm, so that it refuses v3 writes. `etcdctl alarm \
    disarm` undoes that, but etcd gets no later write of quorate";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Planned,
    /// Ignores obstacles, but loses no write.
    Forced,
    /// The old primary is down.
    Emergency,
}

pub(super) struct Switch<'a> {
    pub(super) readiness: Readiness<'a>,
    steps: Steps<'a>,
    turn: Mutex<()>,
    /// Interrupts the settling in the background, which may wait for a store that is down.
    wants_turn: Notify,
    /// Whether everything agrees with the saved phase.
    is_settled: Cell<bool>,
}

impl<'a> Switch<'a> {
    pub(super) fn new(readiness: Readiness<'a>) -> Self {
        let Readiness {
            stores,
            copier,
            proxies,
            renewal,
        } = readiness;
        Self {
            steps: Steps::new(stores, copier, proxies, renewal),
            readiness,
            turn: Mutex::new(()),
            wants_turn: Notify::new(),
            is_settled: Cell::new(false),
        }
    }

    pub(super) const fn is_settled(&self) -> bool {
        self.is_settled.get()
    }

    /// Waits until no command is running, and keeps others from starting.
    pub(super) async fn take_turn(&self) -> MutexGuard<'_, ()> {
        self.wants_turn.notify_waiters();
        self.turn.lock().await
    }

    pub(super) async fn keep_settling(&self) -> Infallible {
        let (mut has_warned, mut etcd_seen_at) = (false, Instant::now());
        loop {
            if let Ok(_turn) = self.turn.try_lock() {
                let result = tokio::select! {
                    result = self.settle_or_finish(&mut etcd_seen_at) => result,
                    () = self.wants_turn.notified() => Ok(()),
                };
                if let (Err(error), false) = (&result, has_warned) {
                    warn!(%error, "cannot complete the last change; retrying");
                }
                has_warned = result.is_err();
            }
            sleep(SETTLE_INTERVAL).await;
        }
    }

    pub(super) async fn switch(
        &self,
        to: Side,
        force: bool,
        client: &mut Connection,
    ) -> Result<Findings> {
        let _turn = self.take_turn().await;
        let (phase, has_proxies) = (self.phase(), !self.readiness.proxies.urls.is_empty());
        if phase.primary() == to {
            self.settle().await?;
            return Ok(self.describe_result(Findings::default()).await);
        }
        if !phase.has_copy() {
            return Err(Error::new(
                "etcd is no longer a copy; go back to it with a snapshot of quorate",
            ));
        }
        let (steps, effect) = match (to, has_proxies) {
            (Side::Quorate, false) if force => {
                return Err(Error::new(
                    "a one-way switch cannot be forced; see `move status` for its obstacles",
                ));
            }
            (Side::Quorate, false) => (plan::ONE_WAY, FENCE),
            (Side::Etcd, false) => {
                return Err(Error::new("this switch needs `move run --haproxy`"));
            }
            (Side::Quorate, true) => (
                plan::TO_QUORATE,
                "etcd becomes the copy: it gets quorate's writes, leases and compactions. \
                 `quoratectl move switch etcd` undoes that",
            ),
            (Side::Etcd, true) => (
                plan::TO_ETCD,
                "etcd serves the clients again, and the move only reads it afterwards. \
                 `quoratectl move switch quorate` undoes that",
            ),
        };
        let (mode, mut found) = match force {
            true => self.prepare_to_force(to).await?,
            false => (Mode::Planned, self.prepare().await?),
        };
        if !found.have_passed() {
            client.say("Nothing was changed").await?;
            return Ok(found);
        }
        // This fails if the operator has canceled the command meanwhile.
        client.say(effect).await?;
        match self.change(steps, mode).await? {
            Some(skipped) if mode == Mode::Emergency => found.warn(
                "switch",
                format!("the last writes may be lost, and their revisions repeat ({skipped})"),
                "restart all clients",
            ),
            Some(skipped) => found.warn("switch", skipped, "check `move status` and the clients"),
            None => {}
        }
        if has_proxies {
            let seconds = self.steps.last_hold().as_secs_f64();
            found.ok("switch", format!("requests were held for {seconds:.3} s"));
            found.set("heldSeconds", seconds);
        }
        Ok(self.describe_result(found).await)
    }

    pub(super) async fn finish(&self, force: bool, client: &mut Connection) -> Result<Findings> {
        let _turn = self.take_turn().await;
        let (stores, mut found) = (self.readiness.stores, Findings::default());
        if self.phase().primary() == Side::Etcd {
            return Err(Error::new(
                "etcd is the primary; run `move switch quorate` first. To give up instead, take \
                 any proxies out, stop `move run`, and delete the quorate cluster",
            ));
        }
        // The way back must not be given up while quorate is down.
        stores.quorate.revision().await?;
        self.settle().await?;
        if self.phase() == Phase::Finished {
            return Ok(self.describe_result(found).await);
        }
        let has_stopped = stores.has_etcd_stopped().await;
        if self.phase() == Phase::Fenced && !force && !has_stopped {
            let ids = leases::list(&stores.etcd).await?;
            if leases::any_is_running(&stores.etcd, &ids).await? {
                return Err(Error::new(
                    "leases are still running in etcd, so clients may hold locks there; stop all \
                     its members, or pass --force if every client has moved",
                ));
            }
        }
        if self.phase() == Phase::Quorate {
            // This notices a write that has just reached etcd.
            let _ = timeout(PROBE_TIMEOUT, self.readiness.copier.sync(false)).await;
        }
        if let Some(reason) = self.readiness.copier.broken() {
            let fix =
                "if a client has written to etcd, repeat that in quorate before you delete etcd";
            found.warn("copy", format!("the copy was broken: {reason}"), fix);
        }
        client.say(FENCE).await?;
        let mode = if force { Mode::Forced } else { Mode::Planned };
        let was_fenced = self.phase() == Phase::Fenced;
        let skipped = self.change(plan::FINISH, mode).await?;
        if !was_fenced && (has_stopped || skipped.is_some()) {
            found.warn(
                "etcd",
                "etcd is down, so it has no alarm",
                "never start it again",
            );
        }
        Ok(self.describe_result(found).await)
    }

    /// Says which store serves, and what is left to do.
    pub(super) fn describe_phase(&self, found: &mut Findings) {
        let primary = self.phase().primary();
        found.set("primary", primary.to_string());
        found.set("finished", self.phase() == Phase::Finished);
        match self.phase() {
            Phase::Etcd | Phase::Renewing | Phase::Fencing | Phase::Quorate => {
                found.ok(
                    "move",
                    format!("{primary} serves, and {} is the copy", primary.other()),
                );
            }
            Phase::Fenced => found.warn(
                "move",
                "quorate serves, but expires no lease, because clients may hold locks in etcd",
                "point the clients at quorate now, then stop etcd for good, and run `move finish`",
            ),
            Phase::Finished => found.ok(
                "move",
                "the move has finished; stop `move run` once no proxy is left",
            ),
        }
    }

    fn phase(&self) -> Phase {
        self.readiness.stores.phase()
    }

    async fn prepare(&self) -> Result<Findings> {
        self.settle().await?;
        let mut found = self.readiness.examine().await;
        if found.have_passed() {
            let synced = timeout(SYNC_TIMEOUT, self.close_the_gap()).await;
            synced.map_err(|_| Error::new("the copy has stalled; nothing was changed"))??;
        }
        found.keep_problems();
        Ok(found)
    }

    /// A thorough sync pauses the replay, for seconds if there are many leases. The writes of that
    /// time are replayed now, since clients would wait for them during the hold.
    async fn close_the_gap(&self) -> Result<()> {
        let copier = self.readiness.copier;
        copier.sync(true).await?;
        let mut previous = Duration::MAX;
        loop {
            let began = Instant::now();
            copier.sync(false).await?;
            let elapsed = began.elapsed();
            if elapsed <= GAP_MAX || elapsed >= previous {
                return Ok(());
            }
            previous = elapsed;
        }
    }

    /// Refuses only a switch that would make matters worse.
    async fn prepare_to_force(&self, to: Side) -> Result<(Mode, Findings)> {
        let Readiness {
            stores,
            copier,
            proxies,
            ..
        } = self.readiness;
        let responds = async |side| {
            let revision = timeout(PROBE_TIMEOUT, stores.get(side).revision()).await;
            matches!(revision, Ok(Ok(_)))
        };
        let (is_target_up, is_primary_up, synced) = tokio::join!(
            responds(to),
            responds(to.other()),
            timeout(PROBE_TIMEOUT, copier.sync(false))
        );
        if !is_target_up {
            return Err(Error::new(format!(
                "{to} does not respond; nothing was changed"
            )));
        }
        if is_primary_up && !matches!(synced, Ok(Ok(_))) {
            return Err(Error::new(format!(
                "{} responds, and has writes that the copy lacks; see `move status`. To lose \
                 them, stop it first",
                to.other()
            )));
        }
        for url in &proxies.urls {
            proxies.settled_report(url).await?;
        }
        let mut found = Findings::default();
        if let Some(reason) = copier.broken() {
            let message = format!(
                "{to} has no write after revision {}: {reason}",
                copier.copied()
            );
            found.warn("copy", message, "keep the data of the other store");
        }
        match is_primary_up {
            true => Ok((Mode::Forced, found)),
            false => Ok((Mode::Emergency, found)),
        }
    }

    /// Makes a change, or undoes it. Returns the error that `mode` has overridden, if any.
    async fn change(&self, steps: &[plan::Step], mode: Mode) -> Result<Option<Error>> {
        self.is_settled.set(false);
        let outcome = match mode {
            Mode::Forced | Mode::Emergency => self.steps.force(steps, mode == Mode::Forced).await,
            Mode::Planned => self.steps.run(steps).await.map(|()| None),
        };
        if mode != Mode::Planned && outcome.is_ok() {
            self.readiness.copier.on_forced_switch();
        }
        let (settled, primary) = (self.settle().await, self.phase().primary());
        info!(phase = ?self.phase(), "{primary} is the primary");
        let state = match settled {
            Ok(()) if outcome.is_ok() => return outcome,
            Ok(()) => format!("{primary} serves the clients"),
            Err(error) => format!("{primary} is the primary, but `move run` {error}; it retries"),
        };
        Err(match outcome {
            Ok(_) => Error::new(state),
            Err(error) => Error::new(format!("{error}. {state}")),
        })
    }

    async fn settle(&self) -> Result<()> {
        if !self.is_settled() {
            self.steps.run(self.phase().settle()).await?;
            self.is_settled.set(true);
        }
        Ok(())
    }

    async fn settle_or_finish(&self, etcd_seen_at: &mut Instant) -> Result<()> {
        if !self.is_settled() {
            let settled = self.settle().await;
            *etcd_seen_at = Instant::now();
            return settled;
        }
        if self.phase() != Phase::Fenced || !self.readiness.stores.has_etcd_stopped().await {
            *etcd_seen_at = Instant::now();
        } else if etcd_seen_at.elapsed() >= STOPPED_MIN {
            info!("etcd has stopped, so the move finishes, and leases expire again");
            self.change(plan::FINISH, Mode::Planned).await?;
        }
        Ok(())
    }

    async fn describe_result(&self, mut found: Findings) -> Findings {
        self.describe_phase(&mut found);
        if self.phase() == Phase::Finished {
            return found;
        }
        for url in &self.readiness.proxies.urls {
            if let Err(error) = self.readiness.proxies.direct(url).await {
                found.fail("proxies", error, "start it; `move run` then directs it");
            }
        }
        found
    }
}
