//! Turns the bytes of a file into text. A file is UTF-8, or has a byte order mark. The mark is
//! removed, and may select UTF-16, which PowerShell's `>` writes.

use std::borrow::Cow;
use std::io::{self, ErrorKind};

use encoding_rs::UTF_8;

/// Decodes a file of which every character counts.
///
/// # Errors
///
/// The file is in another encoding, or is not text.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // UTF-16 without a mark can be valid UTF-8, with a NUL beside each letter.
    if !is_malformed && !text.contains('\0') {
        return Ok(text);
    }
    let is_valid = |line: &&str| !line.contains(['\0', char::REPLACEMENT_CHARACTER]);
    let line = 1 + text.lines().take_while(is_valid).count();
    let message = format!("unsupported text encoding in line {line}; save the file as UTF-8");
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

/// Like [`decode`], but replaces what is malformed. PEM allows any bytes between its sections.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_utf_8_or_has_a_byte_order_mark() {
        for bytes in [
            &b"a\xc3\xa9\r\n"[..],
            b"\xef\xbb\xbfa\xc3\xa9\r\n",
            b"\xff\xfea\0\xe9\0\r\0\n\0",
            b"\xfe\xff\0a\0\xe9\0\r\0\n",
        ] {
            assert_eq!(decode(bytes).unwrap(), "aé\r\n", "{bytes:?}");
            assert_eq!(decode_lossy(bytes), "aé\r\n", "{bytes:?}");
        }
    }

    #[test]
    fn another_encoding_is_refused_with_its_line() {
        for (name, bytes, line) in [
            ("Latin-1", &b"a\r\nb\xe9\n"[..], 2),
            ("UTF-16 without a mark", b"a\0\n\0", 1),
            ("UTF-16 that is cut off", b"\xff\xfea\0\n\0b", 2),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0", 1),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(&format!("line {line};")), "{name}: {error}");
        }
        assert_eq!(decode_lossy(b"\xe9\na"), "\u{fffd}\na");
    }
}
