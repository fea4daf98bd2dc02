//! Reads the primary's revisions into a queue, however slow the copy is.
//!
//! A watch must not fall far behind in etcd. For each thousand revisions that etcd sends to such a
//! watch, it reads all later ones too, and its writers wait meanwhile. A compaction then ends the
//! watch. So events are taken as they come, and a long backlog is read from a snapshot.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_backup::etcd::History;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::fault::Fault;
use super::live_watch::{LiveWatch, Outcome};
use super::revision::Revision;
use super::source_watch::{SourceWatch, revision_of};
use super::spool::Spool;
use crate::error::Error;
use crate::follower::cluster::Cluster;
use crate::moving::plan::Side;
use crate::moving::snapshot;

/// With this much in the queue, reading pauses until half of it has been replayed.
const SPOOL_BYTES_MAX: u64 = 4 << 30;

/// The most revisions by which a watch of etcd may be behind.
const WATCHED_LAG_MAX: i64 = 20_000;

/// The most revisions that etcd may put into the first message of a watch.
const UNFRAGMENTED_LAG_MAX: i64 = 32;

/// After a failed download, the next one waits for this multiple of its duration.
const DOWNLOAD_PAUSE_FACTOR: u32 = 4;
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Feed<'a> {
    side: Side,
    primary: &'a Cluster,
    directory: &'a Path,
    spool: RefCell<Spool>,
    arrived: Notify,
}

impl<'a> Feed<'a> {
    /// A feed of the revisions after `last`.
    pub(super) fn new(side: Side, primary: &'a Cluster, directory: &'a Path, last: i64) -> Self {
        Self {
            side,
            primary,
            directory,
            spool: RefCell::new(Spool::new(directory, last)),
            arrived: Notify::new(),
        }
    }

    /// Waits for the next revisions. Cancel-safe.
    pub(super) async fn next(&self) -> Result<Vec<Revision>, Fault> {
        while self.is_empty() {
            self.arrived.notified().await;
        }
        self.spool.borrow_mut().pop().map_err(disk_fault)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.spool.borrow().is_empty()
    }

    /// Reads until the watch has to be opened again.
    pub(super) async fn read(&self) -> Result<(), Fault> {
        while self.spool.borrow().bytes > SPOOL_BYTES_MAX / 2 {
            sleep(PAUSE).await;
        }
        let (side, last, latest) = (self.side, self.last(), self.primary.revision().await?);
        let mut watch = match (side, latest - last) {
            (_, ..0) => {
                return Err(Fault::Broken(format!(
                    "{side} is at revision {latest}, but the copy has revision {last}"
                )));
            }
            (Side::Etcd, WATCHED_LAG_MAX..) => self.read_backlog(latest).await?,
            (Side::Etcd, UNFRAGMENTED_LAG_MAX..) => {
                let watch = SourceWatch::open_in_fragments(self.primary, last).await?;
                let mut watch = LiveWatch::new(watch);
                while self.last() < latest {
                    self.receive(&mut watch, &self.spool).await?;
                }
                LiveWatch::new(self.watch_after(self.last()).await?)
            }
            _ => LiveWatch::new(self.watch_after(last).await?),
        };
        while side == Side::Quorate || watch.lag() < WATCHED_LAG_MAX {
            if self.spool.borrow().bytes > SPOOL_BYTES_MAX {
                warn!("the queue is full, so a compaction of {side} can now break the copy");
                break;
            }
            self.receive(&mut watch, &self.spool).await?;
        }
        Ok(())
    }

    fn last(&self) -> i64 {
        self.spool.borrow().last
    }

    async fn watch_after(&self, revision: i64) -> Result<SourceWatch, Error> {
        SourceWatch::open(self.primary, revision).await
    }

    async fn receive(&self, watch: &mut LiveWatch, spool: &RefCell<Spool>) -> Result<(), Fault> {
        if self.side == Side::Etcd && watch.needs_successor() {
            let latest = self.primary.revision().await?.max(spool.borrow().last);
            debug!(lag = watch.lag(), "opening a second watch to catch up");
            let successor = self.watch_after(latest).await?;
            watch.set_successor(successor, Spool::new(self.directory, latest));
        }
        let received = watch.receive(spool).await;
        // After an error, some revisions may have been queued too.
        self.arrived.notify_one();
        match received.map_err(disk_fault)? {
            Outcome::Queued => {
                // A busy watch must leave time for the replay, which runs in the same task.
                tokio::task::yield_now().await;
                Ok(())
            }
            Outcome::Gap => Err(gap(self.side, spool.borrow().last)),
            Outcome::Ended => {
                self.primary.client.fail_over().await;
                Err(Error::new(format!("the watch on {} has ended", self.side)).into())
            }
        }
    }

    /// Reads the revisions through `latest` from a snapshot, and watches the later ones meanwhile.
    async fn read_backlog(&self, latest: i64) -> Result<LiveWatch, Fault> {
        let (last, began) = (self.last(), Instant::now());
        info!(
            revisions = latest - last,
            "reading the backlog from a snapshot of etcd"
        );
        let mut watch = LiveWatch::new(self.watch_after(latest).await?);
        let later = RefCell::new(Spool::new(self.directory, latest));
        let download = async {
            let file = snapshot::download(self.primary, "Reading history", Some(self.directory));
            let (file, backlog) = (file.await?, Spool::new(self.directory, last));
            let converted = spawn_blocking(move || convert(file, backlog, latest)).await;
            converted.map_err(Error::new)?
        };
        let mut watched = Ok(());
        let keep_watching = async {
            while watched.is_ok() && later.borrow().bytes <= SPOOL_BYTES_MAX {
                watched = self.receive(&mut watch, &later).await;
            }
            std::future::pending().await
        };
        let backlog = tokio::select! {
            backlog = download => backlog,
            never = keep_watching => never,
        };
        if let Err(Fault::Stalled(error)) = backlog {
            drop(watch);
            warn!(%error, "cannot read the backlog");
            sleep(DOWNLOAD_PAUSE_FACTOR * began.elapsed().max(PAUSE)).await;
            return Err(error.into());
        }
        self.arrived.notify_one();
        for part in [backlog?, later.into_inner()] {
            self.spool.borrow_mut().append(part).map_err(disk_fault)?;
        }
        watched.map(|()| watch)
    }
}

/// Adds the revisions of a snapshot to `backlog`, through `latest`.
fn convert(snapshot: File, mut backlog: Spool, latest: i64) -> Result<Spool, Fault> {
    let unusable = |error| Error::new(format!("cannot queue the history of a snapshot: {error}"));
    let mut history = History::new(snapshot);
    if history.floor().map_err(unusable)? > backlog.last {
        return Err(gap(Side::Etcd, backlog.last));
    }
    let visited = history.visit_after(backlog.last, |event| {
        if revision_of(&event) > latest.min(backlog.last + 1) {
            return Ok(());
        }
        backlog.push(&event).map_err(|it| it.to_string())
    });
    visited.map_err(unusable)?;
    if backlog.last < latest {
        return Err(unusable(format!("it lacks revision {}", backlog.last + 1)).into());
    }
    Ok(backlog)
}

fn gap(primary: Side, last: i64) -> Fault {
    Fault::Broken(format!(
        "{primary} compacted the revisions after {last} before they were copied"
    ))
}

fn disk_fault(error: io::Error) -> Fault {
    Error::new(format!("cannot use the queue in --state-dir: {error}")).into()
}
