//! Metrics of the comparison of state hashes.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use quorate_core::hash_check::Alarm;
use quorate_storage::metrics;

type Comparisons = Family<[(&'static str, &'static str); 1], Counter>;

metrics! {
    pub(crate) struct HashMetrics {
        comparisons: Comparisons = comparisons()
            => "quorate_hash_comparisons", "Comparisons of the state hash with a peer's, by result";
        alarm: Gauge => "quorate_corrupt_alarm",
            "Whether this member lists the alarm CORRUPT for any member: 1 or 0";
        corrupt: Gauge
            => "quorate_corrupt", "Whether this member's state differs from the majority's: 1 or 0";
    }
}

impl HashMetrics {
    pub(crate) fn count(&self, is_equal: bool) {
        let result = if is_equal { "equal" } else { "different" };
        self.comparisons.get_or_create(&[("result", result)]).inc();
    }

    pub(crate) fn publish(&self, alarm: &Alarm, is_corrupt: bool) {
        self.alarm.set(alarm.is_raised().into());
        self.corrupt.set(is_corrupt.into());
    }
}

/// Both series exist from the start, so that `rate` sees the first difference.
fn comparisons() -> Comparisons {
    let family = Comparisons::default();
    for result in ["equal", "different"] {
        family.get_or_create_owned(&[("result", result)]);
    }
    family
}
