//! `import --from-v3 --follow`: keeps the target equal to a running source, until a cutover.
//!
//! The loop applies the source's watch events. Anything unexpected on either side is repaired by
//! one of two comparisons, neither of which depends on history:
//!
//! - An *audit* reads the target, to learn what it really holds.
//! - A *resync* lists the source, and writes what differs.

mod mirror;
mod source_watch;
mod target_leases;
mod users;

use std::time::Duration;

use quorate::proto as pb;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::cluster::{Cluster, RANGE, prefix_range};
use super::{Migration, leases, plan, policy};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::import::access::{AccessCheck, unchanged};
use crate::output::{self, errln, outln};
use crate::policy::Policy;
use crate::signals::Signals;
use mirror::Mirror;
use source_watch::{SourceWatch, Update};
use target_leases::TargetLeases;
use users::Users;

/// How often leases and users are compared, and the lag is shown.
const TICK: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a cutover waits for the next event before it lists the source instead.
const EVENT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the source must be unchanged before a cutover. Slower writers are not detected.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// A cutover starts over if the source changes meanwhile, as when a lease expires.
const CUTOVER_ATTEMPTS: usize = 5;

pub(super) async fn run(
    flags: &Migration<'_>,
    source: Cluster,
    mut target: Cluster,
    is_json: bool,
) -> Result<()> {
    let copies_users = flags.prefix.is_empty() && !flags.skip_users;
    let can_log_in = copies_users && target.inherit_credentials(&source);
    let leases = TargetLeases::new(&source, &target, flags.prefix);
    let mut follower = Follower {
        flags,
        source: &source,
        target: &target,
        source_id: source.header(flags.prefix).await?.cluster_id,
        mirror: Mirror::new(&source, &target, &leases, flags.prefix),
        users: copies_users.then(|| Users::new(&source, &target, can_log_in)),
        watch: None,
        changed_at: Instant::now(),
    };
    follower.start().await?;
    let revision = tokio::select! {
        revision = follower.follow() => revision?,
        never = leases.keep_alive() => match never {},
    };
    if let Some(users) = &follower.users {
        users.warn_of_old_passwords();
    }
    let (keys, leases) = (follower.mirror.len(), leases.len());
    if is_json {
        output::json(&json!({ "keys": keys, "leases": leases, "revision": revision }));
    } else {
        outln!("Imported and verified {keys} keys and {leases} leases at revision {revision}");
    }
    Ok(())
}

struct Follower<'a> {
    flags: &'a Migration<'a>,
    source: &'a Cluster,
    target: &'a Cluster,
    source_id: u64,
    mirror: Mirror<'a>,
    /// `None` if users and roles are not copied.
    users: Option<Users<'a>>,
    watch: Option<SourceWatch>,
    /// When a change in the source was last noticed.
    changed_at: Instant,
}

impl Follower<'_> {
    /// Makes the checks that precede the first write.
    async fn start(&mut self) -> Result<()> {
        let flags = self.flags;
        if let Some(users) = &self.users
            && !users.can_copy().await.map_err(unchanged)?
        {
            errln!("Note: only the cluster has authentication, so it keeps its users and roles");
            self.users = None;
        }
        let has_users = match &self.users {
            Some(users) => users.exist_in_target().await?,
            None => false,
        };
        let is_used = has_users
            || count(self.target, flags.prefix).await?.1 > 0
            || flags.prefix.is_empty() && !leases::list(self.target).await?.is_empty();
        if is_used && !(flags.overwrite && flags.prune) {
            return Err(unchanged(Error::new(
                "the cluster already has keys, leases or users, and --follow replaces them with \
                 the source's; to do so, or to resume, pass --overwrite --prune --prefix TEXT, \
                 where '' stands for everything",
            )));
        }
        if is_used && count(self.source, flags.prefix).await?.1 == 0 {
            return Err(unchanged(Error::new(
                "the source has no v3 keys with this prefix, so --prune would delete all of them",
            )));
        }
        self.check_access().await.map_err(unchanged)?;
        // This comes first because it fails unless the target is quorate and the user is root.
        plan::store(self.target, 0, Vec::new()).await
    }

    /// Makes sure that the target protects the keys as well as the source does.
    async fn check_access(&mut self) -> Result<()> {
        if self.flags.allow_wider_access || self.mirror.access.is_some() {
            return Ok(());
        }
        if self.users.is_none() {
            let rules = policy::read(self.source).await?;
            if rules.restricts() {
                let client = Client::connect(self.target.options()).await?;
                self.mirror.access = AccessCheck::new(rules, &client).await?;
                self.mirror.check_access()?;
            }
            return Ok(());
        }
        // Both sides get the same users, so only the demand for a certificate can differ.
        let needs_certificate = async |cluster: &Cluster| -> Result<bool> {
            let policy = Policy::new(&[]).with_transport(cluster.options()).await?;
            Ok(policy.needs_certificate)
        };
        if !policy::is_enabled(self.source).await?
            && needs_certificate(self.source).await?
            && !needs_certificate(self.target).await?
        {
            return Err(Error::new(
                "the import would widen access: the source requires client certificates. First \
                 require client certificates here too; or pass --allow-wider-access",
            ));
        }
        Ok(())
    }

    /// Follows the source until a signal arrives, and returns the revision of the cutover.
    async fn follow(&mut self) -> Result<i64> {
        while !self
            .catch_up()
            .await
            .or_else(|error| retry(error).map(|()| false))?
        {
            sleep(RETRY_PAUSE).await;
        }
        let mut signals = Signals::new()?;
        errln!(
            "Following changes. To cut over, wait for lag 0, stop the writers, and press Ctrl-C"
        );
        let (mut tick, mut seen) = (Instant::now(), self.mirror.revision);
        loop {
            // Only waiting is interrupted. A write that was dropped could still be applied later.
            let outcome = tokio::select! {
                biased;
                _ = signals.recv() => break,
                () = sleep_until(tick) => {
                    let began = Instant::now();
                    let before = std::mem::replace(&mut seen, self.mirror.revision);
                    let outcome = self.tick(before).await;
                    // Comparisons must leave most of the time to the events.
                    tick = Instant::now() + TICK.max(began.elapsed().min(5 * TICK));
                    outcome
                }
                update = next(&mut self.watch) => self.apply(update).await,
            };
            outcome.or_else(|error| {
                self.watch = None;
                retry(error)
            })?;
            // The next tick opens the watch again.
            if self.watch.is_none() {
                tick = tick.min(Instant::now() + RETRY_PAUSE);
            }
        }
        tokio::select! {
            revision = self.cut_over() => revision,
            _ = signals.recv() => Err(Error::new("interrupted; the copy is not verified")),
        }
    }

    /// Repairs whatever is known to differ. Returns whether the target has been read back since.
    async fn catch_up(&mut self) -> Result<bool> {
        if let Some(users) = &mut self.users {
            users.sync().await?;
        }
        let (revision, written) = (self.mirror.revision, self.mirror.written);
        let repaired = self.mirror.repair().await;
        // Under a prefix, the revision also counts the changes to other keys.
        let has_changed = match self.flags.prefix {
            [] => self.mirror.revision != revision,
            _ => self.mirror.written != written,
        };
        if has_changed {
            self.changed_at = Instant::now();
        }
        if repaired? {
            self.watch = None;
        }
        Ok(self.mirror.is_settled())
    }

    /// `seen` is the revision that had been copied at the previous tick.
    async fn tick(&mut self, seen: i64) -> Result<()> {
        let latest = self.source_revision().await?;
        if self.users.is_none() {
            self.check_access().await?;
        }
        self.mirror.check_target().await?;
        self.catch_up().await?;
        self.mirror.sync_leases().await?;
        let (copied, lag) = (self.mirror.revision, (latest - self.mirror.revision).max(0));
        errln!("Copied revision {copied}; lag {lag} revisions");
        // A member that is cut off keeps a watch open without events.
        if lag > 0 && copied == seen && self.flags.prefix.is_empty() {
            self.watch = None;
        }
        let watch = self.open_watch().await?;
        watch.request_progress();
        Ok(())
    }

    async fn open_watch(&mut self) -> Result<&mut SourceWatch> {
        let watch = match self.watch.take() {
            Some(watch) => watch,
            None => SourceWatch::open(self.source, self.flags.prefix, self.mirror.revision).await?,
        };
        Ok(self.watch.insert(watch))
    }

    async fn apply(&mut self, update: Update) -> Result<()> {
        match update {
            Update::Events(events, revision) => {
                if !events.is_empty() {
                    self.changed_at = Instant::now();
                }
                return self.mirror.apply(events, revision).await;
            }
            Update::Gap => {
                errln!("Note: the source no longer has all changes; comparing all keys instead");
                self.mirror.needs_resync = true;
            }
            Update::Ended => return Err(self.watch_ended().await),
        }
        self.watch = None;
        Ok(())
    }

    async fn watch_ended(&self) -> Error {
        self.source.fail_over().await;
        Error::unavailable("the watch on the source has ended")
    }

    async fn source_revision(&self) -> Result<i64> {
        let header = self.source.header(self.flags.prefix).await?;
        if header.cluster_id != self.source_id || header.revision < self.mirror.revision {
            return Err(Error::new(
                "the source was replaced or restored; import again with --overwrite --prune",
            ));
        }
        Ok(header.revision)
    }

    async fn cut_over(&mut self) -> Result<i64> {
        let mut last = Error::new("the source is still being written to; stop its writers");
        for _ in 0..CUTOVER_ATTEMPTS {
            match self.try_cut_over().await {
                Ok(Some(revision)) => return Ok(revision),
                Ok(None) => {}
                Err(error) if error.is_transient() => (last, self.watch) = (error, None),
                Err(error) => return Err(error),
            }
        }
        Err(Error::new(format!(
            "the copy is not verified: {last}. To resume, run the import again with --overwrite \
             --prune --prefix TEXT, where '' stands for everything"
        )))
    }

    /// Returns the source's revision if both sides are equal, and the writers appear to be stopped.
    async fn try_cut_over(&mut self) -> Result<Option<i64>> {
        let deadline = Instant::now() + QUIET_PERIOD;
        while self.changed_at < deadline {
            let quiet_at = self.changed_at + QUIET_PERIOD;
            let Ok(update) = timeout_at(quiet_at, next(&mut self.watch)).await else {
                break;
            };
            self.apply(update).await?;
        }
        // The watch may be closed or late, so only the verification proves that nothing changed.
        let began = Instant::now();
        let revision = match self.flags.prefix {
            [] => self.verify_everything().await?,
            _ => self.verify_prefix().await?,
        };
        Ok(revision.filter(|_| self.changed_at + QUIET_PERIOD <= began))
    }

    /// Returns the source's revision if both sides are proven equal at it.
    ///
    /// The audit has read back the keys of the last resync, and each later write was read back. The
    /// events are complete because their revisions have no gap, and the target's revision shows
    /// that it had no other writer. Equal counts confirm both.
    async fn verify_everything(&mut self) -> Result<Option<i64>> {
        let revision = self.source_revision().await?;
        while self.mirror.revision < revision && !self.mirror.needs_resync {
            match timeout(EVENT_TIMEOUT, self.open_watch().await?.next()).await {
                Ok(update) => self.apply(update).await?,
                Err(_) => self.mirror.needs_resync = true,
            }
        }
        self.mirror.check_target().await?;
        self.catch_up().await?;
        self.mirror.verify_leases().await?;
        self.mirror.check_target().await?;
        let (source, target) = tokio::try_join!(count(self.source, b""), count(self.target, b""))?;
        if source.0 != self.mirror.revision {
            return Ok(None);
        }
        self.mirror.needs_resync |= source.1 != self.mirror.len();
        self.mirror.needs_audit |= target.1 != self.mirror.len();
        Ok(self.mirror.is_settled().then_some(source.0))
    }

    /// Returns the source's revision if a comparison of both sides finds nothing to write.
    ///
    /// Revisions prove nothing under a prefix: other keys may keep changing, and the progress
    /// notifications of older versions of etcd can overtake events.
    async fn verify_prefix(&mut self) -> Result<Option<i64>> {
        self.source_revision().await?;
        self.mirror.sync_leases().await?;
        let written = self.mirror.written;
        (self.mirror.needs_audit, self.mirror.needs_resync) = (true, true);
        let is_equal = self.catch_up().await? && self.mirror.written == written;
        Ok(is_equal.then_some(self.mirror.revision))
    }
}

/// The next update, or never if no watch is open.
async fn next(watch: &mut Option<SourceWatch>) -> Update {
    match watch {
        Some(watch) => watch.next().await,
        None => std::future::pending().await,
    }
}

/// Reports an error that may pass, and returns any other.
fn retry(error: Error) -> Result<()> {
    if !error.is_transient() {
        return Err(error);
    }
    errln!("Warning: {error}; retrying");
    Ok(())
}

/// A cluster's revision, and the number of its keys with this prefix.
async fn count(cluster: &Cluster, prefix: &[u8]) -> Result<(i64, usize)> {
    let request = pb::RangeRequest {
        count_only: true,
        ..prefix_range(prefix)
    };
    let response: pb::RangeResponse = cluster.call(RANGE, request).await?;
    let revision = response.header.unwrap_or_default().revision;
    Ok((revision, response.count.try_into().unwrap_or(0)))
}
