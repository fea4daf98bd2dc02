//! Formats and parses the names of objects: `TIMELINE/full/MARK.qb` and
//! `TIMELINE/log/MARK-AFTER.qb`, with `.age.qb` if the object is encrypted with age.

use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use crate::feed::Mark;

/// One history of one cluster, and the directory that holds it. A restore creates a new cluster.
/// The number grows if a cluster's log goes back, because its disks were replaced by older copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timeline {
    /// The cluster's ID.
    pub cluster_id: u64,
    /// Counts from 1.
    pub number: u32,
}

impl Timeline {
    /// Creates a timeline.
    #[must_use]
    pub const fn new(cluster_id: u64, number: u32) -> Self {
        Self { cluster_id, number }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (cluster_id, number) = text.split_once('-')?;
        let cluster_id = u64::from_str_radix(cluster_id, 16).ok()?;
        Some(Self::new(cluster_id, number.parse().ok()?)).filter(|it| it.to_string() == text)
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.cluster_id, self.number)
    }
}

/// A full backup or a log object. It is displayed as its path below the archive's URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Object {
    /// Its timeline.
    pub timeline: Timeline,
    /// The index of the entry before its first; `None` for a full backup.
    pub after: Option<u64>,
    /// The state at its end.
    pub mark: Mark,
    /// Whether it is encrypted.
    pub is_encrypted: bool,
    /// Its stored size.
    pub bytes: u64,
    /// A hash of the store's entity tag, so it changes when the object is overwritten.
    pub(super) version: u64,
}

impl Object {
    pub(super) const fn new(timeline: Timeline, after: Option<u64>, mark: Mark) -> Self {
        Self {
            timeline,
            after,
            mark,
            is_encrypted: false,
            bytes: 0,
            version: 0,
        }
    }

    /// Whether this is a full backup.
    #[must_use]
    pub(crate) const fn is_full(&self) -> bool {
        self.after.is_none()
    }

    /// The index of its last entry.
    #[must_use]
    pub(crate) const fn index(&self) -> u64 {
        self.mark.position.index
    }

    /// Whether this object continues the log after the entry at `index` without a gap. A full
    /// backup of exactly that state also does: it shows that nothing changed until the backup's
    /// time.
    pub(super) fn continues(&self, index: u64) -> bool {
        (self.after.unwrap_or(self.index())..=self.index()).contains(&index)
    }

    pub(super) const fn order(&self) -> (u64, u64, Option<u64>) {
        (self.index(), self.mark.time_ms, self.after)
    }

    pub(super) fn with_tag(self, tag: Option<&str>) -> Self {
        let mut hasher = DefaultHasher::new();
        tag.map(|it| it.trim_matches('"')).hash(&mut hasher);
        let version = hasher.finish();
        Self { version, ..self }
    }

    pub(super) fn parse(path: &str, bytes: u64) -> Option<Self> {
        let (timeline, rest) = path.split_once('/')?;
        let (stem, extension) = rest.split_once('.')?;
        let (mark, after) = match stem.strip_prefix("full/") {
            Some(mark) => (mark, None),
            None => {
                let (mark, after) = stem.strip_prefix("log/")?.rsplit_once('-')?;
                (mark, Some(after.parse().ok()?))
            }
        };
        let object = Self {
            is_encrypted: extension.starts_with("age"),
            bytes,
            ..Self::new(Timeline::parse(timeline)?, after, Mark::parse(mark)?)
        };
        (object.to_string() == path).then_some(object)
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (timeline, mark) = (self.timeline, self.mark);
        let extension = if self.is_encrypted { "age.qb" } else { "qb" };
        match self.after {
            None => write!(f, "{timeline}/full/{mark}.{extension}"),
            Some(after) => write!(f, "{timeline}/log/{mark}-{after}.{extension}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_names_are_objects() {
        let log = "3fa-1/log/00000000000000000009-2-77-6-5-1000-4.age.qb";
        let object = Object::parse(log, 1).unwrap();
        assert_eq!((object.after, object.index()), (Some(4), 9));
        assert!(object.is_encrypted && object.continues(4) && !object.continues(3));
        for (old, new) in [
            ("3fa", "03fa"),
            ("log", "full"),
            (".qb", ".qb#1"),
            ("-5-", "-+5-"),
        ] {
            assert_eq!(Object::parse(&log.replace(old, new), 1), None, "{new}");
        }
    }
}
