//! Metrics of the comparison of state hashes.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_core::hash_check::Alarm;

pub(crate) struct HashMetrics {
    equal: Counter,
    different: Counter,
    alarm: Gauge,
    corrupt: Gauge,
}

impl HashMetrics {
    pub(super) fn registered(registry: &mut Registry) -> Self {
        let comparisons = Family::<[(&str, &str); 1], Counter>::default();
        let [equal, different] = ["equal", "different"]
            .map(|result| comparisons.get_or_create_owned(&[("result", result)]));
        let (alarm, corrupt) = (Gauge::default(), Gauge::default());
        registry.register(
            "quorate_hash_comparisons",
            "Comparisons of the state hash with a peer's, by result",
            comparisons,
        );
        registry.register(
            "quorate_corrupt_alarm",
            "Whether this member lists the alarm CORRUPT for any member: 1 or 0",
            alarm.clone(),
        );
        registry.register(
            "quorate_corrupt",
            "Whether this member's state differs from the majority's: 1 or 0",
            corrupt.clone(),
        );
        Self {
            equal,
            different,
            alarm,
            corrupt,
        }
    }

    pub(crate) fn count(&self, is_equal: bool) {
        if is_equal {
            self.equal.inc();
        } else {
            self.different.inc();
        }
    }

    pub(crate) fn publish(&self, alarm: &Alarm, is_corrupt: bool) {
        self.alarm.set(alarm.is_raised().into());
        self.corrupt.set(is_corrupt.into());
    }
}
