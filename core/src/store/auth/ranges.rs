//! Sets of key ranges, for checking requests against v3 grants.

use alloc::vec::Vec;

use crate::protocol::{Grant, Value};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) enum End {
    Before(Vec<u8>),
    Unbounded,
}

impl End {
    /// Converts etcd's `range_end`, which is empty for a single key and `\0` for no bound.
    fn of(key: &[u8], range_end: &[u8]) -> Self {
        match range_end {
            [] => Self::Before([key, &[0]].concat()),
            [0] => Self::Unbounded,
            end => Self::Before(end.into()),
        }
    }

    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => **end > *key,
            Self::Unbounded => true,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RangeSet(Vec<(Value, End)>);

impl RangeSet {
    pub(super) fn new<'a>(grants: impl Iterator<Item = &'a Grant>) -> Self {
        let mut ranges: Vec<_> = grants
            .map(|grant| (grant.key.clone(), End::of(&grant.key, &grant.range_end)))
            .collect();
        ranges.sort();
        // Merge overlapping ranges: the earlier one is kept, and takes the higher end.
        ranges.dedup_by(|(start, end), (_, kept_end)| {
            let overlaps = kept_end.is_after(start);
            if overlaps && end > kept_end {
                core::mem::swap(end, kept_end);
            }
            overlaps
        });
        Self(ranges)
    }

    pub(super) fn end_of(&self, key: &[u8]) -> Option<&End> {
        let after = self.0.partition_point(|(start, _)| **start <= *key);
        let (_, end) = self.0[..after].last()?;
        end.is_after(key).then_some(end)
    }
}

/// Whether the union of `sets` contains a range. For an inverted range, only its first key must be
/// contained.
pub(super) fn covers<'a>(
    sets: impl Iterator<Item = &'a RangeSet> + Clone,
    key: &'a [u8],
    range_end: &[u8],
) -> bool {
    // `next` is the first key not yet known to be covered. Advance it to the farthest end of the
    // ranges that contain it.
    let mut next = key;
    loop {
        match sets.clone().filter_map(|set| set.end_of(next)).max() {
            None => return false,
            Some(End::Before(end)) if range_end == [0] || **end < *range_end => next = end,
            Some(_) => return true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_agrees_with_checking_each_key() {
        let keys: [&[u8]; 8] = [b"a", b"a\0", b"b", b"c", b"a\0\0", b"b\0", b"c\0", b"d"];
        let ends = || keys[..4].iter().copied().chain([&b""[..], b"\0"]);
        let ranges: Vec<_> = keys[..4]
            .iter()
            .flat_map(|key| ends().map(|end| Grant::new(key, end, true, true)))
            .collect();
        let contains = |range: &Grant, key: &[u8]| match &*range.range_end {
            [] => *range.key == *key,
            end => *range.key <= *key && (end == [0] || key < end),
        };
        let count = ranges.len();
        // Every combination of three grants, split between two roles.
        for n in 0..count.pow(3) {
            let [a, b, c] = [n, n / count, n / count / count].map(|n| &ranges[n % count]);
            let sets = [[a, b], [c, c]].map(|role| RangeSet::new(role.into_iter()));
            for wanted in ranges.iter().filter(|range| !range.is_empty()) {
                let mut needed = keys.iter().filter(|key| contains(wanted, key));
                assert_eq!(
                    covers(sets.iter(), &wanted.key, &wanted.range_end),
                    needed.all(|key| [a, b, c].iter().any(|grant| contains(grant, key))),
                    "{wanted:?} in {a:?}, {b:?}, {c:?}"
                );
            }
        }
    }

    #[test]
    fn v2_patterns_grant_only_keys_that_start_with_a_slash() {
        let range = |key: &[u8], end: &[u8]| Some(Grant::new(key, end, true, false));
        for (pattern, expected) in [
            ("*", range(b"/", b"0")),
            ("/a/*", range(b"/a/", b"/a0")),
            ("/a*b", range(b"/a*b", b"")),
            ("a*", None),
            ("a", None),
            ("", None),
        ] {
            assert_eq!(Grant::from_pattern(pattern, true, false), expected);
        }
    }
}
