//! Summarizes the keys that a history slice changes, so that a read of other keys can skip it.

use std::sync::Arc;

use quorate_core::store::Event;
use quorate_core::store::v3::KeyRange;

/// Enough for one span per resource type that Kubernetes changes within one slice.
const SPANS_MAX: usize = 32;
/// Longer keys are truncated, which widens their span.
const KEY_BYTES_MAX: usize = 64;

/// A few inclusive key ranges, each as `[first, last]`, that together cover all keys of a slice.
/// The sorted keys are split where two neighbors have the shortest common prefix. With two spans,
/// `/leases/a`, `/leases/b`, `/pods/x` and `/pods/y` are split after `/leases/b`, so a read of
/// `/nodes/` overlaps neither span.
#[derive(Debug)]
pub(super) struct KeySpans(Box<[[Box<[u8]>; 2]]>);

impl KeySpans {
    pub(super) fn of(events: &[Arc<Event>]) -> Self {
        Self::of_keys(events.iter().map(|event| &event.path[..]).collect())
    }

    fn of_keys(mut keys: Vec<&[u8]>) -> Self {
        keys.iter_mut().for_each(|key| *key = truncated(key));
        keys.sort_unstable();
        keys.dedup();
        let common_prefix_length = |end: &usize| {
            let pairs = keys[end - 1].iter().zip(keys[*end]);
            pairs.take_while(|(a, b)| a == b).count()
        };
        // The exclusive end of each span in `keys`: the best places to split, and the last key.
        let mut ends = Vec::from_iter(1..keys.len());
        ends.sort_by_cached_key(common_prefix_length);
        ends.truncate(SPANS_MAX - 1);
        ends.extend((!keys.is_empty()).then_some(keys.len()));
        ends.sort_unstable();
        let starts = [0].into_iter().chain(ends.iter().copied());
        let spans = starts
            .zip(&ends)
            .map(|(start, end)| [keys[start], keys[end - 1]]);
        Self(spans.map(|span| span.map(Box::from)).collect())
    }

    /// Whether any of the keys may be in `range`.
    pub(super) fn overlaps(&self, range: &KeyRange) -> bool {
        let start = truncated(&range.key);
        // Two ranges overlap if one of them contains the start of the other.
        let has_start = |[first, last]: &[Box<[u8]>; 2]| (&**first..=&**last).contains(&start);
        self.0
            .iter()
            .any(|span| has_start(span) || range.contains(&span[0]))
    }
}

fn truncated(key: &[u8]) -> &[u8] {
    &key[..key.len().min(KEY_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_cover_every_key_and_not_the_prefixes_between_them() {
        let name =
            |prefix: &str, n: u32| format!("/{prefix}/{n:0>width$}", width = n as usize % 90);
        let keys = (0..500).flat_map(|n| [name("leases", n), name("pods", n)]);
        let keys = Vec::from_iter(keys.map(String::into_bytes));
        let spans = KeySpans::of_keys(keys.iter().map(Vec::as_slice).collect());
        for key in &keys {
            let (before, after) = (&key[..key.len() - 1], [key, &b"\0"[..]].concat());
            for (start, end) in [(&key[..], &[][..]), (key, &after), (before, &after)] {
                assert!(spans.overlaps(&KeyRange::new(start, end)));
            }
        }
        assert!(!spans.overlaps(&KeyRange::new(b"/nodes/", b"/nodes0")));
        assert!(!spans.overlaps(&KeyRange::new(b"/secrets/", b"\0")));
    }
}
