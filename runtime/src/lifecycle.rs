//! Starts a member's threads and shuts them down in order.
//!
//! The member's main thread opens the data directory, bootstraps or joins a cluster if necessary,
//! and recovers the state. It then starts the workers, and runs the driver.

use std::any::Any;
use std::mem;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::{self, Builder, JoinHandle};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_core::membership::ClusterOptions;
use quorate_core::snapshot::TransferLimits;
use quorate_core::space::{MergePolicy, SpaceLimits};
use quorate_core::store::{Command, Operation};
use quorate_core::{Replica, RequestError};
use quorate_storage::disk::Disk;
use quorate_storage::os::Os;
use quorate_storage::replaced;
use quorate_storage::workers::Policies;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tracing::{error, info};

use crate::cluster::Peers;
use crate::config::Options;
use crate::driver::{Driver, STOP_TIMEOUT, Stopped, policy};
use crate::error::{StartError, StopError};
use crate::history_limits::HistoryLimits;
use crate::identity::{Identity, cluster_secret};
use crate::mailbox::inbox::Inbox;
use crate::mailbox::recovered_auth::RecoveredAuth;
use crate::mailbox::rules::Rules;
use crate::mailbox::space::SpaceState;
use crate::mailbox::times::SharedTimes;
use crate::mailbox::unread::Backlogs;
use crate::mailbox::v3::V3Shared;
use crate::mailbox::{Mail, Shared};
use crate::metrics::Metrics;
use crate::node::Node;
use crate::prepare::prepare;
use crate::snapshot::{Receiver, Snapshots};
use crate::storage::backup_ages::BackupAges;
use crate::storage::directory::DataDir;
use crate::storage::local_state::last_write;
use crate::storage::recovery::RecoveredState;
use crate::storage::times;
use crate::transport::{StartingPort, Transport};
use crate::util::clock::Clock;
use crate::util::fair_semaphore::FairSemaphore;
use crate::util::runtime_thread::RuntimeThread;
use crate::workers::{self, Workers};

/// How long to wait for the workers after the driver stops. A failing disk can block them forever.
const WORKER_STOP_TIMEOUT: Duration = Duration::from_secs(10);

const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause between attempts to catch up, as while there is no leader.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(500);

/// Starts the member in `options.data_dir`, formatting the directory if it is new.
///
/// Returns once the member is initialized and running. A new cluster waits for all its initial
/// members, and logs which are missing. Dropping the future stops the member.
///
/// # Errors
/// See [`StartError`].
///
/// # Panics
/// The limits are inconsistent (see [`Options::check`]), or this is not called in a tokio runtime
/// with timers and I/O enabled.
pub async fn start(options: Options) -> Result<(Node, Running), StartError> {
    start_in(options, Os::disk()).await
}

pub(crate) async fn start_in(options: Options, disk: Disk) -> Result<(Node, Running), StartError> {
    options.check();
    let inbox = Arc::new(Inbox::new(options.inbox_max));
    let (ended, end) = oneshot::channel();
    let (started, start) = oneshot::channel();
    let (path, completes_start) = (options.data_dir.clone(), options.completes_start);
    let limits = HistoryLimits {
        compaction: options.auto_compaction,
        ..HistoryLimits::default()
    };
    let member = {
        let inbox = Arc::clone(&inbox);
        // Peer traffic gets its own thread and runtime, unless the caller's is to be used.
        let peer_thread =
            (!options.drive_on_runtime).then(|| RuntimeThread::start("quorate-peers"));
        let peer_thread = (peer_thread.transpose())
            .map_err(|e| StartError::io("start a thread for", &path, e))?;
        let runtime = (peer_thread.as_ref()).map_or_else(Handle::current, |it| it.handle().clone());
        move || {
            let result = member_main(&options, disk, &inbox, &runtime, started);
            if let Some(mut thread) = peer_thread {
                thread.stop();
            }
            if let Err(fatal) = &result {
                error!(%fatal, "member is stopping");
            }
            let _ = ended.send(result);
        }
    };
    // Dropping the future drops this, which stops the thread.
    let running = Running { inbox, end };
    Builder::new()
        .name("quorate".to_owned())
        .spawn(member)
        .map_err(|e| StartError::io("start a thread for", &path, e))?;
    let started = start.await;
    let node = started.expect("the member's thread reports the result of startup")?;
    if completes_start {
        tokio::spawn(complete_start(node.clone(), limits));
    }
    Ok((node, running))
}

/// Retries until there is a leader. See [`Options::completes_start`].
async fn complete_start(node: Node, limits: HistoryLimits) {
    loop {
        match propose_limits(&node, limits).await {
            Ok(()) => return node.check_hashes().await,
            Err(RequestError::Stopping) => return,
            Err(_) => tokio::time::sleep(CATCH_UP_PAUSE).await,
        }
    }
}

async fn propose_limits(node: &Node, limits: HistoryLimits) -> Result<(), RequestError> {
    node.catch_up().await?;
    if let Some(settings) = limits.to_propose(node, &node.view().await?).await? {
        let command = Command {
            client: None,
            admitted: None,
            operation: Operation::Configure(settings),
        };
        node.propose(command).await?;
    }
    Ok(())
}

/// A running member. Dropping this requests a shutdown without waiting for it.
#[derive(Debug)]
pub struct Running {
    inbox: Arc<Inbox<Mail>>,
    end: oneshot::Receiver<Result<(), StopError>>,
}

impl Running {
    /// Waits until the member has stopped and released its directory: after
    /// [`Running::ask_to_stop`], its removal from the cluster, or a fatal error.
    ///
    /// # Errors
    /// The error that stopped the member.
    ///
    /// # Panics
    /// If called again after it has returned.
    pub async fn wait(&mut self) -> Result<(), StopError> {
        (&mut self.end).await.map_err(|_| StopError::Panic {
            thread: "quorate",
            message: "it exited without a result".to_owned(),
        })?
    }

    /// Begins a graceful shutdown: finish pending requests, then write a final checkpoint.
    pub fn ask_to_stop(&self) {
        let _ = self.inbox.send(Mail::Shutdown);
    }

    /// Shuts the member down gracefully and waits until it has stopped.
    ///
    /// # Errors
    /// As [`Running::wait`].
    pub async fn stop(mut self) -> Result<(), StopError> {
        self.ask_to_stop();
        self.wait().await
    }

    /// Stops the member as if its process were killed, and waits until it releases its directory.
    #[cfg(test)]
    pub(crate) async fn kill(mut self) {
        let _ = self
            .inbox
            .send(Mail::Fatal(StopError::Storage("killed".to_owned())));
        let _ = self.wait().await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.ask_to_stop();
    }
}

fn member_main(
    options: &Options,
    disk: Disk,
    inbox: &Arc<Inbox<Mail>>,
    runtime: &Handle,
    started: oneshot::Sender<Result<Node, StartError>>,
) -> Result<(), StopError> {
    // The port refuses peers until the directory is open, because silence would look like a
    // firewall. Any access to the disk can block, so this comes before the first.
    let port = StartingPort::open(&options.peer_listen);
    let clock = Clock::start();
    let metrics = Arc::new(Metrics::new());
    let last_write_before_start = last_write(&options.data_dir);
    let prepared = prepare(options, disk, port, inbox, &metrics, runtime, clock);
    let (data_dir, misplaced_log, recovered, peers) = match prepared {
        Ok(Some(prepared)) => prepared,
        Ok(None) => {
            info!("stopped before this member was initialized");
            return Ok(());
        }
        Err(error) => {
            let _ = started.send(Err(error));
            return Ok(());
        }
    };
    let (changes, member_changes) = watch::channel(());
    let recovered_auth = RecoveredAuth::new(&recovered.opening.store, &recovered.opening.entries);
    let workers = Workers::new();
    let storage = quorate_storage::shared::Shared::new(
        (*data_dir).clone(),
        &recovered.files.tables,
        recovered.opening.birth.cluster_id(),
        options.backup_log_bytes,
        workers.links(inbox, Arc::clone(&metrics.storage)),
    );
    let backup_ages = BackupAges::default();
    metrics.register(|registry| registry.register_collector(Box::new(backup_ages.clone())));
    let shared = Arc::new(Shared {
        inbox: Arc::clone(inbox),
        id: recovered.opening.node,
        bootstrap: recovered.opening.birth.clone(),
        metrics,
        watch_credit: options.watch_credit,
        auth_changes: watch::Sender::new(()),
        queries: ArcSwapOption::empty(),
        backup_log_probes: FairSemaphore::new(4, 0),
        rules: Arc::new(Rules::new()),
        auth: ArcSwap::new(Arc::clone(recovered.opening.store.auth())),
        recovered_auth: ArcSwapOption::from_pointee(recovered_auth),
        membership: ArcSwap::from_pointee(recovered.membership.clone()),
        member_attributes: ArcSwap::from_pointee(recovered.opening.store.members().clone()),
        progress: Default::default(),
        member_changes,
        is_removed: false.into(),
        successor: OnceLock::new(),
        space: SpaceState::new(options.quota_bytes),
        v3: V3Shared::new(),
        times: SharedTimes::new(times::load(&data_dir)),
        backlogs: Backlogs::default(),
        leader: watch::Sender::new(None),
        impairment: watch::Sender::new(None),
        corruption: watch::Sender::default(),
        request_timeout: options.request_timeout,
        auth_edits: tokio::sync::Mutex::new(tokio::time::Instant::now()),
        transfer_timeout: 2 * options.core.election_timeout,
        storage: Arc::new(storage),
        backup_ages,
        data_dir: options.data_dir.clone(),
        last_write_before_start,
        misplaced_log,
    });
    let _ = started.send(Ok(Node::new(Arc::clone(&shared))));
    run(
        data_dir, recovered, peers, clock, options, &shared, workers, changes, runtime,
    )
}

fn run(
    data_dir: DataDir,
    recovered: RecoveredState,
    peers: Peers,
    clock: Clock,
    options: &Options,
    shared: &Arc<Shared>,
    workers: Workers,
    changes: watch::Sender<()>,
    runtime: &Handle,
) -> Result<(), StopError> {
    let transfer = TransferLimits {
        history_bytes_max: options.snapshot_history_bytes,
        ..TransferLimits::default()
    };
    let policies = Policies {
        space: SpaceLimits::new(&options.core, &options.wal, options.reserve_bytes),
        merges: MergePolicy::new(&options.core).with_scaled_checkpoints(options.scales_checkpoints),
        transfer,
    };
    let (files, store) = (recovered.files, &recovered.opening.store);
    let storage = quorate_storage::workers::Workers::new(files, store, &shared.storage, policies);
    let (log_inbox, checkpoint_inbox) =
        (Arc::clone(&workers.log), Arc::clone(&workers.checkpoints));
    let (history_inbox, history_shared) = (Arc::clone(&workers.history), Arc::clone(shared));
    let (times_layout, times_shared) = ((*data_dir).clone(), Arc::clone(shared));
    let (mut log, mut checkpoints) = (storage.log, storage.checkpoints);
    // After a graceful shutdown, the checkpoint thread gets these for the last repairs.
    let (send_log, stopped_log) = mpsc::channel();
    let (send_replica, stopped_replica) = mpsc::channel::<Replica>();
    let mut threads = vec![
        spawn("log", shared, move || {
            workers::run_log(&mut log, &log_inbox)?;
            let _ = send_log.send(log);
            Ok(())
        }),
        spawn("checkpoint", shared, move || {
            workers::run_checkpoints(&mut checkpoints, &checkpoint_inbox);
            match (stopped_replica.recv(), stopped_log.recv()) {
                (Ok(replica), Ok(mut log)) if !replica.is_removed() => {
                    let finished = log.finish(&mut checkpoints, replica.store());
                    finished.map_err(|what| unrepaired(&what))
                }
                _ => Ok(()),
            }
        }),
        spawn("history", shared, move || {
            workers::history::run(&history_inbox, &history_shared);
            Ok(())
        }),
        spawn("times", shared, move || {
            workers::times::run(&times_layout, &times_shared.times);
            Ok(())
        }),
    ];

    let mut result = {
        let (shared, workers) = (Arc::clone(shared), workers.clone());
        catch_panic("driver", || {
            let mut cluster = ClusterOptions::new(cluster_secret());
            cluster.format_max = peers.format_max();
            cluster.ticket = recovered.ticket;
            let volume = data_dir.disk().volume(data_dir.path());
            let replica = Replica::builder(recovered.opening, cluster)
                .config(options.core.clone())
                .policy(policy(options, volume.map(|it| it.total)))
                .purged(data_dir.purged())
                .start(clock.now());
            shared.membership.store(Arc::clone(replica.membership()));
            let inbox = Arc::clone(&shared.inbox);
            let receiver =
                Receiver::new(storage.incoming, Arc::clone(&inbox), transfer.read_timeout);
            let snapshots =
                Snapshots::new(receiver, workers::lookup(&inbox), inbox, runtime.clone());
            let driver = Driver::new(
                replica, clock, shared, workers, peers, snapshots, changes, options,
            );
            let stopped = if options.drive_on_runtime || options.drive_on_peer_thread {
                run_as_task(driver, runtime)?
            } else {
                // The driver reads cold values and frees large deletes on that runtime's threads.
                let _entered = runtime.enter();
                Some(driver.run_blocking()?)
            };
            if let Some((replica, transport)) = stopped {
                if let Some(transport) = transport {
                    close_transport(transport, runtime);
                }
                let _ = send_replica.send(replica);
            }
            Ok(())
        })
    };

    drop(send_replica);
    // Fails the requests that are still queued.
    shared.inbox.abandon();
    shared.times.unsaved.close();
    match &result {
        Ok(()) => {
            workers.log.close();
            workers.checkpoints.close();
            workers.history.close();
        }
        // Queued work was never acknowledged, so it can be dropped.
        Err(_) => {
            workers.log.abandon();
            workers.checkpoints.abandon();
            workers.history.abandon();
        }
    }
    if let Some(successor) = shared.successor.get().cloned() {
        let layout = (*data_dir).clone();
        // On a thread of its own, because the member must exit even if its disk hangs.
        threads.push(spawn("replaced", shared, move || {
            if let Err(error) = replaced::mark::<Identity>(&layout, &successor) {
                error!(%error, "cannot record the replacement; do not start this member again");
            }
            Ok(())
        }));
    }
    // A repair may take as long as a checkpoint.
    let is_repairing =
        |result: &Result<_, _>| result.is_ok() && shared.storage.corruption().is_some();
    if wait_for_threads(&threads, WORKER_STOP_TIMEOUT)
        || is_repairing(&result) && wait_for_threads(&threads, STOP_TIMEOUT)
    {
        for thread in threads {
            let joined = thread.join().expect("a worker's panic is caught in it");
            result = result.and(joined);
        }
        drop(data_dir);
    } else {
        error!("a storage thread did not stop in time; check the disk");
        // The thread may still write, so keep the directory locked until the process exits.
        mem::forget(data_dir);
        if is_repairing(&result) {
            result = Err(unrepaired("the repair of its files timed out"));
        }
    }
    info!("stopped");
    result
}

fn unrepaired(what: &str) -> StopError {
    StopError::Storage(format!(
        "this member may not start again: {what}; if it does not, run `quoratectl member replace \
         NAME`, or restore a backup"
    ))
}

fn run_as_task(driver: Driver, runtime: &Handle) -> Result<Option<Stopped>, StopError> {
    match runtime.block_on(runtime.spawn(driver.run())) {
        Ok(result) => result.map(Some),
        Err(error) if error.is_panic() => panic::resume_unwind(error.into_panic()),
        // The runtime was shut down first, as after a signal during startup.
        Err(_) => Ok(None),
    }
}

fn close_transport(transport: Transport, runtime: &Handle) {
    let (done, ended) = mpsc::channel();
    // If the runtime has shut down, this drops the transport and `done`, so the wait ends at once.
    runtime.spawn(async move {
        transport.close().await;
        let _ = done.send(());
    });
    let _ = ended.recv_timeout(CLOSE_TIMEOUT);
}

fn wait_for_threads<T>(threads: &[JoinHandle<T>], timeout: Duration) -> bool {
    const PAUSE: Duration = Duration::from_millis(2);
    let end = Instant::now() + timeout;
    while threads.iter().any(|thread| !thread.is_finished()) {
        if Instant::now() >= end {
            return false;
        }
        thread::sleep(PAUSE);
    }
    true
}

/// Runs a worker on its own thread. An error or a panic there stops the member.
fn spawn(
    name: &'static str,
    shared: &Arc<Shared>,
    body: impl FnOnce() -> Result<(), StopError> + Send + 'static,
) -> JoinHandle<Result<(), StopError>> {
    let shared = Arc::clone(shared);
    let run = move || {
        catch_panic(name, body).inspect_err(|fatal| {
            let _ = shared.inbox.send(Mail::Fatal(fatal.clone()));
        })
    };
    Builder::new()
        .name(format!("quorate-{name}"))
        .spawn(run)
        .expect("the system gives a member its threads")
}

fn catch_panic(
    thread: &'static str,
    body: impl FnOnce() -> Result<(), StopError>,
) -> Result<(), StopError> {
    // Unwind safety: unwinding drops what the body owned, and the member then stops.
    panic::catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|panic| {
        let message = panic_message(&*panic);
        Err(StopError::Panic { thread, message })
    })
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("no panic message").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_hangs_is_not_waited_for() {
        let (release, released) = mpsc::channel::<()>();
        let threads = [
            thread::spawn(|| {}),
            thread::spawn(move || {
                let _ = released.recv();
            }),
        ];
        assert!(!wait_for_threads(&threads, Duration::from_millis(20)));
        drop(release);
        assert!(wait_for_threads(&threads, Duration::from_secs(60)));
    }
}
