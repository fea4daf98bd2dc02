//! `import --from-v3 --follow`: keeps the target equal to a running source until the cutover.
//!
//! The loop applies the source's watch events. Anything unexpected on either side is repaired by an
//! audit or a resync, neither of which depends on history. The `Mirror` runs both. The *lag* is the
//! number of revisions by which the source is ahead of the last copied one.

mod guard;
mod mirror;
mod target_leases;
mod undone;

use std::convert::Infallible;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use quorate_client::v3::ErrorKind;
use quorate_proto as pb;
use quorate_util::text::counted;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{omissions, plan};
use crate::error::{Error, Result};
use crate::follower::activity::Activity;
use crate::follower::cluster::{Cluster, prefix_range};
use crate::follower::leases;
use crate::follower::source_watch::{SourceWatch, Update};
use crate::follower::users::{SyncTrigger, Users};
use crate::import::Import;
use crate::import::access::note_nothing_changed;
use crate::output::{self, errln, outln};
use crate::signals::Signals;
use guard::Guard;
use mirror::Mirror;
use target_leases::TargetLeases;

const TICK: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a cutover waits for the next event before it lists the source instead.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long no client may have written before a cutover. Slower writers are not detected.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// A cutover starts over if a client writes meanwhile, or a member fails.
const CUTOVER_ATTEMPTS: usize = 5;
/// After this time, a cutover gives up on a cluster that is unavailable.
const CUTOVER_OUTAGE_MAX: Duration = Duration::from_secs(20);

const RESUME: &str = "--overwrite --prune --prefix TEXT, where '' stands for everything";

pub(super) async fn run(
    flags: &Import,
    source: Cluster,
    mut target: Cluster,
    is_json: bool,
) -> Result<()> {
    let copies_users = flags.prefix().is_empty() && !flags.remote.skip_users;
    let can_log_in = copies_users && target.inherit_credentials(&source);
    let users = copies_users.then(|| Users::new(&source, &target, can_log_in));
    let guard = Guard::new(&source, &target, users, flags.allow_wider_access).await;
    let guard = guard.map_err(note_nothing_changed)?;
    let is_used = check_contents(flags, &source, &target, &guard).await?;
    if flags.dry_run {
        let snapshot = flags.read_v3(&source).await?;
        let keys = snapshot.kvs.iter().map(|kv| &*kv.key);
        guard.check(keys).map_err(note_nothing_changed)?;
        flags.plan_v3(&target, &snapshot).await?.print(is_json);
        return Ok(());
    }
    // Fails before any other write, unless the target runs quorate and the user is root.
    plan::store(&target, 0, Vec::new()).await?;

    let activity = Activity::new(&source).await?;
    omissions::warn_of_v2_keys(&activity).await;

    let leases = TargetLeases::new(&source, &target, flags.prefix());
    let mut follower = Follower {
        prefix: flags.prefix(),
        source: &source,
        target: &target,
        source_id: source.header(flags.prefix()).await?.cluster_id,
        mirror: Mirror::new(&source, &target, &leases, flags.prefix(), guard, is_used),
        watch: None,
    };
    let follow = async {
        let revision = follower.run().await?;
        tokio::join!(
            omissions::warn_of_v2_keys(&activity),
            omissions::warn_of_keepalives(&activity)
        );
        Result::Ok(revision)
    };
    let outcome = tokio::select! {
        outcome = follow => outcome,
        never = leases.keep_alive() => match never {},
    };
    follower.mirror.undone.summarize();
    let (keys, leases, revision) = (follower.mirror.len(), leases.len(), outcome?);
    if is_json {
        let undone = follower.mirror.undone.count;
        output::json(
            &json!({ "keys": keys, "leases": leases, "revision": revision, "undone": undone }),
        );
    } else {
        let keys = counted(keys, "key");
        let leases = counted(leases, "lease");
        outln!("Imported and verified {keys} and {leases} at revision {revision}");
    }
    Ok(())
}

/// Returns whether the target holds anything, and fails unless that may be replaced.
async fn check_contents(
    flags: &Import,
    source: &Cluster,
    target: &Cluster,
    guard: &Guard<'_>,
) -> Result<bool> {
    let has_keys = async |cluster: &Cluster| -> Result<bool> {
        let response = cluster.call(count(flags.prefix(), 0)).await?;
        Ok(response.count > 0)
    };
    let is_used = guard.replaces_users().await?
        || has_keys(target).await?
        || flags.prefix().is_empty() && !leases::list(target).await?.is_empty();
    if is_used && !(flags.overwrite && flags.prune) {
        return Err(note_nothing_changed(Error::new(format!(
            "the cluster already has keys, leases or users, and --follow replaces them with the \
             source's; to do so, or to resume, pass {RESUME}"
        ))));
    }
    if is_used && !has_keys(source).await? {
        return Err(note_nothing_changed(Error::new(
            "the source has no v3 keys with this prefix, so --prune would delete all of them",
        )));
    }
    Ok(is_used)
}

struct Follower<'a> {
    prefix: &'a [u8],
    source: &'a Cluster,
    target: &'a Cluster,
    source_id: u64,
    mirror: Mirror<'a>,
    watch: Option<SourceWatch>,
}

impl Follower<'_> {
    async fn run(&mut self) -> Result<i64> {
        while !self
            .catch_up()
            .await
            .or_else(|error| warn_if_transient(error).map(|()| false))?
        {
            sleep(RETRY_PAUSE).await;
        }
        // The credentials have worked, so a later denial may be a passing change of the users.
        self.source.wait_for_access();
        let clusters = [self.source, self.target];
        tokio::select! {
            revision = self.follow_and_cut_over() => revision,
            never = report_silence(clusters) => match never {},
        }
    }

    async fn follow_and_cut_over(&mut self) -> Result<i64> {
        let mut signals = Signals::new()?;
        loop {
            errln!(
                "Following changes. To cut over, wait for lag 0, stop the writers, and press Ctrl-C"
            );
            let signal = self.follow(&mut signals).await?;
            let outcome = tokio::select! {
                outcome = self.cut_over() => outcome,
                _ = signals.recv() => Err(Error::new("interrupted; the copy is not verified")),
            };
            // An operator can try again, but a script waits for the exit status.
            let is_attended =
                signal == Signal::INT && io::stdin().is_terminal() && io::stderr().is_terminal();
            match outcome {
                Err(error) if error.is_transient() && is_attended => {
                    errln!("Warning: no cutover: {error}. To give up, press Ctrl-C twice");
                }
                Err(error) if error.is_transient() => {
                    return Err(Error::new(format!(
                        "the copy is not verified: {error}. To resume, run the import again with \
                         {RESUME}"
                    )));
                }
                outcome => return outcome,
            }
        }
    }

    async fn follow(&mut self, signals: &mut Signals) -> Result<Signal> {
        let (mut tick, mut seen) = (Instant::now(), self.mirror.revision);
        loop {
            // A signal interrupts only the waiting, because the target could still apply a write
            // whose future was dropped.
            let outcome = tokio::select! {
                biased;
                signal = signals.recv() => return Ok(signal),
                () = sleep_until(tick) => {
                    let began = Instant::now();
                    let before = std::mem::replace(&mut seen, self.mirror.revision);
                    let outcome = self.tick(before).await;
                    // No events are applied during a tick, so give them as much time after a slow
                    // one.
                    tick = Instant::now() + TICK.max(began.elapsed().min(5 * TICK));
                    outcome
                }
                update = next(&mut self.watch) => self.apply(update).await,
            };
            outcome.or_else(|error| {
                self.watch = None;
                warn_if_transient(error)
            })?;
            // The next tick opens the watch again.
            if self.watch.is_none() {
                tick = tick.min(Instant::now() + RETRY_PAUSE);
            }
        }
    }

    async fn catch_up(&mut self) -> Result<bool> {
        self.mirror.sync_access(SyncTrigger::Tick).await?;
        let revision = self.mirror.revision;
        let repaired = self.mirror.repair().await;
        // `changed_at` tells the cutover whether clients still write. A resync cannot see a key
        // that was created and deleted again, so any new revision counts as a write. With a prefix
        // it does not, because keys outside the prefix raise the revision too.
        if self.prefix.is_empty() && self.mirror.revision != revision {
            self.mirror.changed_at = Instant::now();
        }
        // A resync has moved the copied revision, so the watch must start again from there.
        if repaired? {
            self.watch = None;
        }
        Ok(self.mirror.is_settled())
    }

    /// Compares the two sides, and prints the lag. `seen` had been copied at the previous tick.
    async fn tick(&mut self, seen: i64) -> Result<()> {
        let (mut latest, began) = (self.source_revision().await?, Instant::now());
        self.mirror.check_target().await?;
        self.catch_up().await?;
        self.mirror.sync_leases().await?;
        if began.elapsed() > TICK {
            latest = self.source_revision().await?;
        }
        let (copied, lag) = (self.mirror.revision, (latest - self.mirror.revision).max(0));
        let behind = counted(lag, "revision");
        errln!("Copied revision {copied}; lag {behind}");
        // A member that is cut off keeps a watch open without events, so reopen a stalled one.
        if lag > 0 && copied == seen && self.prefix.is_empty() {
            self.watch = None;
        }
        let watch = self.open_watch().await?;
        watch.request_progress();
        Ok(())
    }

    async fn open_watch(&mut self) -> Result<&mut SourceWatch> {
        let watch = match self.watch.take() {
            Some(watch) => watch,
            None => SourceWatch::open(self.source, self.prefix, self.mirror.revision).await?,
        };
        Ok(self.watch.insert(watch))
    }

    async fn apply(&mut self, update: Update) -> Result<()> {
        match update {
            Update::Events(events, revision) => return self.mirror.apply(events, revision).await,
            Update::Gap => {
                errln!("Note: the source no longer has all changes; comparing all keys instead");
                self.mirror.needs_resync = true;
            }
            Update::Ended => {
                self.source.client.fail_over().await;
                return Err(Error::unavailable("the watch on the source has ended"));
            }
        }
        self.watch = None;
        Ok(())
    }

    async fn source_revision(&self) -> Result<i64> {
        let header = self.source.header(self.prefix).await?;
        if header.cluster_id != self.source_id || header.revision < self.mirror.revision {
            return Err(Error::new(
                "the source was replaced or restored; import again with --overwrite --prune \
                 --prefix TEXT, where '' stands for everything",
            ));
        }
        Ok(header.revision)
    }

    /// Returns the verified revision. The error is transient if a later cutover may succeed.
    async fn cut_over(&mut self) -> Result<i64> {
        // The access rules are read once, in the first attempt that reaches the source.
        let (began, mut has_rules) = (Instant::now(), false);
        let mut last_error = None;
        for _ in 0..CUTOVER_ATTEMPTS {
            let attempt = async {
                if !has_rules {
                    self.mirror.sync_access(SyncTrigger::Cutover).await?;
                    has_rules = true;
                }
                self.try_cut_over().await
            };
            match attempt.await {
                Ok(Some(revision)) => return Ok(revision),
                Ok(None) => last_error = None,
                Err(error) if error.is_transient() && began.elapsed() < CUTOVER_OUTAGE_MAX => {
                    (last_error, self.watch) = (Some(error), None);
                }
                Err(error) => {
                    self.watch = None;
                    return Err(error);
                }
            }
        }
        let busy = "the source or the cluster is still being written to; stop the writers";
        Err(last_error.unwrap_or_else(|| Error::unavailable(busy)))
    }

    /// Returns a revision of the source if both sides are equal at it, and the writers appear to be
    /// stopped. Leases may keep ending, since their owners are among those writers.
    async fn try_cut_over(&mut self) -> Result<Option<i64>> {
        // Apply events until no client has written for `QUIET_PERIOD`. Stop waiting if clients
        // still write a whole period from now; `is_quiet` below then fails this attempt.
        let deadline = Instant::now() + QUIET_PERIOD;
        while self.mirror.changed_at < deadline && self.mirror.changed_at.elapsed() < QUIET_PERIOD {
            let quiet_at = self.mirror.changed_at + QUIET_PERIOD;
            if let Ok(update) = timeout_at(quiet_at, next(&mut self.watch)).await {
                self.apply(update).await?;
            }
        }
        // The watch may be closed or late, so only the verification proves that nothing changed.
        let began = Instant::now();
        let is_equal = match self.prefix {
            [] => self.verify_everything().await?,
            _ => self.verify_prefix().await?,
        };
        let is_quiet = self.mirror.changed_at + QUIET_PERIOD <= began;
        Ok((is_equal && is_quiet).then_some(self.mirror.revision))
    }

    /// Whether both sides are proven equal at the copied revision.
    ///
    /// The audit has read back the keys of the last resync, and each later write was read back. The
    /// events are complete because their revisions have no gap, and the target's revision shows
    /// that it had no other writer. Equal counts confirm both.
    async fn verify_everything(&mut self) -> Result<bool> {
        self.apply_until(self.source_revision().await?).await?;
        self.mirror.check_target().await?;
        self.catch_up().await?;
        self.mirror.verify_leases().await?;
        self.apply_until(self.source_revision().await?).await?;

        let source = self.source.retry(count(b"", self.mirror.revision));
        let source = match source.await {
            Err(error) if error.kind == ErrorKind::Compacted => return Ok(false),
            response => response.map_err(|error| self.source.explain(&error))?,
        };
        let target = self.target.call(count(b"", 0)).await?;
        let copied = self.mirror.len().try_into();
        self.mirror.needs_resync |= Ok(source.count) != copied;
        self.mirror.needs_audit |= Ok(target.count) != copied;
        // The source may have advanced during the count. Apply those events too, to learn whether
        // they are writes by clients, which fail this attempt, or only ended leases.
        self.apply_until(source.header.unwrap_or_default().revision)
            .await?;
        self.mirror.check_target().await?;
        Ok(self.mirror.is_settled())
    }

    /// Applies the events up to at least `revision`, or else requests a resync.
    async fn apply_until(&mut self, revision: i64) -> Result<()> {
        while self.mirror.revision < revision && !self.mirror.needs_resync {
            match timeout(EVENT_TIMEOUT, self.open_watch().await?.next()).await {
                Ok(update) => self.apply(update).await?,
                Err(_) => self.mirror.needs_resync = true,
            }
        }
        Ok(())
    }

    /// Compares all keys of both sides. Any difference but an ended lease counts as a change.
    ///
    /// Revisions prove nothing under a prefix: other keys may keep changing, and the progress
    /// notifications of older versions of etcd can overtake events.
    async fn verify_prefix(&mut self) -> Result<bool> {
        self.source_revision().await?;
        self.mirror.sync_leases().await?;
        (self.mirror.needs_audit, self.mirror.needs_resync) = (true, true);
        self.catch_up().await
    }
}

/// Warns while a cluster does not respond, so that the last lag is not taken for the current one.
async fn report_silence(clusters: [&Cluster; 2]) -> Infallible {
    loop {
        sleep(TICK / 2).await;
        if let Some(cluster) = clusters.iter().find(|it| it.silence() >= TICK) {
            let (label, seconds) = (&cluster.label, cluster.silence().as_secs());
            errln!("Warning: {label}: no response for {seconds} s; lag unknown");
            sleep(TICK / 2).await;
        }
    }
}

async fn next(watch: &mut Option<SourceWatch>) -> Update {
    match watch {
        Some(watch) => watch.next().await,
        None => std::future::pending().await,
    }
}

fn warn_if_transient(error: Error) -> Result<()> {
    if !error.is_transient() {
        return Err(error);
    }
    errln!("Warning: {error}; lag unknown, retrying");
    Ok(())
}

fn count(prefix: &[u8], revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        count_only: true,
        revision,
        ..prefix_range(prefix)
    }
}
