//! Counts the work of the parsers that run before a login, so that tests can bound it without a
//! clock. Outside tests, counting compiles to nothing.

#[cfg(test)]
pub(crate) use testing::{Grammar, Random, assert_linear, count};

#[cfg(not(test))]
#[inline]
pub(crate) const fn count(_bytes: usize) {}

#[cfg(test)]
mod testing {
    use std::cell::Cell;
    use std::fmt::Debug;

    const SEEDS: u64 = 24;
    const INPUT_BYTES_MAX: usize = 16 << 10;

    const FIXED_WORK: usize = 64;

    thread_local! {
        static WORK: Cell<usize> = const { Cell::new(0) };
    }

    pub(crate) fn count(bytes: usize) {
        WORK.set(WORK.get() + bytes);
    }

    /// A seeded generator (Knuth's MMIX).
    pub(crate) struct Random(pub(crate) u64);

    impl Random {
        pub(crate) fn below(&mut self, limit: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005);
            self.0 = self.0.wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(self.0 >> 33).expect("31 bits") % limit
        }
    }

    /// Inputs that consist of a prefix, any sequence of fragments and a suffix. `NNNN` in a
    /// fragment becomes a number that no other has.
    pub(crate) struct Grammar {
        prefix: Vec<u8>,
        fragments: Vec<Vec<u8>>,
        suffix: Vec<u8>,
    }

    impl Grammar {
        pub(crate) fn new(prefix: &[u8], fragments: &[impl AsRef<[u8]>], suffix: &[u8]) -> Self {
            Self {
                prefix: prefix.into(),
                fragments: fragments.iter().map(|it| it.as_ref().into()).collect(),
                suffix: suffix.into(),
            }
        }

        /// Builds the input for `seed`. The worst case is usually one fragment repeated, so seed N
        /// repeats fragment N to the full length. Higher seeds mix fragments to a random length,
        /// and every third of them also flips one bit.
        fn generate(&self, seed: u64, random: &mut Random) -> Vec<u8> {
            let only = self.fragments.get(usize::try_from(seed).expect("small"));
            let length = INPUT_BYTES_MAX - only.map_or(random.below(INPUT_BYTES_MAX), |_| 0);
            let mut input = self.prefix.clone();
            while input.len() < length {
                let any = &self.fragments[random.below(self.fragments.len())];
                let (start, fragment) = (input.len(), only.unwrap_or(any));
                input.extend(fragment);
                if let Some(at) = fragment.windows(4).position(|it| it == b"NNNN") {
                    input[start + at..][..4].copy_from_slice(format!("{start:04x}").as_bytes());
                }
            }
            input.extend(&self.suffix);
            if only.is_none() && seed.is_multiple_of(3) {
                let position = random.below(input.len());
                input[position] ^= 1 << random.below(8);
            }
            input
        }
    }

    /// Asserts that `parse` does at most `factor` units of work per byte, and has the same result,
    /// whether its input arrives at once, byte by byte or in random pieces.
    #[track_caller]
    pub(crate) fn assert_linear<T: Debug + PartialEq>(
        grammar: &Grammar,
        factor: usize,
        parse: impl Fn(&[&[u8]]) -> T,
    ) {
        let mut work_max = 0;
        for seed in 0..SEEDS {
            let mut random = Random(seed);
            let input = grammar.generate(seed, &mut random);
            let mut expected = None;
            for piece_max in [usize::MAX, 1, 2 + random.below(1000)] {
                let (mut rest, mut pieces) = (&input[..], Vec::new());
                while !rest.is_empty() {
                    let length = rest.len().min(1 + random.below(piece_max));
                    pieces.extend(rest.split_off(..length));
                }
                WORK.set(0);
                let result = parse(&pieces);
                let (work, bytes, pieces) = (WORK.get(), input.len(), pieces.len());
                assert!(
                    work <= factor * bytes + FIXED_WORK,
                    "seed {seed}: {work} units of work for {bytes} bytes in {pieces} pieces"
                );
                work_max = work_max.max(work);
                match &expected {
                    Some(expected) => assert_eq!(&result, expected, "seed {seed}"),
                    None => expected = Some(result),
                }
            }
        }
        assert!(
            work_max > INPUT_BYTES_MAX / 16,
            "the parser counts its work, and gets far into some input"
        );
    }

    #[test]
    #[should_panic(expected = "units of work")]
    fn a_parser_that_starts_over_for_each_piece_is_detected() {
        assert_linear(&Grammar::new(b"", &["x"], b""), 100, |pieces| {
            pieces.iter().fold(0, |buffered, piece| {
                count(buffered + piece.len());
                buffered + piece.len()
            })
        });
    }
}
