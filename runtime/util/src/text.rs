//! Formats sizes, counts and names for messages and reports.

use std::fmt::Display;

/// Longer fields are cut, except the action and request of a complete audit record.
const FIELD_BYTES_MAX: usize = 1024;

/// The longest prefix of `text` that fits in a field. It bounds what a client can put into a log.
pub fn shorten(text: &str) -> &str {
    let mut prefixes = (0..=FIELD_BYTES_MAX.min(text.len())).rev();
    prefixes.find_map(|end| text.get(..end)).unwrap_or_default()
}

/// A size for people, such as `512 B` or `1.50 MiB`.
#[must_use]
pub fn byte_size(bytes: u64) -> String {
    match in_binary_unit(bytes as f64) {
        (_, "B") => format!("{bytes} B"),
        (number, unit) => format!("{number:.2} {unit}"),
    }
}

/// Converts bytes to the largest unit of which there is at least one.
#[must_use]
pub fn in_binary_unit(bytes: f64) -> (f64, &'static str) {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)].into_iter();
    let mut sizes = units.map(|(unit, shift)| (bytes / (1_u64 << shift) as f64, unit));
    let largest = sizes.find(|&(number, _)| number >= 1.0);
    largest.unwrap_or((bytes, "B"))
}

/// A count with its noun, such as `1 key` or `2 directories`.
pub fn counted(count: impl Display, noun: &str) -> String {
    match (count.to_string(), noun.strip_suffix("ry")) {
        (count, _) if count == "1" => format!("1 {noun}"),
        (count, Some(stem)) => format!("{count} {stem}ries"),
        (count, None) => format!("{count} {noun}s"),
    }
}

/// Makes `text` one word of a suggested shell command. It is quoted only if it needs to be.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "%+,-./:=@_".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_the_largest_binary_unit() {
        for (bytes, expected) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.00 KiB"),
            (3 << 19, "1.50 MiB"),
            (8 << 30, "8.00 GiB"),
            (1 << 50, "1024.00 TiB"),
        ] {
            assert_eq!(byte_size(bytes), expected);
        }
    }

    #[test]
    fn only_a_count_of_one_is_singular() {
        let keys = [0, 1, 11].map(|count| counted(count, "key"));
        assert_eq!(keys, ["0 keys", "1 key", "11 keys"]);
        assert_eq!(counted(2, "directory"), "2 directories");
    }

    #[test]
    fn a_shell_expands_nothing_in_a_word() {
        for (text, expected) in [
            ("--to=http://a:1,b", "--to=http://a:1,b"),
            ("", "''"),
            ("/*", "'/*'"),
            ("~/a b", "'~/a b'"),
            ("$(a)`b`!", "'$(a)`b`!'"),
            ("it's", r"'it'\''s'"),
        ] {
            assert_eq!(shell_word(text), expected);
        }
    }
}
