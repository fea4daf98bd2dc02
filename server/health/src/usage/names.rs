//! Makes the names that clients choose safe to show, and groups keys by prefix.

use std::fmt::Write as _;

use quorate_core::store::Rule;

/// How many directories of a key form its prefix: `/registry/pods/`.
const PREFIX_DEPTH: usize = 2;

/// The prefix under which `top` counts `key`.
#[inline]
pub fn prefix_of(key: &[u8]) -> &[u8] {
    let mut end = usize::from(key.starts_with(b"/"));
    for _ in 0..PREFIX_DEPTH {
        match key[end..].iter().position(|&byte| byte == b'/') {
            Some(slash) => end += slash + 1,
            None => break,
        }
    }
    &key[..end]
}

/// Writes invalid UTF-8 and invisible characters as `\xNN`, and doubles backslashes. The result
/// cannot drive a terminal or break a line, and the console can reverse it.
pub fn escape(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    let hex = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _ = write!(text, "\\x{byte:02x}");
        }
    };
    for chunk in name.utf8_chunks() {
        // `escape_debug` changes unprintable and combining characters, and also quotes.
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

/// Reverses [`escape`]. `None` for any other text.
#[must_use]
pub fn unescape(mut text: &str) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    while let Some((plain, rest)) = text.split_once('\\') {
        name.extend(plain.bytes());
        let (byte, rest) = match rest.strip_prefix('x') {
            Some(hex) => (u8::from_str_radix(hex.get(..2)?, 16).ok()?, hex.get(2..)?),
            None => (b'\\', rest.strip_prefix('\\')?),
        };
        name.push(byte);
        text = rest;
    }
    name.extend(text.bytes());
    Some(name)
}

/// Names a rule in a header, a metric's label or the log, such as `prefix /app/`. Percent-encoding
/// leaves nothing that one of them would have to escape.
pub fn rule_label(rule: &Rule) -> String {
    let kind = rule.user().map_or("prefix", |_| "user");
    let mut label = format!("{kind} ");
    for &byte in rule.name() {
        if byte.is_ascii_alphanumeric() || b"/-_.:@~".contains(&byte) {
            label.push(byte.into());
        } else {
            let _ = write!(label, "%{byte:02X}");
        }
    }
    label
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_characters_stay() {
        let name = ["é <'\\\n\x1b\u{9b}\u{202e}".as_bytes(), b"\xff"].concat();
        assert_eq!(escape(&name), r"é <'\\\x0a\x1b\xc2\x9b\xe2\x80\xae\xff");
        assert_eq!(unescape(&escape(&name)), Some(name));
    }
}
