//! Carries out the steps of `plan`, within their time limits.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_util::text::counted;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::debug;

use super::copy::Copier;
use super::plan::Step;
use super::relay::protocol::Report;
use super::relays::Relays;
use super::renewal::Renewal;
use super::stores::Stores;
use crate::error::{Error, Result};
use crate::follower::name_keys;

/// A switch is undone unless it takes effect this soon after the relays begin to hold.
const HOLD_MAX: Duration = Duration::from_secs(3);

/// The limit for any other step. Only renewing very many leases takes longer.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct Steps<'a> {
    stores: &'a Stores,
    copier: &'a Copier<'a>,
    relays: &'a Relays,
    renewal: &'a Renewal,
    /// When the last hold began, and how long it took.
    hold: Cell<(Option<Instant>, Duration)>,
    /// What the running step waits for.
    awaited: RefCell<String>,
}

impl<'a> Steps<'a> {
    pub(super) fn new(
        stores: &'a Stores,
        copier: &'a Copier<'a>,
        relays: &'a Relays,
        renewal: &'a Renewal,
    ) -> Self {
        Self {
            stores,
            copier,
            relays,
            renewal,
            hold: Cell::default(),
            awaited: RefCell::default(),
        }
    }

    pub(super) const fn last_hold(&self) -> Duration {
        self.hold.get().1
    }

    /// Runs steps until one fails.
    pub(super) async fn run(&self, steps: &[Step]) -> Result<()> {
        let mut hold_end = None;
        for &step in steps {
            hold_end = hold_end.or((step == Step::Hold).then(|| Instant::now() + HOLD_MAX));
            let limit = match step == Step::AwaitRenewal {
                true => RENEWAL_TIMEOUT,
                false => STEP_TIMEOUT,
            };
            let result = timeout_at(hold_end.unwrap_or(Instant::now() + limit), self.take(step));
            self.explain(step, result.await.ok())?;
        }
        Ok(())
    }

    /// Like [`Self::run`], but goes on after the optional steps. Returns their first error.
    /// While the old primary is up, its writes must still be copied.
    pub(super) async fn force(&self, steps: &[Step], is_primary_up: bool) -> Result<Option<Error>> {
        let mut skipped = None;
        for &step in steps {
            let is_optional = step.is_optional() && !(is_primary_up && step == Step::CatchUp);
            // Once the old primary has failed, clients must not wait for it again and again.
            let limit = match skipped.is_some() && is_optional {
                true => HOLD_MAX / 4,
                false => HOLD_MAX,
            };
            let result = self.explain(step, timeout(limit, self.take(step)).await.ok());
            let primary = self.stores.phase().primary();
            match result {
                // The old primary has returned meanwhile.
                Err(error) if step == Step::CatchUp && self.stores.is_up(primary).await => {
                    return Err(error);
                }
                Err(error) if is_optional => skipped = skipped.or(Some(error)),
                result => result?,
            }
        }
        Ok(skipped)
    }

    /// `result` is `None` after a timeout.
    fn explain(&self, step: Step, result: Option<Result<()>>) -> Result<()> {
        let awaited = self.awaited.take();
        let result = result.unwrap_or_else(|| Err(Error::new(format!("timed out{awaited}"))));
        result.map_err(|error| Error::new(format!("cannot {}: {error}", step.purpose())))
    }

    async fn take(&self, step: Step) -> Result<()> {
        debug!(?step, "taking a step");
        match step {
            Step::Save(phase) => self.stores.state.update(|state| {
                (state.phase, state.confirmed) = (phase, self.copier.copied());
            })?,
            Step::Role(role) => self.stores.set_role(role).await?,
            Step::StartRenewing => self.renewal.start(),
            Step::AwaitRenewal => self.renewal.renew_all().await,
            Step::StopRenewing => self.renewal.stop(),
            Step::Hold => {
                self.hold.set((Some(Instant::now()), Duration::ZERO));
                self.relays.hold().await?;
            }
            Step::AwaitClosed => self.await_relays(|it| it.forwarded).await?,
            Step::AwaitIdle => {
                self.await_relays(|it| it.open).await?;
                self.await_calls().await?;
            }
            Step::Barrier => self.stores.barrier().await?,
            Step::AwaitUsers => drop(self.copier.sync(false).await?),
            Step::Route(store) => {
                self.relays.release(store).await;
                if let (Some(began), _) = self.hold.get() {
                    self.hold.set((None, began.elapsed()));
                }
            }
            Step::Fence => self.stores.fence().await?,
            Step::Unfence => self.stores.unfence().await?,
            Step::CatchUp => self.catch_up().await?,
            Step::CopyFrom(store) => self.copier.copy_from(Some(store)),
            Step::StopCopying => self.copier.copy_from(None),
        }
        Ok(())
    }

    async fn await_relays(&self, count: fn(&Report) -> usize) -> Result<()> {
        loop {
            let reports = self.relays.held_reports().await?;
            let mut counts = self.relays.all.iter().zip(reports.iter().map(count));
            let Some((relay, count)) = counts.find(|(_, count)| *count > 0) else {
                return Ok(());
            };
            let (count, address) = (counted(count, "connection"), &relay.address);
            self.wait_for(&format!("{count} of the relay at {address}"))
                .await;
        }
    }

    async fn await_calls(&self) -> Result<()> {
        loop {
            let count = self.stores.open_calls(self.stores.phase().primary());
            let calls = match self.renewal.between_rounds(count).await? {
                0 => return Ok(()),
                count => counted(count, "call"),
            };
            self.wait_for(&format!(
                "{calls}. Stop the clients of the private ports. etcd also counts closed WebSocket \
                 watches until it restarts; if those are the cause, switch with --force"
            ))
            .await;
        }
    }

    async fn catch_up(&self) -> Result<()> {
        loop {
            let synced = self.copier.sync(false).await?;
            match name_keys(synced.differing_leases.iter().map(|id| format!("{id:x}"))) {
                None if synced.is_current => return Ok(()),
                None => self.wait_for("a writer that bypasses the relays").await,
                Some(ids) => self.wait_for(&format!("the leases {ids}")).await,
            }
        }
    }

    async fn wait_for(&self, what: &str) {
        self.awaited.replace(format!(" waiting for {what}"));
        sleep(POLL_INTERVAL).await;
    }
}
