//! The load generator of `quoratectl bench` and the benchmarks.
//!
//! This crate is internal to quorate, and promises nothing: any release may change its API.
//!
//! It runs on the calling thread alone, because it often shares a machine with the servers.
//!
//! Terms:
//! - In an *open loop*, requests are *due* at a fixed rate. In a *closed loop*, each client sends
//!   its next request when the last one has ended.
//! - The *window* is the number of writes whose events may be undelivered at once. In a closed
//!   loop, a write is due when it enters the window.
//!
//! Invariants:
//! - Only keys below [`Target::prefix`] are read, written or deleted. [`Plan::compacts`] also
//!   compacts the history of other keys.
//! - Every run ends, and its memory does not grow with its length.
//! - At a fixed rate, latency counts from the time a request was due, so a stalled server is also
//!   charged for the requests that it delayed.

#![forbid(unsafe_code)]

mod fan_out;
mod http1;
mod kubernetes;
mod plan;
mod report;
mod run;
mod search;
mod session;
mod timeout;
mod v2;
mod v3;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

pub use plan::{Api, Plan, Target, Workload};
pub use report::Report;
pub use search::RateSearch;
use session::Dialer;
use timeout::within;

/// Deleting many keys takes longer than an ordinary request.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends load to one cluster. Its methods block, so they must be called outside an async task.
#[derive(Debug)]
pub struct Generator {
    target: Target,
    runtime: Runtime,
    /// Setting this flag ends runs early, after the requests in flight.
    pub interrupted: Arc<AtomicBool>,
}

impl Generator {
    /// Creates a generator without connecting yet. Fails without an endpoint or a valid prefix.
    pub fn new(target: Target) -> io::Result<Self> {
        target.validate()?;
        Ok(Self {
            target,
            runtime: Builder::new_current_thread().enable_all().build()?,
            interrupted: Arc::default(),
        })
    }

    /// Writes each key of `plan` once.
    pub fn fill(&self, plan: &Plan) -> io::Result<()> {
        plan.validate()?;
        if plan.workload == Workload::Kubernetes {
            return self.block_on(kubernetes::fill(&self.target, plan, &self.interrupted));
        }
        if self.target.api == Api::V3 {
            return self.block_on(v3::fill(&self.target, plan, &self.interrupted));
        }
        self.run(&Plan {
            workload: Workload::Put,
            clients: usize::try_from(plan.keys.min(128)).expect("at most 128"),
            requests: plan.keys,
            duration: Plan::DURATION_MAX,
            rate: None,
            reconnects: false,
            stride: 1,
            random: None,
            ..plan.clone()
        })?
        .check()
    }

    /// Runs `plan` on new connections. Failed requests are counted in the report. Fails if the plan
    /// is invalid, a client cannot connect, or a watcher misses an event.
    pub fn run(&self, plan: &Plan) -> io::Result<Report> {
        self.run_sampling(plan, &mut || {})
    }

    /// Runs `plan`, and calls `sample` just before and after the measurement, while connected.
    pub fn run_sampling(&self, plan: &Plan, sample: &mut dyn FnMut()) -> io::Result<Report> {
        plan.validate()?;
        self.block_on(run::run(&self.target, plan, &self.interrupted, sample))
    }

    /// The cluster's current v3 revision.
    pub fn revision(&self) -> io::Result<i64> {
        self.block_on(within(self.target.timeout, v3::revision(&self.target)))
    }

    /// Deletes every key below the prefix, through the first endpoint that works.
    pub fn clean_up(&self) -> io::Result<()> {
        let mut result = Ok(());
        for endpoint in &self.target.endpoints {
            let target = Target {
                endpoints: vec![endpoint.clone()],
                ..self.target.clone()
            };
            result = self.block_on(within(CLEANUP_TIMEOUT, async {
                let dialer = Dialer::new(&target, 1).await?;
                let session = dialer.session(0).await?;
                if let Ok(session) = session.v3() {
                    kubernetes::clean_up(session).await;
                }
                Ok(session.delete_all().await?)
            }));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let result = LocalSet::new().block_on(&self.runtime, work);
        // Lets the background tasks of dropped gRPC connections close them.
        self.runtime
            .block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
        result
    }
}
