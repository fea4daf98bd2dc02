//! The outcome of requests, and the counts and latency histograms of a run.

use std::io;
use std::time::Duration;

use hdrhistogram::Histogram;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{0}")]
    Refused(String),
    /// The connection failed or the request timed out.
    #[error(transparent)]
    NoResponse(#[from] io::Error),
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        Self::other(failure)
    }
}

/// What the clients observed. Histograms are in nanoseconds.
#[derive(Clone, Debug)]
pub struct Report {
    /// From the first request to the last response.
    pub elapsed: Duration,
    /// Successful requests or, in a watch workload, delivered events.
    pub succeeded: u64,
    /// Requests that got an error response.
    pub refused: u64,
    /// Requests that got no response.
    pub failed: u64,
    /// Requests of an open loop that were due, but found no free client before the run ended.
    pub unsent: u64,
    /// From when a request was due until it succeeded or failed. An unsent request counts with the
    /// time it had waited when the run ended. Refusals are left out.
    pub latency: Histogram<u64>,
    /// From sending a request until its successful response.
    pub service_time: Histogram<u64>,
    /// From sending a request until its error response.
    pub refusal_time: Histogram<u64>,
    /// In a Kubernetes workload, from when an update was due until a watch has its event.
    pub watch_delay: Histogram<u64>,
    /// In a Kubernetes workload, the time for one page of a list.
    pub page_time: Histogram<u64>,
    /// The message of the first refusal or failure.
    pub first_error: Option<String>,
}

impl Default for Report {
    fn default() -> Self {
        let histogram = || Histogram::new(3).expect("three digits are supported");
        Self {
            elapsed: Duration::ZERO,
            succeeded: 0,
            refused: 0,
            failed: 0,
            unsent: 0,
            latency: histogram(),
            service_time: histogram(),
            refusal_time: histogram(),
            watch_delay: histogram(),
            page_time: histogram(),
            first_error: None,
        }
    }
}

impl Report {
    /// Successes per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.succeeded as f64 / self.elapsed.as_secs_f64()
    }

    /// A quantile of [`Self::latency`].
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.latency.value_at_quantile(quantile))
    }

    /// Fails with the number of errors and the first one, unless every sent request succeeded.
    pub fn check(&self) -> io::Result<()> {
        self.first_error.as_ref().map_or(Ok(()), |first| {
            let count = self.refused + self.failed;
            Err(io::Error::other(format!(
                "{count} request(s) failed, the first with: {first}"
            )))
        })
    }
}

pub(super) fn record(histogram: &mut Histogram<u64>, time: Duration, count: u64) {
    let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    // The histogram grows as needed, and fails only for times of centuries.
    let _ = histogram.record_n(nanos, count);
}
