//! `import --follow`: applies the source's changes to the target until a signal arrives.
//!
//! Changes come from one watch for each root. After a gap in history, or before a TTL runs out, the
//! source is listed again and compared with what was copied.

use std::time::Duration;

use quorate_backup::tree::{Entry, Tree};
use quorate_core::store::Path;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::interval;

use super::access::{AccessCheck, values};
use super::plan::Plan;
use super::source::{Source, is_visible};
use super::target::Target;
use crate::error::{Error, Result};
use crate::event::Event;
use crate::output::{self, errln};
use crate::signals::Signals;
use crate::v2::subtree::{contains, parse_key};
use crate::v2::watcher::Watcher;

/// Watches do not report TTL refreshes, so a copied key could expire while the original lives on. A
/// copy therefore gets this much extra time, and the source is listed again when half of it is used
/// up. If the original does expire, its event deletes the copy on time.
pub(super) const TTL_GRACE: Duration = Duration::from_secs(60);

const TTL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const INDEX_CLEARED: u64 = 401;

pub(super) struct Mirror<'a> {
    pub(super) source: &'a Source,
    pub(super) target: &'a Target,
    pub(super) copied: Tree,
    /// The source's index at the last listing or event of each root.
    pub(super) indexes: Vec<u64>,
    pub(super) checks_access: bool,
    /// `None` while the source restricts nothing.
    pub(super) access: Option<AccessCheck>,
}

impl Mirror<'_> {
    pub(super) async fn follow(&mut self) -> Result<()> {
        let mut signals = Signals::new()?;
        errln!("Following changes. To finish, stop the writers and then press Ctrl-C.");
        'following: while self.watch(&mut signals).await? {
            let listing = loop {
                tokio::select! {
                    _ = signals.recv() => break 'following,
                    listing = self.source.read(self.target.clock, TTL_GRACE) => match listing {
                        Err(error) if error.is_transient() => errln!("Warning: {error}; retrying"),
                        listing => break listing?,
                    },
                }
            };
            self.reconcile(listing).await?;
        }
        errln!("Copying the last changes.");
        let finish = async {
            let listing = self.source.read(self.target.clock, Duration::ZERO).await?;
            self.reconcile(listing).await
        };
        tokio::select! {
            result = finish => result,
            _ = signals.recv() => Err(Error::new("interrupted; the import is incomplete")),
        }
    }

    async fn reconcile(&mut self, (nodes, indexes): (Tree, Vec<u64>)) -> Result<()> {
        // A source that has lost its data keeps its cluster ID, so only a lower index reveals the
        // loss. Stop then, because the target's keys may be the only copy left.
        let (index, reached) = (indexes.iter().max(), self.indexes.iter().max());
        if index < reached {
            return Err(Error::new(
                "the source's index has fallen, so it was emptied or restored; the cluster keeps \
                 the keys that were copied before",
            ));
        }
        self.read_rules().await?;
        if let Some(access) = &self.access {
            access.check(values(&nodes))?;
        }
        let prune = true;
        let plan = Plan::new(&self.copied, &nodes, prune, self.target.clock.now());
        (self.copied, self.indexes) = (nodes, indexes);
        self.target.apply(plan).await
    }

    /// Reads the rules of both clusters again. During an outage, the previous ones stay in force.
    async fn read_rules(&mut self) -> Result<()> {
        if self.checks_access {
            match self.source.access_check(&self.target.client).await {
                Err(error) if error.is_transient() => errln!("Warning: {error}"),
                access => self.access = access?,
            }
        }
        Ok(())
    }

    /// Applies events. Returns true when a new listing is needed, and false on a signal.
    async fn watch(&mut self, signals: &mut Signals) -> Result<bool> {
        let (sender, mut events) = mpsc::channel(1);
        let mut watches = JoinSet::new();
        for (root, index) in self.source.roots.iter().zip(&self.indexes) {
            let (key, since) = (String::from_utf8_lossy(root), index.saturating_add(1));
            let mut watcher = Watcher::new(&self.source.client, &key, true, Some(since));
            let (root, sender) = (root.clone(), sender.clone());
            watches.spawn(async move {
                while sender
                    .send((root.clone(), watcher.next().await))
                    .await
                    .is_ok()
                {}
            });
        }
        let progress = output::count_progress("Following, at index", None);
        let mut ttl_check = interval(TTL_CHECK_INTERVAL);
        loop {
            let is_in_sync = tokio::select! {
                _ = signals.recv() => return Ok(false),
                _ = ttl_check.tick() => {
                    // Notice when the source turns authentication on. Until then, this read is
                    // cheap.
                    if self.access.is_none() {
                        self.read_rules().await?;
                    }
                    let soon = self.target.clock.now() + TTL_GRACE.as_secs() / 2;
                    self.copied.values().all(|entry| entry.ttl.is_none_or(|due| due > soon))
                }
                Some((root, event)) = events.recv() => match event {
                    Ok(event) => {
                        let index = event.node.modified_index;
                        progress.set_position(index);
                        let roots = self.source.roots.iter().zip(&mut self.indexes);
                        roots.filter(|it| *it.0 == root).for_each(|it| *it.1 = index);
                        self.apply(&root, event).await?
                    }
                    Err(error) if error.code() == Some(INDEX_CLEARED) => false,
                    Err(error) => return Err(error),
                },
            };
            if !is_in_sync {
                return Ok(true);
            }
        }
    }

    /// Applies an event from the watch on `root`. Returns false if that takes a new listing.
    async fn apply(&mut self, root: &Path, Event { action, node, .. }: Event) -> Result<bool> {
        let path = parse_key(&node.key).map_err(Error::new)?;
        // A change to an ancestor of a root needs a new listing, because the events of different
        // watches arrive in no particular order.
        if self
            .source
            .roots
            .iter()
            .any(|root| root.below(&path).is_some())
        {
            return Ok(false);
        }
        // etcd reports hidden nodes (names that start with `_`) when it replays history, but not to
        // a live watch. Skip them, because their later changes would be missed.
        if !is_visible(root, &path) {
            return Ok(true);
        }
        let mut plan = Plan::default();
        if matches!(&*action, "delete" | "compareAndDelete" | "expire") {
            let following = self.copied.range(path.clone()..).map(|(other, _)| other);
            let prefixed = following.take_while(|other| other.starts_with(&path));
            let removed: Vec<Path> = prefixed.filter(|it| contains(&path, it)).cloned().collect();
            for path in &removed {
                self.copied.remove(path);
            }
            plan.deletes.insert(path);
        } else {
            if let Some(access) = self.access.as_ref().filter(|_| !node.dir) {
                access.check([&*path])?;
            }
            let mut entry = Entry {
                value: (!node.dir).then(|| node.value.as_str().into()),
                ttl: node
                    .expiration
                    .map(|_| node.ttl.unwrap_or(0).try_into().unwrap_or(0)),
            };
            self.target.clock.rebase([&mut entry], TTL_GRACE);
            if !self.source.add_parents(&mut self.copied, &path) {
                return Ok(false);
            }
            let old = self
                .copied
                .get(&path)
                .filter(|old| old.value.is_none() == node.dir);
            plan.put(&path, old, &entry);
            self.copied.insert(path, entry);
        }
        self.target.apply(plan).await?;
        Ok(true)
    }
}
