//! Hashes members and checker state, so that the search recognizes states that it has seen.

use std::fmt::{self, Debug, Write};

use xxhash_rust::xxh3::xxh3_128;

use super::member::QUANTUM;

/// Hashes the parts of `value` that determine its future behavior.
///
/// The hash covers the derived `Debug` output, so new fields are included automatically and
/// collections print deterministically. Five things that cannot affect a search are omitted:
///
/// - `Rng`, which is only used for election timeout jitter.
/// - The fraction of an instant beyond whole [`QUANTUM`]s (seconds), unless it is zero or a half.
///   Clocks advance in whole or half quanta, so deadlines at 2.1 s and 2.2 s behave alike.
/// - `WriteSeq`, because at most one write is in flight.
/// - `cut`, the log's cache of its last batch, which is rebuilt when it does not match.
/// - `witnessed`, what peers had on disk, which is only sent to a peer that reconnects.
pub(super) fn fingerprint(value: &impl Debug) -> u128 {
    let mut text = Filter::default();
    write!(text, "{value:?}").expect("writing to memory cannot fail");
    xxh3_128(text.kept.as_bytes())
}

#[derive(Default)]
struct Filter {
    kept: String,
    state: FilterState,
}

#[derive(Clone, Copy, Default)]
enum FilterState {
    #[default]
    Kept,
    /// After the type name of an omitted number. An instant is partly kept.
    Name { instant: bool },
    /// Inside the parentheses of such a number.
    Number { instant: bool },
    /// Inside the value of `cut` or `witnessed`, at this bracket depth.
    SkippedField { depth: u32 },
}

impl Write for Filter {
    /// Derived `Debug` writes each name, bracket and number as a separate piece.
    fn write_str(&mut self, piece: &str) -> fmt::Result {
        match self.state {
            FilterState::SkippedField { depth } => self.skip(depth, piece),
            FilterState::Number { instant } => self.number(instant, piece),
            FilterState::Name { instant } if piece == "(" => {
                self.state = FilterState::Number { instant };
            }
            FilterState::Name { .. } | FilterState::Kept => self.keep(piece),
        }
        Ok(())
    }
}

impl Filter {
    fn keep(&mut self, piece: &str) {
        self.kept.push_str(piece);
        self.state = match piece {
            "Instant" => FilterState::Name { instant: true },
            "Rng" | "WriteSeq" => FilterState::Name { instant: false },
            "cut" | "witnessed" => FilterState::SkippedField { depth: 0 },
            _ => FilterState::Kept,
        };
    }

    fn number(&mut self, instant: bool, piece: &str) {
        if piece == ")" {
            self.state = FilterState::Kept;
        } else if instant {
            let nanos: u64 = piece.parse().expect("an instant is a number");
            let quantum = u64::try_from(QUANTUM.as_nanos()).expect("the quantum fits 64 bits");
            let exact = match nanos % quantum {
                0 => "",
                rest if rest == quantum / 2 => ".5",
                _ => "+",
            };
            write!(self.kept, "({}{exact})", nanos / quantum)
                .expect("writing to memory cannot fail");
        }
    }

    fn skip(&mut self, depth: u32, piece: &str) {
        let depth = match piece {
            "[" | "{" => depth + 1,
            "]" | "}" => depth - 1,
            _ => depth,
        };
        self.state = match (piece, depth) {
            ("]" | "}", 0) => FilterState::Kept,
            _ => FilterState::SkippedField { depth },
        };
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::rng::Rng;
    use quorate_core::{Index, Instant, WriteSeq};

    use super::*;

    fn nanos(quanta: u64, more: u64) -> Instant {
        Instant((Instant(0) + QUANTUM).0 * quanta + more)
    }

    #[derive(Debug)]
    #[expect(dead_code, reason = "only its text is read")]
    struct Sample {
        cut: Vec<Vec<u8>>,
        at: Instant,
        seq: WriteSeq,
        rng: Rng,
        index: Index,
    }

    fn value() -> Sample {
        Sample {
            cut: vec![vec![1], vec![]],
            at: nanos(2, 5),
            seq: WriteSeq(3),
            rng: Rng::new(7),
            index: Index(9),
        }
    }

    #[test]
    fn irrelevant_differences_do_not_change_the_fingerprint() {
        let same = Sample {
            cut: vec![],
            at: nanos(2, 6),
            seq: WriteSeq(4),
            rng: Rng::new(8),
            ..value()
        };
        assert_eq!(fingerprint(&value()), fingerprint(&same));
    }

    #[test]
    fn relevant_differences_change_the_fingerprint() {
        let mut found = vec![fingerprint(&value())];
        for (at, index) in [(nanos(2, 0), 9), (nanos(3, 5), 9), (nanos(2, 5), 8)] {
            let index = Index(index);
            found.push(fingerprint(&Sample {
                at,
                index,
                ..value()
            }));
        }
        for (position, one) in found.iter().enumerate() {
            assert!(!found[..position].contains(one));
        }
    }
}
