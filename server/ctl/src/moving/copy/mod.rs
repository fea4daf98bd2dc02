//! Keeps the copy exact, in whichever direction the move has.
//!
//! Three loops run side by side: `feed` reads the primary, `replay` writes the copy, and `verify`
//! compares them. Between two batches, a *sync* copies what has no revision: leases, users and
//! compactions.

mod chain;
mod fault;
mod feed;
mod large_revision;
mod leases;
mod live_watch;
mod replay;
mod revision;
mod source_watch;
mod spool;
pub(super) mod users;
mod verify;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use quorate_client::v3::ErrorKind;
use quorate_proto as pb;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{error, info, warn};

use super::parity::ensure_protected;
use super::plan::Side;
use super::renewal::Renewal;
use super::stores::{Stores, is_compacted};
use crate::error::Error;
use fault::Fault;
use feed::Feed;
use leases::LeaseCopy;
use replay::Replay;
use users::{SyncTrigger, Users};
use verify::Comparison;

const RETRY_PAUSE: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Each batch costs the primary a few reads, so a copy that has caught up collects for this long.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The pauses between two syncs and two comparisons. Each also lasts for at least the given
/// multiple of the work before it.
const SYNC_PAUSE: (Duration, u32) = (Duration::from_secs(2), 4);
const COMPARISON_PAUSE: (Duration, u32) = (Duration::from_secs(60), 50);

pub(super) struct Copier<'a> {
    stores: &'a Stores,
    renewal: &'a Renewal,
    /// The store whose writes are replayed.
    primary: watch::Sender<Option<Side>>,
    copied: watch::Sender<i64>,
    waiting: RefCell<Vec<SyncRequest>>,
    wants_sync: Notify,
    /// Set after a forced switch, when the users may differ.
    doubts_users: Cell<bool>,
    verified: Cell<Option<Verified>>,
    broken: RefCell<Option<String>>,
    /// The latest cause of a stall, and when it was logged.
    stall: RefCell<Option<(String, Instant)>>,
}

/// A completed comparison of all keys.
#[derive(Clone, Copy)]
pub(super) struct Verified {
    pub(super) at: SystemTime,
    pub(super) keys: usize,
}

#[derive(Clone)]
pub(super) struct Synced {
    /// Whether the stores had the same revision afterwards.
    pub(super) is_current: bool,
    pub(super) differing_leases: BTreeSet<i64>,
}

struct SyncRequest {
    is_thorough: bool,
    done: oneshot::Sender<Synced>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(stores: &'a Stores, renewal: &'a Renewal) -> Self {
        let state = stores.state.get();
        Self {
            stores,
            renewal,
            primary: watch::Sender::new(None),
            copied: watch::Sender::new(state.confirmed),
            waiting: RefCell::default(),
            wants_sync: Notify::new(),
            doubts_users: Cell::new(false),
            verified: Cell::new(None),
            broken: RefCell::new(state.broken),
            stall: RefCell::default(),
        }
    }

    /// No further request is sent in the previous direction.
    pub(super) fn copy_from(&self, primary: Option<Side>) {
        (self.primary).send_if_modified(|it| std::mem::replace(it, primary) != primary);
    }

    pub(super) fn on_forced_switch(&self) {
        self.doubts_users.set(true);
        self.verified.set(None);
    }

    pub(super) fn copied(&self) -> i64 {
        *self.copied.borrow()
    }

    pub(super) const fn verified(&self) -> Option<Verified> {
        self.verified.get()
    }

    pub(super) fn broken(&self) -> Option<String> {
        self.broken.borrow().clone()
    }

    /// The cause of a recent stall.
    pub(super) fn stall(&self) -> Option<String> {
        let (cause, logged_at) = self.stall.borrow().clone()?;
        (logged_at.elapsed() < 2 * WARNING_INTERVAL).then_some(cause)
    }

    /// Waits until the copy has everything that the primary has now. A thorough sync also reads
    /// every TTL, and the passwords of etcd 3.4.
    pub(super) async fn sync(&self, is_thorough: bool) -> Result<Synced, Error> {
        let latest = self
            .stores
            .get(self.stores.phase().primary())
            .revision()
            .await?;
        let mut copied = self.copied.subscribe();
        while self.broken().is_none() {
            if *copied.borrow_and_update() < latest {
                copied.changed().await.map_err(Error::new)?;
                continue;
            }
            let (done, synced) = oneshot::channel();
            self.waiting.borrow_mut().retain(|it| !it.done.is_closed());
            self.waiting
                .borrow_mut()
                .push(SyncRequest { is_thorough, done });
            self.wants_sync.notify_one();
            if let Ok(synced) = synced.await {
                return Ok(synced);
            }
        }
        Err(Error::new(self.broken().unwrap_or_default()))
    }

    pub(super) async fn run(&self) -> Infallible {
        let mut changes = self.primary.subscribe();
        let new_users = || Users::new(&self.stores.etcd, &self.stores.quorate);
        let mut users = new_users();
        loop {
            let primary = *changes.borrow_and_update();
            if self.doubts_users.take() {
                users = new_users();
            }
            let follow = async {
                if let Some(primary) = primary {
                    let Err(reason) = Box::pin(self.follow(primary, &mut users)).await;
                    self.on_broken(reason);
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                never = follow => return never,
            }
        }
    }

    /// Runs until the copy is broken, and returns the reason.
    async fn follow(&self, primary: Side, users: &mut Users<'_>) -> Result<Infallible, String> {
        while let Err(fault) = self.begin(primary).await {
            self.pause_after(fault).await?;
        }
        info!(
            revision = self.copied(),
            "copying from {primary} to {}",
            primary.other()
        );
        let (source, copy) = (self.stores.get(primary), self.stores.get(primary.other()));
        let feed = Feed::new(
            primary,
            source,
            &self.stores.state.directory.path,
            self.copied(),
        );
        let mut replay = Replay::new(primary.other(), copy, &feed, &self.copied);
        let read = async {
            loop {
                if let Err(fault) = feed.read().await {
                    self.pause_after(fault).await?;
                }
            }
        };
        let write = async {
            loop {
                let Err(fault) = self.write(primary, &feed, &mut replay, users).await;
                self.pause_after(fault).await?;
            }
        };
        tokio::select! {
            broken = read => broken,
            broken = write => broken,
            broken = self.keep_verifying() => broken,
        }
    }

    /// Finds the revision after which the feed begins.
    async fn begin(&self, primary: Side) -> Result<(), Fault> {
        let stores = self.stores;
        stores.identify_etcd().await?;
        let role = stores.read_role().await?;
        stores.check_owner(&role)?;
        if primary == Side::Etcd {
            if (role.role(), role.owner) == (pb::MoveRole::Copy, 0) {
                self.adopt(role.header.unwrap_or_default().revision)?;
            }
            // Even a broken copy must refuse writes.
            stores.set_role(pb::MoveRole::Copy).await?;
        } else if role.owner != stores.state.get().owner {
            return Err(Error::new("the cluster at --to is not that of this move").into());
        }
        if let Some(reason) = self.broken() {
            return Err(Fault::Broken(reason));
        }
        let (source, copy) = (stores.get(primary), stores.get(primary.other()));
        let (known, found) = (self.copied(), copy.revision().await?);
        if known < found
            && found <= source.revision().await?
            && (is_compacted(source, known).await? || is_compacted(copy, known).await?)
        {
            // The events since the last saved revision are gone, so the keys must show equality.
            self.verified.set(None);
            self.copied.send_replace(found);
        }
        Ok(())
    }

    /// Starts over with a newly restored quorate.
    fn adopt(&self, revision: i64) -> Result<(), Error> {
        self.stores.state.update(|state| {
            (state.restored, state.confirmed) = (revision, revision);
            state.broken = None;
        })?;
        self.copied.send_replace(revision);
        self.broken.take();
        self.verified.set(None);
        Ok(())
    }

    /// Writes to the copy until the first fault, which may leave outcomes unknown.
    async fn write(
        &self,
        primary: Side,
        feed: &Feed<'_>,
        replay: &mut Replay<'_>,
        users: &mut Users<'_>,
    ) -> Result<Infallible, Fault> {
        let (source, copy) = (self.stores.get(primary), self.stores.get(primary.other()));
        if primary == Side::Etcd {
            // The copy may have restarted with other flags.
            ensure_protected(self.stores).await?;
            self.stores.set_role(pb::MoveRole::Copy).await?;
            // The next session has the new epoch.
            copy.client.forget_login().await;
        }
        replay.reconcile(source).await?;
        let mut leases = LeaseCopy::read(source, copy, self.renewal).await?;
        let mut sync_users = async |trigger| match self.stores.phase().copies_users() {
            true if primary == Side::Etcd => users.sync(trigger).await,
            true | false => Ok(()),
        };
        let (mut sync_at, mut batch_at, mut floor) = (Instant::now(), Instant::now(), 1);
        loop {
            if sync_at <= Instant::now() || !self.waiting.borrow().is_empty() {
                let (began, waiting) = (Instant::now(), self.waiting.take());
                let is_thorough = waiting.iter().any(|it| it.is_thorough);
                let trigger = match is_thorough {
                    true => SyncTrigger::Switch,
                    false => SyncTrigger::Tick,
                };
                sync_users(trigger).await?;
                let differing_leases = leases.sync(is_thorough).await?;
                replay.reconcile(source).await?;
                if waiting.is_empty() || sync_at <= began {
                    floor = self.forward_compaction(primary, floor).await?;
                    sync_at = after_pause(SYNC_PAUSE, began);
                }
                let synced = Synced {
                    is_current: source.revision().await? == self.copied(),
                    differing_leases,
                };
                for request in waiting {
                    let _ = request.done.send(synced.clone());
                }
            }
            let next_batch = async {
                if batch_at > Instant::now() {
                    sleep_until(batch_at).await;
                }
                replay.fill().await
            };
            tokio::select! {
                biased;
                filled = next_batch => filled?,
                () = self.wants_sync.notified() => continue,
                () = sleep_until(sync_at) => continue,
            }
            if feed.is_empty() {
                batch_at = Instant::now() + BATCH_INTERVAL;
            }
            // A fenced etcd makes no revision.
            self.stores.note_disarmed()?;
            sync_users(SyncTrigger::Write).await?;
            replay.apply(&mut leases).await?;
        }
    }

    /// Compacts the copy as far as the primary has compacted, or else etcd would fill up. Returns
    /// that revision; `known` is an earlier result.
    async fn forward_compaction(&self, primary: Side, known: i64) -> Result<i64, Error> {
        let (source, copy) = (self.stores.get(primary), self.stores.get(primary.other()));
        // Before 3.6, etcd does not report the revision, except to a watch that fails.
        let (mut compacted, mut revision) = (known, self.copied());
        if compacted >= revision || !is_compacted(source, compacted).await? {
            return Ok(known);
        }
        while compacted + 1 < revision {
            let middle = compacted.midpoint(revision);
            match is_compacted(source, middle).await? {
                true => compacted = middle,
                false => revision = middle,
            }
        }
        let request = pb::CompactionRequest {
            revision,
            physical: false,
        };
        match copy.retry(request).await {
            Err(error) if error.kind != ErrorKind::Compacted => Err(copy.explain(&error)),
            Ok(_) | Err(_) => Ok(revision),
        }
    }

    async fn keep_verifying(&self) -> Result<Infallible, String> {
        if self.verified().is_some() {
            sleep_until(after_pause(COMPARISON_PAUSE, Instant::now())).await;
        }
        loop {
            // A copy that is catching up needs all the capacity.
            while let Err(error) = self.sync(false).await {
                self.pause_after(error.into()).await?;
            }
            let (mut comparison, mut began) = (Comparison::default(), Instant::now());
            loop {
                match comparison.finish(self.stores, self.copied()).await {
                    Ok(true) => break,
                    Ok(false) => sleep(RETRY_PAUSE).await,
                    Err(fault) => self.pause_after(fault).await?,
                }
                began = Instant::now();
            }
            let (at, keys) = (SystemTime::now(), comparison.keys);
            if self.verified.replace(Some(Verified { at, keys })).is_none() {
                info!(keys, "the stores are equal");
            }
            sleep_until(after_pause(COMPARISON_PAUSE, began)).await;
        }
    }

    /// Waits before the next attempt, unless the copy is broken.
    async fn pause_after(&self, fault: Fault) -> Result<(), String> {
        let cause = match fault {
            Fault::Broken(reason) => return Err(reason),
            Fault::Stalled(error) => error.to_string(),
        };
        let logged_at = self.stall.take().map(|(_, at)| at);
        let logged_at = logged_at.filter(|it| it.elapsed() < WARNING_INTERVAL);
        if logged_at.is_none() {
            warn!(cause, "the copy has stalled; retrying");
        }
        (self.stall).replace(Some((cause, logged_at.unwrap_or_else(Instant::now))));
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    fn on_broken(&self, reason: String) {
        error!(reason, "the copy is broken; see `quoratectl move status`");
        self.broken.replace(Some(reason));
        self.save();
        // This wakes the callers of `sync`.
        self.waiting.take();
        self.copied.send_modify(|_| {});
    }

    /// Saves the progress. Without it, a restart only has more events to compare.
    pub(super) fn save(&self) {
        let saved = (self.stores.state).update(|state| {
            (state.confirmed, state.broken) = (self.copied(), self.broken());
        });
        if let Err(error) = saved {
            error!(%error, "cannot save the state, so a switch would fail");
        }
    }
}

fn after_pause((least, factor): (Duration, u32), began: Instant) -> Instant {
    Instant::now() + least.max(factor * began.elapsed())
}
