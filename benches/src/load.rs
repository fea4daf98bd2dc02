//! Loads on keys below `/bench`, sent by `quorate_load`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use quorate_load::{Api, Generator, Plan, Report, Target, Workload};

/// The keys below `/bench`. Connections are spread evenly over `addresses`.
#[must_use]
pub fn target(addresses: &[SocketAddr], api: Api) -> Target {
    let urls = addresses.iter().map(|address| format!("http://{address}"));
    Target::new(urls.collect(), api, "/bench")
}

/// A closed loop of puts that ends only when it is stopped, or when a put gets no response.
#[must_use]
pub const fn puts(clients: usize, keys: usize, value_bytes: usize) -> Plan {
    let mut plan = Plan::new(Workload::Put, clients);
    plan.keys = keys as u64;
    plan.value_bytes = value_bytes;
    plan.duration = Plan::DURATION_MAX;
    plan.reconnects = false;
    plan
}

/// Writes `keys` keys through the v2 API.
pub fn fill(address: SocketAddr, keys: usize, value_bytes: usize) -> io::Result<Report> {
    let mut plan = puts(128, keys, value_bytes);
    plan.requests = plan.keys;
    let report = Load::start(target(&[address], Api::V2), plan).wait()?;
    report.check()?;
    Ok(report)
}

/// The rate and the latency percentiles, in one line.
#[must_use]
pub fn summary(report: &Report) -> String {
    let rate = report.rate();
    let [p50, p90, p99, p999, max] = [0.5, 0.9, 0.99, 0.999, 1.0].map(|at| report.quantile(at));
    format!(
        "{rate:.0}/s, p50 {p50:.1?}, p90 {p90:.1?}, p99 {p99:.1?}, p99.9 {p999:.1?}, max {max:.1?}"
    )
}

/// A load on a thread of its own, so that the caller's work does not count as its latency. It is
/// stopped on drop.
#[derive(Debug)]
pub struct Load {
    thread: JoinHandle<io::Result<Report>>,
    is_stopped: SetOnDrop,
}

#[derive(Debug, Default)]
struct SetOnDrop(Arc<AtomicBool>);

impl Load {
    /// Starts to run `plan`.
    #[must_use]
    pub fn start(target: Target, plan: Plan) -> Self {
        let is_stopped = SetOnDrop::default();
        let at_exit = SetOnDrop(Arc::clone(&is_stopped.0));
        let thread = thread::spawn(move || {
            let mut generator = Generator::new(target)?;
            generator.interrupted = Arc::clone(&at_exit.0);
            generator.run(&plan)
        });
        Self { thread, is_stopped }
    }

    /// A flag that is set once the load has ended or was stopped.
    #[must_use]
    pub fn stop_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_stopped.0)
    }

    /// Waits for the end of the plan.
    pub fn wait(self) -> io::Result<Report> {
        self.thread.join().expect("the load does not panic")
    }

    /// Ends the load after the requests in flight.
    pub fn stop(self) -> io::Result<Report> {
        self.is_stopped.0.store(true, Ordering::Relaxed);
        self.wait()
    }
}

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
