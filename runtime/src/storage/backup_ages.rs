//! How old the cluster's backups are, as far as this member has seen. It is not kept on disk.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use crate::metrics::gauge;
use crate::util::lock;

/// A way to back up a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupKind {
    /// A continuous backup, which reports its newest restorable state to every member.
    Continuous,
    /// A backup file that this member has sent.
    Snapshot,
}

type Records = [Option<(Instant, Duration)>; 2];

#[derive(Clone, Debug, Default)]
pub(crate) struct BackupAges(Arc<Mutex<Records>>);

impl BackupAges {
    pub(crate) fn set(&self, kind: BackupKind, age: Option<Duration>) {
        lock(&self.0)[kind as usize] = age.map(|age| (Instant::now(), age));
    }

    pub(crate) fn get(&self, kind: BackupKind) -> Option<Duration> {
        let (recorded, age) = lock(&self.0)[kind as usize]?;
        Some(age.saturating_add(recorded.elapsed()))
    }
}

impl Collector for BackupAges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let kinds = [
            ("continuous", BackupKind::Continuous),
            ("snapshot", BackupKind::Snapshot),
        ];
        let ages = kinds.map(|(name, kind)| Some((name, self.get(kind)?)));
        if ages.iter().all(Option::is_none) {
            return Ok(());
        }
        let mut metric = encoder.encode_descriptor(
            "quorate_backup_age_seconds",
            "Age of the newest backup of each kind that this member knows of",
            None,
            MetricType::Gauge,
        )?;
        for (name, age) in ages.into_iter().flatten() {
            metric
                .encode_family(&[("kind", name)])?
                .encode_gauge(&gauge(age.as_secs()))?;
        }
        Ok(())
    }
}
