//! Go's string literals, and the number formats that etcdctl takes from Go libraries.

use crate::output::is_printable;

const ESCAPES: [(u8, u8); 9] = [
    (0x07, b'a'),
    (0x08, b'b'),
    (0x0c, b'f'),
    (b'\n', b'n'),
    (b'\r', b'r'),
    (b'\t', b't'),
    (0x0b, b'v'),
    (b'\\', b'\\'),
    (b'"', b'"'),
];

/// Go's `%q`.
pub(in crate::v3) fn quote(bytes: &[u8]) -> String {
    let mut quoted = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            let code = u32::from(character);
            match ESCAPES.iter().find(|(byte, _)| u32::from(*byte) == code) {
                Some(&(_, letter)) => quoted.extend(['\\', letter.into()]),
                None if is_printable(character) => quoted.push(character),
                None if character.is_ascii() => quoted += &format!("\\x{code:02x}"),
                None if code <= 0xffff => quoted += &format!("\\u{code:04x}"),
                None => quoted += &format!("\\U{code:08x}"),
            }
        }
        quoted.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    quoted + "\""
}

/// Returns the value of the quoted or backticked literal that starts `text`, and the rest.
pub(in crate::v3) fn unquote(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    if let Some(raw) = text.strip_prefix(b"`") {
        let end = raw.iter().position(|&byte| byte == b'`')?;
        return Some((raw[..end].to_vec(), &raw[end + 1..]));
    }
    let (mut rest, mut value) = (text.strip_prefix(b"\"")?, Vec::new());
    loop {
        rest = match rest {
            [b'"', after @ ..] => return Some((value, after)),
            [b'\\', escape @ ..] => unescape(escape, &mut value)?,
            [byte, after @ ..] => {
                value.push(*byte);
                after
            }
            [] => return None,
        };
    }
}

/// Appends the value of the escape sequence after a backslash, and returns the text after it.
fn unescape<'a>(text: &'a [u8], value: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (&letter, after) = text.split_first()?;
    if let Some(&(byte, _)) = ESCAPES.iter().find(|escape| escape.1 == letter) {
        value.push(byte);
        return Some(after);
    }
    let ((digits, rest), radix) = match letter {
        b'x' => (after.split_at_checked(2)?, 16),
        b'u' => (after.split_at_checked(4)?, 16),
        b'U' => (after.split_at_checked(8)?, 16),
        _ => (text.split_at_checked(3)?, 8),
    };
    let add = |code: u32, &digit| Some(code * radix + char::from(digit).to_digit(radix)?);
    let code = digits.iter().try_fold(0, add)?;
    match letter {
        b'u' | b'U' => value.extend(char::from_u32(code)?.to_string().bytes()),
        _ => value.push(code.try_into().ok()?),
    }
    Some(rest)
}

/// A size in decimal units, such as `2.1 MB` or `20 kB`.
pub(in crate::v3) fn size(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let power = bytes.ilog10() / 3;
    let unit = ["B", "kB", "MB", "GB", "TB", "PB", "EB"][power as usize];
    let value = (bytes as f64 / 1000_u64.pow(power) as f64 * 10.0).round() / 10.0;
    let decimals = usize::from(value < 10.0);
    format!("{value:.decimals$} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_survives_quoting() {
        let bytes = [
            &Vec::from_iter(0..=u8::MAX),
            "é\u{a0}\u{301}\u{e0001}".as_bytes(),
        ]
        .concat();
        let quoted = quote(&bytes);
        assert!(
            quoted.ends_with("\\xffé\\u00a0\u{301}\\U000e0001\""),
            "{quoted}"
        );
        assert_eq!(unquote(quoted.as_bytes()), Some((bytes, &b""[..])));
    }

    #[test]
    fn malformed_literals_are_refused() {
        for text in [
            r#""a"#,
            r#""\q""#,
            r#""\x4""#,
            r#""\400""#,
            r#""\ud800""#,
            "`a",
            "a",
        ] {
            assert_eq!(unquote(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn sizes_have_two_or_three_digits() {
        let sizes = [9, 999, 1000, 20_480, 2_149_999].map(size);
        assert_eq!(sizes, ["9 B", "999 B", "1.0 kB", "20 kB", "2.1 MB"]);
    }
}
