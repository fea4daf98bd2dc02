//! The file `times`, which keeps the [`Timeline`] across restarts. A member runs without it.

use quorate_core::wal::{WalError, metadata_file};
use quorate_storage::layout::Layout;
use tracing::warn;

use super::directory::TIMES;
use crate::error::StartError;
use crate::times::timeline::Timeline;

const VERSION: u8 = 1;

/// Returns an empty timeline if the file is missing or unusable.
pub(crate) fn load(layout: &Layout) -> Timeline {
    let decoded = match metadata_file::load(&layout.root(), TIMES) {
        Err(WalError::Missing { .. }) => return Timeline::default(),
        Err(_) => None,
        Ok(body) => decode(&body),
    };
    decoded.unwrap_or_else(|| {
        warn!(
            file = %layout.path().join(TIMES).display(),
            "ignoring an unreadable file; history has unknown times unless a peer knows them"
        );
        Timeline::default()
    })
}

pub(crate) fn store(layout: &Layout, timeline: &Timeline) -> Result<(), StartError> {
    layout.store(TIMES, &(VERSION, timeline))
}

fn decode(body: &[u8]) -> Option<Timeline> {
    let stored = postcard::from_bytes(body.strip_prefix(&[VERSION])?).ok()?;
    let mut timeline = Timeline::default();
    timeline.merge(&stored);
    Some(timeline)
}

#[cfg(test)]
mod tests {
    use quorate_core::ClusterTime;

    use super::*;
    use crate::times::timeline::Span;

    #[test]
    fn version_1_keeps_its_encoding() {
        const BODY: [u8; 12] = [1, 1, 2, 3, 1, 0xac, 0x02, 0x80, 0x89, 0x7a, 0x8e, 0x01];
        let mut timeline = Timeline::default();
        timeline.insert(Span {
            term: 2,
            start: ClusterTime(3),
            end: Some(ClusterTime(300)),
            origin_ms: 1_000_000,
            revision: 71,
        });
        let encoded = postcard::to_allocvec(&(VERSION, &timeline)).expect("plain data");
        assert_eq!(encoded, BODY);
        assert_eq!(decode(&BODY), Some(timeline));
        assert_eq!(decode(&[2, 0]), None);
    }
}
