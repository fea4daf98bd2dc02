//! Finds the highest rate at which a cluster meets a latency limit.

use std::time::Duration;

use crate::report::Report;

const FIRST_RATE: f64 = 500.0;
const RATE_MIN: f64 = 10.0;

/// The search ends when the failed rate is within this factor of the sustained one.
const PRECISION: f64 = 1.1;

/// Doubles the rate of an open loop until a run fails, and then bisects.
#[derive(Clone, Debug, Default)]
pub struct RateSearch {
    sustained: Option<(f64, Report)>,
    failed: Option<f64>,
    /// The current rate has failed once. It is tried again, since one stall can fail a short run.
    is_retrying: bool,
}

impl RateSearch {
    /// The limit for the 99th percentiles of latency and watch delay.
    pub const LIMIT: Duration = Duration::from_millis(100);

    /// The rate of the next run, or `None` at the end.
    #[must_use]
    pub fn next_rate(&self) -> Option<f64> {
        match (self.sustained.as_ref().map(|it| it.0), self.failed) {
            (None, None) => Some(FIRST_RATE),
            (Some(low), None) => Some(2.0 * low),
            (None, Some(high)) => (high / 2.0 >= RATE_MIN).then_some(high / 2.0),
            // Bisect at the geometric mean: 1000 sustained and 2000 failed give 1414.
            (Some(low), Some(high)) => (high > low * PRECISION).then(|| (low * high).sqrt()),
        }
    }

    /// Records the run at `rate`, and returns whether it met the limit.
    pub fn record(&mut self, rate: f64, report: Report) -> bool {
        let watch_delay = Duration::from_nanos(report.watch_delay.value_at_quantile(0.99));
        let is_met = report.check().is_ok() && report.quantile(0.99).max(watch_delay) < Self::LIMIT;
        match is_met {
            true => (self.sustained, self.is_retrying) = (Some((rate, report)), false),
            false => self.record_failure(rate),
        }
        is_met
    }

    /// Records a run at `rate` that missed the limit or could not finish.
    pub const fn record_failure(&mut self, rate: f64) {
        if self.is_retrying {
            self.failed = Some(rate);
        }
        self.is_retrying = !self.is_retrying;
    }

    /// The highest rate that met the limit, and the report of that run.
    #[must_use]
    pub const fn sustained(&self) -> Option<&(f64, Report)> {
        self.sustained.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::record;

    #[test]
    fn the_search_ends_just_below_the_capacity_despite_one_stall() {
        for capacity in [0.0, 70.0, 12_345.0] {
            let (mut search, mut runs) = (RateSearch::default(), 0);
            while let Some(rate) = search.next_rate() {
                let mut report = Report::default();
                runs += 1;
                if rate > capacity || runs == 1 {
                    record(&mut report.watch_delay, 2 * RateSearch::LIMIT, 1);
                }
                search.record(rate, report);
            }
            let found = search.sustained().map_or(0.0, |it| it.0);
            assert!(
                (capacity / PRECISION..=capacity).contains(&found),
                "{found}"
            );
        }
    }
}
