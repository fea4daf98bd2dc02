//! Makes the names that clients choose safe to show.

use std::fmt::Write as _;

use quorate_core::store::v3::KeyRange;

/// Writes invalid UTF-8 and invisible characters as `\xNN`, and doubles backslashes. The result
/// cannot drive a terminal or break a line, and the console can reverse it.
pub(crate) fn escape(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    let hex = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _ = write!(text, "\\x{byte:02x}");
        }
    };
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character == '\\' {
                text.push_str(r"\\");
            } else if matches!(character, '"' | '\'') || character.escape_debug().len() == 1 {
                text.push(character);
            } else {
                hex(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        hex(&mut text, chunk.invalid());
    }
    text
}

/// The keys that start with `prefix`.
pub(crate) fn prefix_range(prefix: &[u8]) -> KeyRange {
    let end = match prefix.iter().rposition(|&byte| byte < 0xff) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    };
    KeyRange::new(prefix.max(b"\0"), &end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_characters_stay() {
        let name = ["é <'\\\n\x1b\u{9b}\u{202e}".as_bytes(), b"\xff"].concat();
        assert_eq!(escape(&name), r"é <'\\\x0a\x1b\xc2\x9b\xe2\x80\xae\xff");
    }
}
