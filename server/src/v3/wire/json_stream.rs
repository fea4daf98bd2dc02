//! Finds the ends of the JSON messages in a request stream.
//!
//! serde_json cannot resume, so it would parse a message again for each piece that arrives. This
//! scanner visits each byte once, and leaves validation to the parser.

use bytes::{Buf as _, Bytes, BytesMut};

use crate::parse_work;

/// The progress through the message at the start of a buffer.
#[derive(Debug, Default)]
pub(crate) struct JsonScanner {
    scanned: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonScanner {
    /// Removes the first message from `buffer`, if it is complete or cannot become valid. Between
    /// calls, the buffer may only grow.
    pub(crate) fn take_message(&mut self, buffer: &mut BytesMut) -> Option<Bytes> {
        if self.scanned == 0 {
            let spaces = buffer.iter().take_while(|it| is_space(**it)).count();
            parse_work::count(spaces);
            buffer.advance(spaces);
        }
        let length = match buffer.first()? {
            b'{' => self.find_end(buffer)?,
            // `null` is the empty message.
            b'n' if buffer.len() < b"null".len() => return None,
            b'n' => b"null".len(),
            // No message starts like this, so one byte is enough for the parser to refuse it.
            _ => 1,
        };
        *self = Self::default();
        // A copy, so that a message does not keep the whole buffer alive.
        let message = Bytes::copy_from_slice(&buffer[..length]);
        parse_work::count(length);
        buffer.advance(length);
        Some(message)
    }

    fn find_end(&mut self, buffer: &[u8]) -> Option<usize> {
        for &byte in &buffer[self.scanned..] {
            parse_work::count(1);
            self.scanned += 1;
            if self.ends_at(byte) {
                return Some(self.scanned);
            }
        }
        None
    }

    /// Takes the next byte. Returns whether it closes the message, or cannot occur in valid JSON.
    fn ends_at(&mut self, byte: u8) -> bool {
        if self.is_in_string {
            let is_escaped = std::mem::take(&mut self.is_escaped);
            self.is_escaped = !is_escaped && byte == b'\\';
            self.is_in_string = is_escaped || byte != b'"';
            return byte < b' ';
        }
        match byte {
            b'"' => self.is_in_string = true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth -= 1,
            b'0'..=b'9' => {}
            // Separators, the parts of numbers, and the letters of `true`, `false` and `null`.
            _ => return !is_space(byte) && !b":,+-.Etruefalsn".contains(&byte),
        }
        self.depth == 0
    }
}

const fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_work::{Grammar, assert_linear};

    fn messages(pieces: &[&[u8]]) -> Vec<Bytes> {
        let (mut scanner, mut buffer) = (JsonScanner::default(), BytesMut::new());
        let mut messages = Vec::new();
        for piece in pieces {
            buffer.extend_from_slice(piece);
            messages.extend(std::iter::from_fn(|| scanner.take_message(&mut buffer)));
        }
        messages
    }

    #[test]
    fn a_message_ends_with_its_object_or_at_a_byte_that_json_cannot_have() {
        let nested = r#"{"a":[{"b":"}\"]\\"},-1.5E+3,true,false,null]}"#;
        for (stream, expected) in [
            (format!(" {nested}\r\n{{}}{{"), vec![nested, "{}"]),
            ("null nul".into(), vec!["null"]),
            ("{x".into(), vec!["{x"]),
            ("{\"a\n".into(), vec!["{\"a\n"]),
            ("]".into(), vec!["]"]),
        ] {
            assert_eq!(messages(&[stream.as_bytes()]), expected, "{stream}");
        }
    }

    #[test]
    fn scanning_is_linear() {
        let values = ["[", "{}", "1,", " ", r#""a\"}","#, "null", "}{", "]"];
        assert_linear(&Grammar::new(b"{", &values, b"}"), 2, messages);
        let text = ["QUJD", "\\\\", "\\\"", "}"];
        assert_linear(&Grammar::new(br#"{"key":""#, &text, br#""}"#), 2, messages);
    }
}
