//! Relates revisions to real time. Once any client has observed a revision, it is committed, and
//! every call that begins later must reflect it.

use super::history::{Call, History, Record, Response};
use super::log::Log;
use crate::env::clock::Time;

pub(super) struct Order {
    observations: Vec<(Time, i64)>,
}

impl Order {
    pub(super) fn new(history: &History, log: &Log) -> Self {
        let updates = history.watches.iter().flat_map(|watch| &watch.updates);
        let mut observations = Vec::from_iter(updates.map(|(at, update)| (*at, update.revision())));
        observations.push((Time(0), history.base));
        observations.extend(history.records.iter().filter_map(|it| observation(it, log)));
        // A v2 read of a missing key names no revision. It saw at least the first revision without
        // that key, counting from the highest one observed before the read began.
        let order = Self::from_observations(observations.clone());
        for record in &history.records {
            if let (Call::V2Get(key), Some((at, Response::V2Found(None)))) =
                (&record.call, &record.response)
                && let Some(revision) =
                    log.first_revision_with(order.highest_before(record.invoked), key, None)
            {
                observations.push((*at, revision));
            }
        }
        Self::from_observations(observations)
    }

    fn from_observations(mut observations: Vec<(Time, i64)>) -> Self {
        observations.sort_unstable();
        observations.dedup_by(|(_, later), (_, earlier)| *later <= *earlier);
        Self { observations }
    }

    /// The first observation is the revision at which the history starts, so there always is one.
    pub(super) fn highest_before(&self, time: Time) -> i64 {
        let before = self.observations.partition_point(|&(at, _)| at < time);
        self.observations[before.saturating_sub(1)].1
    }

    /// When a client first observed `revision` or a later one, or the end of time if none did.
    pub(super) fn first_observed_at(&self, revision: i64) -> Time {
        let below = self.observations.partition_point(|&(_, it)| it < revision);
        self.observations
            .get(below)
            .map_or(Time(u64::MAX), |&(at, _)| at)
    }
}

fn observation(record: &Record, log: &Log) -> Option<(Time, i64)> {
    let (at, response) = record.response.as_ref()?;
    let revision = match (&record.call, response) {
        (_, Response::V3(revision, _) | Response::Locked(revision, _)) => *revision,
        (Call::V2Set { key, value, .. }, Response::V2Done)
        | (Call::V2Get(key), Response::V2Found(Some(value))) => log.revision_of(key, value)?,
        _ => return None,
    };
    Some((*at, revision))
}
