//! Serves `move switch`. It also makes all changes take turns, and settles what they leave undone.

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
use super::renewal::Renewal;
use super::steps::Steps;
use super::stores::PROBE_TIMEOUT;
use crate::error::{Error, Result};
use crate::follower::policy;

const SETTLE_INTERVAL: Duration = Duration::from_millis(500);

/// A thorough sync may download a snapshot of etcd 3.4.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);

/// A hold begins once the copy catches up within this time, or no longer gains on the primary.
const GAP_MAX: Duration = Duration::from_millis(100);

/// How long `--force` waits for the copy while the primary is up. Leaving a frozen member takes the
/// copy 12 s.
const FORCED_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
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
    pub(super) fn new(readiness: Readiness<'a>, renewal: &'a Renewal) -> Self {
        let Readiness {
            stores,
            copier,
            relays,
        } = readiness;
        Self {
            steps: Steps::new(stores, copier, relays, renewal),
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
        let mut has_warned = false;
        loop {
            if let Ok(_turn) = self.turn.try_lock() {
                let result = tokio::select! {
                    result = self.settle() => result,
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
        let (phase, has_relays) = (self.phase(), !self.readiness.relays.is_empty());
        if phase.is_one_way() && to == Side::Etcd {
            return self.unfence().await;
        }
        if phase.primary() == to {
            self.settle().await?;
            return self.describe_result(Findings::default()).await;
        }
        if !phase.has_copy() {
            return Err(Error::new(
                "etcd is no longer a copy; go back to it with a snapshot of quorate",
            ));
        }
        if phase.is_one_way() {
            return Err(Error::new(
                "etcd was fenced; stop it and run `move finish`, or run `move switch etcd`",
            ));
        }
        let (steps, effect) = match (to, has_relays) {
            (Side::Quorate, false) => {
                return Err(Error::new(
                    "a switch needs `move run --relays`. Without relays there is no way back: run \
                     `move fence`, stop etcd, and run `move finish`",
                ));
            }
            (Side::Etcd, false) => return Err(Error::new("a switch needs `move run --relays`")),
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
        let seconds = self.steps.last_hold().as_secs_f64();
        found.ok(
            "switch",
            format!("connections were held for {seconds:.3} s"),
        );
        found.set("heldSeconds", seconds);
        self.describe_result(found).await
    }

    async fn unfence(&self) -> Result<Findings> {
        // While etcd is down, the operator must still be able to finish.
        self.readiness.stores.identify_etcd().await?;
        self.change(plan::UNFENCE, Mode::Planned).await?;
        let mut found = Findings::default();
        if policy::is_enabled(&self.readiness.stores.etcd).await? {
            let message = "under the alarm, any user of etcd 3.4 or 3.5 could take the root role";
            found.warn("users", message, "review etcd's users and roles");
        }
        self.describe_result(found).await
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
                "both stores are read-only, and any user of etcd 3.4 or 3.5 can take its root role",
                "stop all members of etcd now, and run `move finish`. `move switch etcd` goes back",
            ),
            Phase::Disarmed => found.fail(
                "move",
                format!(
                    "etcd's alarm was disarmed, and quorate lacks any write after revision {}",
                    self.readiness.copier.copied()
                ),
                "start etcd, and repeat `move fence`. `move finish --force` gives up those writes",
            ),
            Phase::Finished => found.ok(
                "move",
                "the move has finished; stop `move run` once no relay is left",
            ),
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.readiness.stores.phase()
    }

    /// Returns the obstacles and warnings. Without an obstacle, the copy has just caught up.
    pub(super) async fn prepare(&self) -> Result<Findings> {
        let settled = self.settle().await;
        let mut found = self.readiness.examine().await;
        if found.have_passed() {
            settled?;
            if self.phase().primary() == Side::Etcd {
                // This connects to each member, for which clients would otherwise wait.
                self.readiness.stores.barrier().await?;
            }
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
            relays,
        } = self.readiness;
        if !stores.is_up(to).await {
            return Err(Error::new(format!(
                "{to} does not respond; nothing was changed"
            )));
        }
        let (deadline, mut mode) = (Instant::now() + FORCED_SYNC_TIMEOUT, Mode::Emergency);
        while mode == Mode::Emergency && stores.is_up(to.other()).await {
            if let Ok(Ok(_)) = timeout(PROBE_TIMEOUT, copier.sync(false)).await {
                mode = Mode::Forced;
            } else if copier.broken().is_some() || Instant::now() >= deadline {
                return Err(Error::new(format!(
                    "{} responds, and has writes that the copy lacks; see `move status`. To lose \
                     them, stop it first",
                    to.other()
                )));
            }
        }
        relays.reports().await?;
        let mut found = Findings::default();
        if let Some(reason) = copier.broken() {
            let message = format!(
                "{to} has no write after revision {}: {reason}",
                copier.copied()
            );
            found.warn("copy", message, "keep the data of the other store");
        }
        Ok((mode, found))
    }

    /// Makes a change, or undoes it. Returns the error that `mode` has overridden, if any.
    pub(super) async fn change(&self, steps: &[plan::Step], mode: Mode) -> Result<Option<Error>> {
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

    pub(super) async fn settle(&self) -> Result<()> {
        if !self.is_settled() {
            self.steps.run(self.phase().settle()).await?;
            self.is_settled.set(true);
        }
        Ok(())
    }

    pub(super) async fn describe_result(&self, mut found: Findings) -> Result<Findings> {
        self.describe_phase(&mut found);
        if self.phase().has_copy() {
            let mut routes = self.readiness.check_routes().await?;
            routes.keep_problems();
            found.append(routes);
        }
        Ok(found)
    }
}
