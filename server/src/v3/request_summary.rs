//! Examines an encoded request: counts its operations, and renders its names, keys and IDs as JSON
//! for the security log.
//!
//! A decoded request can take hundreds of times its encoded size. Only [`complete`] decodes all of
//! one, so it is only for requests that the memory budget has admitted.

use std::fmt::{self, Write as _};
use std::iter;

use bytes::Bytes;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _, Value,
};
use quorate_core::store::v3;
use serde_json::json;

use crate::admission::SMALL_ITEMS_MAX;

/// The fields of requests that may be logged. Values and passwords are not among them.
const LOGGED_FIELDS: &[&str] = &[
    "ID",
    "TTL",
    "action",
    "alarm",
    "failure",
    "isLearner",
    "key",
    "leader",
    "lease",
    "memberID",
    "name",
    "no_password",
    "options",
    "peerURLs",
    "perm",
    "permType",
    "range_end",
    "request_delete_range",
    "request_put",
    "request_range",
    "request_txn",
    "revision",
    "role",
    "success",
    "targetID",
    "user",
];

/// An excerpt covers this many fields at all levels, and this many bytes of their keys and names.
const EXCERPT_FIELDS_MAX: usize = 32;
const EXCERPT_BYTES_MAX: usize = 256;

/// prost refuses messages that are nested deeper.
const DEPTH_MAX: usize = 100;

/// The field numbers of `TxnRequest.compare`, and of two kinds of `RequestOp`.
const COMPARE: u32 = 1;
const REQUEST_RANGE: u32 = 1;
const REQUEST_TXN: u32 = 4;

/// Every field that may be logged. Returns `None` for a malformed request.
pub(super) fn complete(descriptor: MessageDescriptor, request: Bytes) -> Option<String> {
    let message = DynamicMessage::decode(descriptor, request).ok()?;
    let mut text = String::new();
    write_message(&mut text, &message).ok()?;
    Some(text)
}

/// The beginning of a request. If something is left out, `request_bytes` gives the full size.
pub(super) fn excerpt(descriptor: MessageDescriptor, request: &[u8]) -> Option<String> {
    let mut excerpt = Excerpt {
        fields_left: EXCERPT_FIELDS_MAX,
        bytes_left: EXCERPT_BYTES_MAX,
        is_cut: false,
    };
    let beginning = excerpt.copy(&descriptor, request)?;
    let mut text = complete(descriptor, beginning.into())?;
    if excerpt.is_cut {
        // Reopen the JSON object, to add a field.
        text.pop();
        let comma = if text == "{" { "" } else { "," };
        write!(text, "{comma}\"request_bytes\":{}}}", request.len()).ok()?;
    }
    Some(text)
}

/// The excerpt of a request that consists of a key.
pub(super) fn of_key(key: &[u8]) -> String {
    let key = &key[..key.len().min(EXCERPT_BYTES_MAX)];
    json!({"key": key.escape_ascii().to_string()}).to_string()
}

/// Counts the comparisons and operations of an encoded `TxnRequest`, at all levels. One can be
/// encoded in two bytes but takes hundreds once decoded, so they are counted before any memory is
/// allocated. A malformed request counts as the most that its length could hold.
pub(super) fn count_operations(txn: &[u8]) -> usize {
    count_in_txn(txn, v3::DEPTH_MAX).unwrap_or(txn.len() / 2)
}

fn count_in_txn(txn: &[u8], depth: usize) -> Option<usize> {
    let depth = depth.checked_sub(1)?;
    let nested = |field| match field? {
        (REQUEST_TXN, Field::Bytes(txn)) => count_in_txn(txn, depth),
        _ => Some(0),
    };
    let counts = fields(txn).map(|field| match field? {
        (COMPARE, Field::Bytes(_)) => Some(1),
        (_, Field::Bytes(operation)) => {
            Some(1 + fields(operation).map(nested).sum::<Option<usize>>()?)
        }
        _ => Some(0),
    });
    counts.sum()
}

/// Whether an encoded KV request has few fields at all levels. It examines only that many.
pub(super) fn has_few_fields(request: &[u8], is_txn: bool) -> bool {
    let kind = if is_txn { Nesting::Txn } else { Nesting::Flat };
    // A put in a transaction has four fields or so.
    fields_left(request, kind, v3::DEPTH_MAX, 4 * SMALL_ITEMS_MAX).is_some()
}

/// Which fields of a message are messages themselves.
#[derive(Clone, Copy)]
enum Nesting {
    Flat,
    Txn,
    Operation,
}

/// Subtracts the number of fields from `left`. `None` if they are more, or malformed.
fn fields_left(mut message: &[u8], kind: Nesting, depth: usize, mut left: usize) -> Option<usize> {
    while !message.is_empty() {
        // No known field is a group, which takes long to skip.
        let (_, wire_type) = decode_key(&mut &*message).ok()?;
        left = (left.checked_sub(1)).filter(|_| wire_type != WireType::StartGroup)?;
        let (number, Field::Bytes(inner)) = next_field(&mut message)? else {
            continue;
        };
        left = match (kind, number) {
            (Nesting::Flat, _) => left,
            (Nesting::Operation, REQUEST_TXN) => {
                fields_left(inner, Nesting::Txn, depth.checked_sub(1)?, left)?
            }
            (Nesting::Operation, _) | (Nesting::Txn, COMPARE) => {
                fields_left(inner, Nesting::Flat, depth, left)?
            }
            (Nesting::Txn, _) => fields_left(inner, Nesting::Operation, depth, left)?,
        };
    }
    Some(left)
}

/// Whether an encoded `TxnRequest` may write. A malformed one counts as a write.
pub(super) fn has_write(txn: &[u8]) -> bool {
    !is_read_only(txn, DEPTH_MAX)
}

fn is_read_only(txn: &[u8], depth: usize) -> bool {
    let is_read = |field| match field {
        Some((REQUEST_RANGE, _)) => true,
        Some((REQUEST_TXN, Field::Bytes(txn))) => depth > 0 && is_read_only(txn, depth - 1),
        _ => false,
    };
    fields(txn).all(|field| match field {
        Some((COMPARE, _)) => true,
        Some((_, Field::Bytes(operation))) => fields(operation).all(is_read),
        _ => false,
    })
}

enum Field<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    Other,
}

/// The numbers and values of a message's fields. The caller must stop at `None`, which is an error.
fn fields(mut message: &[u8]) -> impl Iterator<Item = Option<(u32, Field<'_>)>> {
    iter::from_fn(move || (!message.is_empty()).then(|| next_field(&mut message)))
}

fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, Field<'a>)> {
    crate::parse_work::count(1);
    let (number, kind) = decode_key(message).ok()?;
    let value = if kind == WireType::Varint {
        Field::Varint(decode_varint(message).ok()?)
    } else if kind == WireType::LengthDelimited {
        let length = usize::try_from(decode_varint(message).ok()?).ok()?;
        Field::Bytes(message.split_off(..length)?)
    } else {
        skip_field(kind, number, message, DecodeContext::default()).ok()?;
        Field::Other
    };
    Some((number, value))
}

/// What an excerpt can still take.
struct Excerpt {
    fields_left: usize,
    bytes_left: usize,
    is_cut: bool,
}

impl Excerpt {
    /// Encodes the first fields that may be logged.
    fn copy(&mut self, descriptor: &MessageDescriptor, message: &[u8]) -> Option<Vec<u8>> {
        let mut copy = Vec::new();
        for field in fields(message) {
            if self.fields_left == 0 {
                self.is_cut = true;
                break;
            }
            self.fields_left -= 1;
            let (number, value) = field?;
            let Some(field) = descriptor.get_field(number).filter(is_logged) else {
                continue;
            };
            match value {
                Field::Varint(value) => {
                    encode_key(number, WireType::Varint, &mut copy);
                    encode_varint(value, &mut copy);
                }
                Field::Bytes(value) => {
                    let value = self.copy_value(&field.kind(), value)?;
                    encode_key(number, WireType::LengthDelimited, &mut copy);
                    encode_varint(value.len() as u64, &mut copy);
                    copy.extend(value);
                }
                Field::Other => {}
            }
        }
        Some(copy)
    }

    fn copy_value(&mut self, kind: &Kind, value: &[u8]) -> Option<Vec<u8>> {
        if let Some(descriptor) = kind.as_message() {
            return self.copy(descriptor, value);
        }
        let kept = &value[..value.len().min(self.bytes_left)];
        self.bytes_left -= kept.len();
        self.is_cut |= kept.len() < value.len();
        if *kind == Kind::String {
            return Some(String::from_utf8_lossy(kept).into_owned().into_bytes());
        }
        Some(kept.to_vec())
    }
}

fn is_logged(field: &FieldDescriptor) -> bool {
    LOGGED_FIELDS.contains(&field.name())
}

fn write_message(text: &mut String, message: &DynamicMessage) -> fmt::Result {
    let descriptor = message.descriptor();
    // The default of an enum has a meaning, such as the permission to read.
    let is_set = |it: &FieldDescriptor| message.has_field(it) || it.kind().as_enum().is_some();
    let mut logged: Vec<_> = (descriptor.fields().filter(is_set).filter(is_logged)).collect();
    logged.sort_by(|a, b| a.name().cmp(b.name()));
    text.push('{');
    for (position, field) in logged.iter().enumerate() {
        let comma = if position == 0 { "" } else { "," };
        write!(text, "{comma}\"{}\":", field.name())?;
        write_value(text, field, &message.get_field(field))?;
    }
    text.write_char('}')
}

fn write_value(text: &mut String, field: &FieldDescriptor, value: &Value) -> fmt::Result {
    match value {
        Value::Message(message) => write_message(text, message),
        Value::List(items) => {
            text.push('[');
            for (position, item) in items.iter().enumerate() {
                text.extend((position > 0).then_some(','));
                write_value(text, field, item)?;
            }
            text.write_char(']')
        }
        Value::Bytes(bytes) => {
            text.push('"');
            for byte in bytes.escape_ascii() {
                if matches!(byte, b'"' | b'\\') {
                    text.push('\\');
                }
                text.push(byte.into());
            }
            text.write_char('"')
        }
        Value::String(name) => write!(text, "{}", json!(name)),
        Value::EnumNumber(number) => {
            match field.kind().as_enum().and_then(|it| it.get_value(*number)) {
                Some(value) => write!(text, "\"{}\"", value.name()),
                None => write!(text, "{number}"),
            }
        }
        Value::Bool(flag) => write!(text, "{flag}"),
        // As in the gateway, 64-bit numbers are strings.
        Value::I64(number) => write!(text, "\"{number}\""),
        Value::U64(number) => write!(text, "\"{number}\""),
        Value::I32(_) | Value::U32(_) | Value::F32(_) | Value::F64(_) | Value::Map(_) => {
            text.write_str("null")
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use quorate_proto::request_op::Request;
    use quorate_proto::{self as pb, DESCRIPTORS};

    fn descriptor() -> MessageDescriptor {
        let pool = prost_reflect::DescriptorPool::decode(DESCRIPTORS).unwrap();
        pool.get_message_by_name("etcdserverpb.TxnRequest").unwrap()
    }

    fn txn(requests: impl IntoIterator<Item = Option<Request>>) -> pb::TxnRequest {
        let operation = |request| pb::RequestOp { request };
        pb::TxnRequest {
            compare: vec![pb::Compare::default()],
            success: Vec::new(),
            failure: requests.into_iter().map(operation).collect(),
        }
    }

    #[test]
    fn only_the_fields_of_a_request_count_and_not_its_bytes() {
        let puts = |count| txn((0..count).map(|_| put(vec![b'k'; 2_000])));
        let nested = |inner| txn([Some(Request::RequestTxn(inner))]);
        // An unknown field of two bytes, and the start of a group.
        let (unknown, group) = ([15 << 3, 0], [15 << 3 | 3, 15 << 3 | 4]);
        for (request, is_txn, expected) in [
            (puts(500).encode_to_vec(), true, true),
            (puts(1_500).encode_to_vec(), true, false),
            (nested(puts(1_500)).encode_to_vec(), true, false),
            (unknown.repeat(10), false, true),
            (unknown.repeat(5_000), false, false),
            (group.to_vec(), false, false),
        ] {
            assert_eq!(has_few_fields(&request, is_txn), expected);
        }
    }

    fn put(key: Vec<u8>) -> Option<Request> {
        Some(Request::RequestPut(pb::PutRequest {
            key: key.into(),
            value: vec![b'v'; 1000].into(),
            ..Default::default()
        }))
    }

    fn nested(depth: usize, request: Option<Request>) -> pb::TxnRequest {
        (0..depth).fold(txn([request]), |it, _| txn([Some(Request::RequestTxn(it))]))
    }

    #[test]
    fn a_short_excerpt_is_complete_and_escapes_every_byte() {
        let key: Vec<u8> = (0..=255).collect();
        let request = txn([put(key.clone())]).encode_to_vec();
        let key = key.escape_ascii().to_string();
        let expected = json!({"failure": [{"request_put": {"key": key}}]}).to_string();
        assert_eq!(excerpt(descriptor(), &request).unwrap(), expected);
        assert_eq!(complete(descriptor(), request.into()).unwrap(), expected);
    }

    #[test]
    fn an_excerpt_is_small_whatever_the_request() {
        for request in [
            txn([put(vec![0xff; 100_000])]),
            txn(vec![put(vec![0xff; 200]); 1000]),
            txn(vec![None; 100_000]),
            nested(200, put(vec![0])),
        ] {
            let request = request.encode_to_vec();
            let text = excerpt(descriptor(), &request).unwrap();
            assert!(text.len() < 2000, "{text}");
            let fields: serde_json::Value = serde_json::from_str(&text).unwrap();
            assert_eq!(fields["request_bytes"], request.len());
        }
    }

    #[test]
    fn operations_are_counted_at_all_levels_in_linear_time() {
        use crate::parse_work::{Grammar, assert_linear};

        let deep = nested(20, None).encode_to_vec();
        assert_eq!(count_operations(&deep), 2 * 21);
        assert_eq!(count_operations(&[0xff; 100]), 50);
        let fields: [&[u8]; 4] = [b"\x0a\0", b"\x12\x02\x22\0", b"\x08\x01", &deep];
        assert_linear(&Grammar::new(b"", &fields, b""), 1, |it| {
            count_operations(&it.concat())
        });
    }

    #[test]
    fn writes_are_found_at_every_level() {
        let range = Some(Request::RequestRange(pb::RangeRequest::default()));
        let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest::default());
        for depth in [0, 1, 40] {
            for (request, expected) in [
                (None, false),
                (range.clone(), false),
                (put(vec![0]), true),
                (Some(delete.clone()), true),
            ] {
                assert_eq!(has_write(&nested(depth, request).encode_to_vec()), expected);
            }
        }
        assert!(has_write(&[0xff; 3]));
    }
}
