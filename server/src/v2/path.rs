//! Decodes and normalizes request paths as Go's HTTP server does.

use std::borrow::Cow;

use crate::parse_work;

/// A `%` without two hexadecimal digits. Holds the offending bytes as Go reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadEscape(pub(crate) String);

impl std::fmt::Display for BadEscape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "invalid URL escape {:?}", self.0)
    }
}

/// Percent-decodes a path. `%2F` becomes a separator, and `+` is left unchanged.
pub fn decode(raw: &[u8]) -> Result<Cow<'_, [u8]>, BadEscape> {
    unescape(raw, false)
}

/// Percent-decodes a name or value of a query or form, in which `+` is a space.
pub(crate) fn decode_form(raw: &[u8]) -> Result<Cow<'_, [u8]>, BadEscape> {
    unescape(raw, true)
}

fn unescape(raw: &[u8], plus_is_space: bool) -> Result<Cow<'_, [u8]>, BadEscape> {
    parse_work::count(raw.len());
    // The second byte to search for. Outside a form there is none, so `%` is repeated.
    let plus = if plus_is_space { b'+' } else { b'%' };
    let Some(first) = memchr::memchr2(b'%', plus, raw) else {
        return Ok(Cow::Borrowed(raw));
    };
    let mut decoded = Vec::with_capacity(raw.len());
    decoded.extend_from_slice(&raw[..first]);
    let mut rest = &raw[first..];
    while let Some((&byte, after)) = rest.split_first() {
        parse_work::count(1);
        if byte == b'%' {
            let digit = |at: usize| hex(*after.get(at)?);
            let (Some(high), Some(low)) = (digit(0), digit(1)) else {
                let piece = &rest[..rest.len().min(3)];
                return Err(BadEscape(String::from_utf8_lossy(piece).into_owned()));
            };
            decoded.push(high << 4 | low);
            rest = &rest[3..];
        } else {
            decoded.push(if byte == plus { b' ' } else { byte });
            rest = after;
        }
    }
    Ok(Cow::Owned(decoded))
}

fn hex(digit: u8) -> Option<u8> {
    u8::try_from(char::from(digit).to_digit(16)?).ok()
}

/// The canonical form of a decoded path, to redirect to, or `None` if it is already canonical.
///
/// A canonical path begins with a slash and has no empty, `.` or `..` component. It may have one
/// trailing slash.
#[must_use]
pub fn cleaned(path: &[u8]) -> Option<Vec<u8>> {
    if is_clean(path) {
        return None;
    }
    let mut clean = Vec::with_capacity(path.len() + 1);
    let mut starts = Vec::new();
    for name in path.split(|&b| b == b'/') {
        parse_work::count(1 + name.len());
        match name {
            b"" | b"." => {}
            b".." => clean.truncate(starts.pop().unwrap_or(0)),
            _ => {
                starts.push(clean.len());
                clean.push(b'/');
                clean.extend_from_slice(name);
            }
        }
    }
    // Like Go's mux, keep a trailing slash only if one was sent; a final `.` or `..` adds none.
    if clean.is_empty() || path.ends_with(b"/") {
        clean.push(b'/');
    }
    Some(clean)
}

fn is_clean(path: &[u8]) -> bool {
    parse_work::count(path.len());
    let Some(names) = path.strip_prefix(b"/") else {
        return false;
    };
    let names = names.strip_suffix(b"/").unwrap_or(names);
    let good = |name: &[u8]| !matches!(name, b"" | b"." | b"..");
    path == b"/" || names.split(|&b| b == b'/').all(good)
}

/// Percent-encodes a path as Go does for a `Location` header.
pub fn encode(path: &[u8], out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    for &byte in path {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' => out.push(byte),
            b'-' | b'_' | b'.' | b'~' | b'$' | b'&' | b'+' | b',' | b'/' | b':' | b';' | b'='
            | b'@' => out.push(byte),
            _ => out.extend_from_slice(&[
                b'%',
                DIGITS[usize::from(byte >> 4)],
                DIGITS[usize::from(byte & 15)],
            ]),
        }
    }
}

pub(crate) fn is_v2(path: &[u8]) -> bool {
    path.starts_with(b"/v2/") || path == b"/new"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_cleaned(path: &str, expected: Option<&str>) {
        let found = cleaned(path.as_bytes()).map(|p| String::from_utf8(p).unwrap());
        assert_eq!(found.as_deref(), expected, "{path}");
    }

    #[test]
    fn clean_paths_stay() {
        for path in ["/", "/a", "/a/", "/a/b", "/...", "/.hid/a..b", "/a b/"] {
            check_cleaned(path, None);
        }
    }

    #[test]
    fn unclean_paths_are_cleaned_and_keep_one_slash_at_the_end() {
        check_cleaned("/a//b", Some("/a/b"));
        check_cleaned("/v2/keys/ddd//", Some("/v2/keys/ddd/"));
        check_cleaned("/v2/keys/../members", Some("/v2/members"));
        check_cleaned("/v2/keys/x/..", Some("/v2/keys"));
        check_cleaned("/v2/keys/x/../", Some("/v2/keys/"));
        check_cleaned("/a/./b", Some("/a/b"));
        check_cleaned("/..", Some("/"));
        check_cleaned("//", Some("/"));
        check_cleaned("", Some("/"));
        check_cleaned("*", Some("/*"));
        check_cleaned("/../../a", Some("/a"));
    }

    fn check_decode(raw: &str, expected: Result<&[u8], &str>) {
        let found = decode(raw.as_bytes()).map_err(|e| e.to_string());
        let found = found.as_deref().map_err(String::as_str);
        assert_eq!(found, expected, "{raw}");
    }

    #[test]
    fn decoding_is_complete_and_keeps_plus_signs() {
        check_decode("/a%2Fb+c%20%5f", Ok(b"/a/b+c _"));
        check_decode("/%00%ff", Ok(b"/\0\xff"));
        check_decode("/a%zzb", Err("invalid URL escape \"%zz\""));
        check_decode("/a%", Err("invalid URL escape \"%\""));
        check_decode("/a%2", Err("invalid URL escape \"%2\""));
        assert_eq!(decode_form(b"a+b%2B").unwrap().as_ref(), b"a b+");
    }

    #[test]
    fn a_location_is_escaped_as_in_go() {
        let mut out = Vec::new();
        encode("/a b/é?#%[x]!~@".as_bytes(), &mut out);
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "/a%20b/%C3%A9%3F%23%25%5Bx%5D%21~@"
        );
    }

    #[test]
    fn decoding_and_cleaning_are_linear() {
        let grammar = parse_work::Grammar::new(b"", &["/a", "/..", "/", "%2F", "/a/."], b"");
        parse_work::assert_linear(&grammar, 4, |it| {
            decode(&it.concat()).map(|it| cleaned(&it))
        });
    }
}
