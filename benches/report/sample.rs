//! The figures of one run, their medians over interleaved rounds, and their text.

use std::io;

use crate::page::number;

/// The result of one run. The rate is per second, and times are in seconds.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) rate: f64,
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    /// CPU time of all members per request or event.
    pub(crate) cpu: f64,
}

#[derive(Clone, Copy)]
pub(crate) enum Metric {
    Rate,
    P50,
    P99,
    P999,
    Cpu,
}

impl Metric {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Rate => "throughput",
            Self::P50 => "p50",
            Self::P99 => "p99",
            Self::P999 => "p99.9",
            Self::Cpu => "server CPU",
        }
    }

    /// The value in the unit of [`Self::text`].
    pub(crate) fn of(self, sample: &Sample) -> f64 {
        match self {
            Self::Rate => sample.rate / 1e3,
            Self::P50 => sample.p50 * 1e3,
            Self::P99 => sample.p99 * 1e3,
            Self::P999 => sample.p999 * 1e3,
            Self::Cpu => sample.cpu * 1e6,
        }
    }

    pub(crate) fn text(self, sample: &Sample) -> String {
        let unit = match self {
            Self::Rate => "k/s",
            Self::P50 | Self::P99 | Self::P999 => "ms",
            Self::Cpu => "µs",
        };
        format!("{} {unit}", number(self.of(sample)))
    }

    pub(crate) fn ratio(self, sample: &Sample, reference: &Sample) -> String {
        format!("{:.2}", self.of(sample) / self.of(reference))
    }

    /// quorate's figure, with etcd's in parentheses.
    pub(crate) fn beside_etcd(self, samples: &[Sample]) -> String {
        format!("{} ({})", self.text(&samples[0]), self.text(&samples[1]))
    }

    /// The table cells for both values and their ratio.
    pub(crate) fn compare(self, sample: &Sample, reference: &Sample) -> String {
        [
            self.text(sample),
            self.text(reference),
            self.ratio(sample, reference),
        ]
        .join(" | ")
    }
}

/// Measures each subject once per round, and returns the medians of each. Every other round runs in
/// reverse order, so that a drift in the machine's speed favors no subject.
pub(crate) fn interleave<T>(
    rounds: u32,
    subjects: &[T],
    measure: impl Fn(&T) -> io::Result<Sample>,
) -> io::Result<Vec<Sample>> {
    let mut samples = vec![Vec::new(); subjects.len()];
    let mut order: Vec<_> = (0..subjects.len()).collect();
    for _ in 0..rounds {
        for &index in &order {
            samples[index].push(measure(&subjects[index])?);
        }
        order.reverse();
    }
    Ok(samples.iter().map(|runs| medians(runs)).collect())
}

fn medians(runs: &[Sample]) -> Sample {
    let median = |field: fn(&Sample) -> f64| {
        let mut values: Vec<_> = runs.iter().map(field).collect();
        values.sort_by(f64::total_cmp);
        values[(runs.len() - 1) / 2].midpoint(values[runs.len() / 2])
    };
    Sample {
        rate: median(|run| run.rate),
        p50: median(|run| run.p50),
        p99: median(|run| run.p99),
        p999: median(|run| run.p999),
        cpu: median(|run| run.cpu),
    }
}
