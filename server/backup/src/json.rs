//! JSON helpers for imports: a parser that allows deeply nested keys, and a lenient integer parser.

use quorate_core::store::Path;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;

/// A directory takes two levels, itself and its children, and a document wraps them in a few more.
const DEPTH_MAX: usize = 2 * Path::NAMES_MAX + 8;

/// Like `serde_json::from_slice`, whose own limit of 128 levels is too low for valid keys.
pub fn parse<T: DeserializeOwned>(text: &[u8]) -> serde_json::Result<T> {
    if depth(text) > DEPTH_MAX {
        let message = format!("keys are nested more than {} levels deep", Path::NAMES_MAX);
        return Err(serde_json::Error::custom(message));
    }
    let mut parser = serde_json::Deserializer::from_slice(text);
    parser.disable_recursion_limit();
    let value = T::deserialize(&mut parser)?;
    parser.end()?;
    Ok(value)
}

/// Reads `3600`, `3600.0` or `3.6e3`, with or without quotes. `None` for a fraction, and for
/// spellings whose meaning depends on the locale, such as `"3,600"` and `"3.000"`.
pub fn whole_number(value: &Value) -> Option<i64> {
    /// Above this, a float may be the rounded form of another integer.
    const EXACT_MAX: f64 = (1_u64 << 53) as f64;
    let text = match value.as_str() {
        Some(text) => text.trim().to_owned(),
        None => value.as_number()?.to_string(),
    };
    let may_be_grouped = text
        .split_once('.')
        .is_some_and(|(whole, rest)| whole.len() <= 3 && rest == "000");
    text.parse().ok().or_else(|| {
        let float: f64 = text.parse().ok()?;
        let is_exact = float.fract() == 0.0 && float.abs() < EXACT_MAX && !may_be_grouped;
        format!("{float:.0}").parse().ok().filter(|_| is_exact)
    })
}

fn depth(text: &[u8]) -> usize {
    let (mut deepest, mut depth, mut in_string) = (0, 0_usize, false);
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match (byte, in_string) {
            (b'"', _) => in_string = !in_string,
            (b'\\', true) => _ = bytes.next(),
            (b'{' | b'[', false) => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            (b'}' | b']', false) => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}
