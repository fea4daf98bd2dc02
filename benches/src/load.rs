//! A fixed number of v2 requests to keys below `/bench`, sent by `quorate::load`.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hdrhistogram::Histogram;
use quorate::load::{Api, Generator, Plan, Target, Workload};

/// What each request does.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `PUT` of a value of this many bytes.
    Put(usize),
    /// `GET` with this query: `""` is linearizable on quorate and local on etcd.
    Get(&'static str),
    /// Nine of ten are a `GET` without a query, one a `PUT` of a value of this many bytes.
    Mixed(usize),
}

/// The parameters of a load.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// What each request does.
    pub kind: Kind,
    /// Connections, each with one request in flight.
    pub connections: usize,
    /// Requests in all.
    pub requests: usize,
    /// Keys `/bench/0` … are used in turn.
    pub keys: usize,
    /// The number of the first key.
    pub first_key: usize,
}

/// The results of a load.
#[derive(Debug)]
pub struct Report {
    /// Nanoseconds from the first byte sent to the last byte received, of each request.
    pub latency: Histogram<u64>,
    /// The time from the first request to the last response.
    pub elapsed: Duration,
    /// The number of responses with a status other than 2xx.
    pub refused: u64,
}

impl Report {
    /// Responses per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        let answered = u32::try_from(self.latency.len()).unwrap_or(u32::MAX);
        f64::from(answered) / self.elapsed.as_secs_f64()
    }

    /// A latency quantile.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.latency.value_at_quantile(quantile))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>8.0}/s  p50 {:>8.1?}  p90 {:>8.1?}  p99 {:>8.1?}  p99.9 {:>8.1?}  max {:>8.1?}",
            self.rate(),
            self.quantile(0.5),
            self.quantile(0.9),
            self.quantile(0.99),
            self.quantile(0.999),
            Duration::from_nanos(self.latency.max()),
        )?;
        if self.refused > 0 {
            write!(f, "  REFUSED {}", self.refused)?;
        }
        Ok(())
    }
}

/// Runs `load` on one thread of its own, its connections spread evenly over `addresses`.
///
/// # Errors
/// Fails if a socket fails or a response is not HTTP/1.1, since such a run measures nothing.
pub fn run(addresses: &[SocketAddr], load: Load) -> io::Result<Report> {
    run_paced(addresses, load, None)
}

/// Like [`run`], at a total of `rate` requests per second. Latency counts from when each request
/// was due, so a server that stalls is charged for all the requests that it delayed.
///
/// # Errors
/// As [`run`].
pub fn run_at(addresses: &[SocketAddr], load: Load, rate: f64) -> io::Result<Report> {
    run_paced(addresses, load, Some(rate))
}

/// A generator for keys below `/bench`.
///
/// # Errors
/// There is no address.
#[doc(hidden)]
pub fn generator(addresses: &[SocketAddr], api: Api) -> io::Result<Generator> {
    let urls = addresses.iter().map(|address| format!("http://{address}"));
    Generator::new(Target::new(urls.collect(), api, "/bench"))
}

fn run_paced(addresses: &[SocketAddr], load: Load, rate: Option<f64>) -> io::Result<Report> {
    let mut plan = Plan::new(Workload::Put, load.connections);
    (plan.workload, plan.value_bytes, plan.query) = match load.kind {
        Kind::Put(bytes) => (Workload::Put, bytes, ""),
        Kind::Get(query) => (Workload::Get, 0, query),
        Kind::Mixed(bytes) => (Workload::Mixed, bytes, ""),
    };
    plan.requests = load.requests as u64;
    plan.keys = load.keys.max(1) as u64;
    plan.first_key = load.first_key as u64;
    plan.duration = Plan::DURATION_MAX;
    plan.rate = rate;
    plan.reconnects = false;
    let report = generator(addresses, Api::V2)?.run(&plan)?;
    Ok(Report {
        latency: report.latency + report.refusal_time,
        elapsed: report.elapsed,
        refused: report.refused,
    })
}
