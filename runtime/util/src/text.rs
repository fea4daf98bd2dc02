//! Bounds the text that clients can put into a log or a report.

/// Longer fields are cut, except the action and request of a complete audit record.
const FIELD_BYTES_MAX: usize = 1024;

/// The longest prefix of `text` that fits in a field.
pub fn shorten(text: &str) -> &str {
    let mut prefixes = (0..=FIELD_BYTES_MAX.min(text.len())).rev();
    prefixes.find_map(|end| text.get(..end)).unwrap_or_default()
}
