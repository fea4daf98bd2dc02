//! Parses `Content-Type` headers as Go does.

use std::collections::HashSet;
use std::hash::{Hash, Hasher};

use crate::parse_work;

/// Returns the media type of a `Content-Type`, or Go's error message if it is malformed. Its
/// parameters are validated and discarded.
pub fn parse(text: &[u8]) -> Result<&[u8], &'static str> {
    let end = text.iter().position(|&b| b == b';').unwrap_or(text.len());
    let media = text[..end].trim_ascii();
    check_media(media)?;
    let mut names = HashSet::new();
    let mut rest = text[end..].trim_ascii_start();
    while !rest.is_empty() {
        let Some((name, after)) = parameter(rest) else {
            if rest.trim_ascii() == b";" {
                break;
            }
            return Err("mime: invalid media parameter");
        };
        if !names.insert(Name(name.to_ascii_lowercase())) {
            return Err("mime: duplicate parameter name");
        }
        rest = after.trim_ascii_start();
    }
    Ok(media)
}

/// A parameter name. Hashing and comparing it is counted, so that a test can bound the work.
#[derive(Eq)]
struct Name(Vec<u8>);

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        parse_work::count(self.0.len());
        self.0 == other.0
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        parse_work::count(self.0.len());
        self.0.hash(hasher);
    }
}

fn check_media(media: &[u8]) -> Result<(), &'static str> {
    let (kind, rest) = token(media);
    if kind.is_empty() {
        return Err("mime: no media type");
    }
    if rest.is_empty() {
        return Ok(());
    }
    let Some(rest) = rest.strip_prefix(b"/") else {
        return Err("mime: expected slash after first token");
    };
    match token(rest) {
        (b"", _) => Err("mime: expected token after slash"),
        (_, b"") => Ok(()),
        _ => Err("mime: unexpected content after media subtype"),
    }
}

fn parameter(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let (name, rest) = token(text.strip_prefix(b";")?.trim_ascii_start());
    if name.is_empty() {
        return None;
    }
    let rest = rest
        .trim_ascii_start()
        .strip_prefix(b"=")?
        .trim_ascii_start();
    let rest = match rest.strip_prefix(b"\"") {
        Some(quoted) => after_quote(quoted)?,
        None => match token(rest) {
            (b"", _) => return None,
            (_, rest) => rest,
        },
    };
    Some((name, rest))
}

fn after_quote(quoted: &[u8]) -> Option<&[u8]> {
    let mut rest = quoted;
    loop {
        parse_work::count(1);
        rest = match rest {
            [b'"', after @ ..] => return Some(after),
            [b'\\', escaped, after @ ..] if is_special(*escaped) => after,
            [b'\r' | b'\n', ..] | [] => return None,
            [_, after @ ..] => after,
        };
    }
}

fn token(text: &[u8]) -> (&[u8], &[u8]) {
    let in_token = |&b: &u8| b.is_ascii_graphic() && !is_special(b);
    let end = text.iter().position(|b| !in_token(b)).unwrap_or(text.len());
    parse_work::count(end);
    text.split_at(end)
}

/// The `tspecials` of RFC 1521 and RFC 2045, which end a token.
fn is_special(byte: u8) -> bool {
    // Searching the list for every letter would take a tenth of a put's instructions.
    !byte.is_ascii_alphanumeric() && br#"()<>@,;:\"/[]?="#.contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: Result<&str, &str>) {
        let found = parse(text.as_bytes()).map(|media| str::from_utf8(media).unwrap());
        assert_eq!(found, expected, "{text}");
    }

    #[test]
    fn good_types() {
        check("text/plain", Ok("text/plain"));
        check(" a/b ; charset=utf-8 ", Ok("a/b"));
        check("a/b;", Ok("a/b"));
        check("form", Ok("form"));
        check(
            r#"multipart/form-data; boundary="a\"b;c"; x=y"#,
            Ok("multipart/form-data"),
        );
    }

    #[test]
    fn bad_types() {
        check("", Err("mime: no media type"));
        check(";", Err("mime: no media type"));
        check("a b", Err("mime: expected slash after first token"));
        check("a/", Err("mime: expected token after slash"));
        check("a/b c", Err("mime: unexpected content after media subtype"));
        check("a/b; charset", Err("mime: invalid media parameter"));
        check("a/b; charset=", Err("mime: invalid media parameter"));
        check(r#"a/b; x="y"#, Err("mime: invalid media parameter"));
        check("a/b; x=1; X=2", Err("mime: duplicate parameter name"));
    }

    #[test]
    fn parsing_is_linear() {
        let parameters = [";NNNN=1", r#"; NNNN="a\";b""#, ";NNNN=aaaaaaaaaaaaaaaa"];
        let grammar = parse_work::Grammar::new(b"a/b", &parameters, b"");
        parse_work::assert_linear(&grammar, 4, |pieces| parse(&pieces.concat()).is_ok());
    }
}
