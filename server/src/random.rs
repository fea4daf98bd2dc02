//! Random numbers from the operating system, for tokens, session IDs and endpoint selection.

use ring::rand::{SecureRandom as _, SystemRandom};

/// Random bytes.
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.expect("the system has randomness");
    bytes
}

/// A number below `end`, which is not 0.
pub(crate) fn below(end: u64) -> u64 {
    // Of 64 bits: what is missing to equal chances, nobody can measure.
    u64::from_le_bytes(bytes()) % end
}
