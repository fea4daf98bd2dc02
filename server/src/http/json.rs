//! Escapes JSON strings exactly as Go's `encoding/json` does.

use std::io::Write as _;

/// Writes a quoted string. As in Go, each invalid UTF-8 byte becomes U+FFFD, and characters that
/// could end an HTML script element are escaped.
pub fn string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len() + 2);
    out.push(b'"');
    string_content(out, bytes);
    out.push(b'"');
}

/// As [`string`], without the quotes.
pub(crate) fn string_content(out: &mut Vec<u8>, bytes: &[u8]) {
    // Without an early exit, the compiler vectorizes this check.
    let is_plain = bytes.iter().fold(true, |is_plain, &byte| {
        is_plain & byte.is_ascii() & !is_escaped(byte)
    });
    if is_plain {
        return out.extend_from_slice(bytes);
    }
    for chunk in bytes.utf8_chunks() {
        text(out, chunk.valid().as_bytes());
        for _ in chunk.invalid() {
            out.extend_from_slice(b"\\ufffd");
        }
    }
}

pub(crate) fn number(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

/// Writes valid UTF-8, copying what needs no escape in runs as long as possible.
fn text(out: &mut Vec<u8>, mut rest: &[u8]) {
    let mut run = 0;
    while let Some(&byte) = rest.get(run) {
        if is_escaped(byte) {
            out.extend_from_slice(&rest[..run]);
            escape(out, byte);
            rest = &rest[run + 1..];
            run = 0;
        } else if let [0xe2, 0x80, last @ (0xa8 | 0xa9), ..] = rest[run..] {
            out.extend_from_slice(&rest[..run]);
            let _ = write!(out, "\\u20{:02x}", last - 0x80);
            rest = &rest[run + 3..];
            run = 0;
        } else {
            run += 1;
        }
    }
    out.extend_from_slice(rest);
}

fn escape(out: &mut Vec<u8>, byte: u8) {
    match byte {
        b'"' => out.extend_from_slice(b"\\\""),
        b'\\' => out.extend_from_slice(b"\\\\"),
        b'\n' => out.extend_from_slice(b"\\n"),
        b'\r' => out.extend_from_slice(b"\\r"),
        b'\t' => out.extend_from_slice(b"\\t"),
        other => {
            let _ = write!(out, "\\u{other:04x}");
        }
    }
}

/// Whether a byte needs an escape wherever it occurs.
const fn is_escaped(byte: u8) -> bool {
    (byte < 0x20)
        | (byte == b'"')
        | (byte == b'\\')
        | (byte == b'<')
        | (byte == b'>')
        | (byte == b'&')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_string(bytes: &[u8], expected: &str) {
        let mut out = Vec::new();
        string(&mut out, bytes);
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn strings_are_escaped_as_go_does() {
        check_string(b"", r#""""#);
        check_string(b"plain", r#""plain""#);
        check_string(
            b"a\"b\\c\n\r\t\x01\x1f\x7f",
            "\"a\\\"b\\\\c\\n\\r\\t\\u0001\\u001f\x7f\"",
        );
        check_string(b"<b>&", r#""\u003cb\u003e\u0026""#);
        check_string("é\u{2028}x\u{2029}€".as_bytes(), "\"é\\u2028x\\u2029€\"");
        check_string(b"a\xff\xe2\x80b", r#""a\ufffd\ufffd\ufffdb""#);
        check_string("\u{2027}\u{202a}".as_bytes(), "\"\u{2027}\u{202a}\"");
    }
}
