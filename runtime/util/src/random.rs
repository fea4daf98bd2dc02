//! Random numbers from the operating system, for tokens, session IDs and endpoint selection.

use ring::rand::{SecureRandom as _, SystemRandom};

/// Random bytes, fit for secrets.
#[must_use]
pub fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.expect("the system has randomness");
    bytes
}

/// A random number below `end`, which must not be 0.
#[must_use]
pub fn below(end: u64) -> u64 {
    // The modulo bias is negligible with 64 bits.
    u64::from_le_bytes(bytes()) % end
}
