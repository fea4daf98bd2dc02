//! Parses `--client-memory-bytes`.

use quorate_util::memory::{default_client_bytes, memory_limit};

use super::values;

/// A smaller budget would refuse a single request of the default maximum size.
const BYTES_MIN: u64 = 16 << 20;

pub(super) fn client_bytes(text: &str) -> Result<usize, String> {
    let bytes = match values::bytes(text)? {
        0 => default_client_bytes(memory_limit()),
        1..BYTES_MIN => return Err("expected at least 16MiB, or 0 for the default".to_owned()),
        bytes => bytes,
    };
    // Sums of several sizes must not overflow.
    Ok(usize::try_from(bytes)
        .unwrap_or(usize::MAX)
        .min(usize::MAX / 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tiny_budget_is_refused() {
        assert_eq!(client_bytes("16MiB"), Ok(16 << 20));
        assert!(client_bytes("512").is_err());
    }
}
