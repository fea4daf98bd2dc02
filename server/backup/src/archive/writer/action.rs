//! The actions that the writer's state machine gives to its driver, and their outcomes.

use std::time::Duration;

use bytes::Bytes;
use quorate_storage::log_batch::LogPosition;

use crate::archive::ages::Observation;
use crate::archive::catalog::{Pruned, Retention};
use crate::archive::protocol::{Image, LogResponse, Probe};
use crate::archive::{Archive, Catalog, Error, Mark, Object, Timeline};

/// A category of actions. Each lane has at most one action in flight, and the lanes run
/// concurrently. A slow full backup or deletion therefore delays neither the log nor the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Members,
    Log,
    Full,
    Check,
    Prune,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "only a few exist at a time")]
pub(super) enum Action {
    ProbeEndpoints(Vec<String>),
    /// Make these members retain their log, and tell them the age of the backup.
    Announce {
        urls: Vec<String>,
        restorable_age: Option<Duration>,
    },
    Fetch {
        url: String,
        after: LogPosition,
    },
    /// Request a full backup, without reading it yet.
    OpenImage {
        url: String,
    },
    Store(StoreAction),
}

#[derive(Debug)]
pub(super) enum StoreAction {
    ListTimelines,
    List {
        timeline: Timeline,
        since: Option<u64>,
    },
    Check(Vec<Object>),
    /// Store `frames`, the encoded entries that lead from the index `after` to the state `mark`.
    WriteLog {
        timeline: Timeline,
        after: u64,
        mark: Mark,
        frames: Bytes,
    },
    WriteFull {
        timeline: Timeline,
        image: Image,
        /// The oldest state that was deleted too early. [`Archive::record_loss`] records it before
        /// the full backup is written.
        lost: Option<Mark>,
    },
    Prune {
        timeline: Timeline,
        retention: Retention,
        seen: Observation,
    },
}

#[derive(Debug)]
pub(super) enum Outcome {
    EndpointsProbed(Vec<(String, Result<Probe, Error>)>),
    Announced,
    TimelinesListed(Result<Vec<Catalog>, Error>),
    Session(SessionOutcome),
}

#[derive(Debug)]
pub(super) enum SessionOutcome {
    Fetched(Result<LogResponse, Error>),
    ImageOpened(Result<Image, Error>),
    Listed(Result<Catalog, Error>),
    Checked(Result<Vec<(Object, Option<String>)>, Error>),
    LogWritten(Result<Object, Error>),
    FullWritten(Result<Object, Error>),
    Pruned(Result<Pruned, Error>),
}

impl StoreAction {
    pub(super) fn perform(self, archive: &Archive) -> Outcome {
        Outcome::Session(match self {
            Self::ListTimelines => {
                let list = |all: Vec<_>| all.into_iter().map(|it| archive.full_backups(it));
                return Outcome::TimelinesListed(
                    archive.timelines().and_then(|it| list(it).collect()),
                );
            }
            Self::List { timeline, since } => {
                SessionOutcome::Listed(archive.recent(timeline, since))
            }
            Self::Check(objects) => {
                let check =
                    |(object, start): (&Object, _)| Ok((*object, archive.defect(object, start)?));
                SessionOutcome::Checked(archive.read_ahead(&objects).map(check).collect())
            }
            Self::WriteLog {
                timeline,
                after,
                mark,
                frames,
            } => SessionOutcome::LogWritten(archive.write_log(timeline, after, mark, &frames)),
            Self::WriteFull {
                timeline,
                image,
                lost,
            } => {
                let recorded = lost.map_or(Ok(()), |it| archive.record_loss(timeline, it));
                let write = |()| archive.write_full(timeline, image.mark, image.rows);
                SessionOutcome::FullWritten(recorded.and_then(write))
            }
            Self::Prune {
                timeline,
                retention,
                seen,
            } => SessionOutcome::Pruned(archive.prune(timeline, retention, seen)),
        })
    }
}
