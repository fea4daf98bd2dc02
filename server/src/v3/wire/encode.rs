//! Encodes results and events as protobuf, straight from the store's types. Building the generated
//! messages first would cost more than the encoding, and they cannot be written piece by piece.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use quorate_core::store::Value;
use quorate_core::store::v3::{KeyValue, OpResult, WatchEvent};
use quorate_proto::ResponseHeader;
use quorate_proto::event::EventType;

use super::convert;

/// The approximate size of the pieces of a large message. Larger values are sent without a copy.
pub(crate) const CHUNK_BYTES: usize = 32 << 10;

pub(crate) trait Encode {
    fn encode(&self, sink: &mut impl Sink);

    fn length(&self) -> usize {
        let mut length = Length(0);
        self.encode(&mut length);
        length.0
    }
}

/// Takes protobuf fields with numbers below 16, to write or to measure them.
pub(crate) trait Sink: Sized {
    fn field(&mut self, number: u32, kind: WireType, varint: u64);

    fn raw(&mut self, bytes: &Value);

    fn begin(&mut self, number: u32, length: usize) {
        self.field(number, WireType::LengthDelimited, length as u64);
    }

    fn message(&mut self, number: u32, message: &impl Encode) {
        self.begin(number, message.length());
        message.encode(self);
    }

    fn bytes(&mut self, number: u32, bytes: &Value) {
        if !bytes.is_empty() {
            self.begin(number, bytes.len());
            self.raw(bytes);
        }
    }

    fn integer(&mut self, number: u32, value: i64) {
        if value != 0 {
            self.field(number, WireType::Varint, value.cast_unsigned());
        }
    }
}

struct Length(usize);

/// Collects a message in pieces, for a caller that adds to it only as these are taken.
#[derive(Debug, Default)]
pub(crate) struct Pieces {
    finished: VecDeque<Bytes>,
    pub(crate) last: Vec<u8>,
}

/// The response of a KV call or, without a header, the result of an operation in a transaction.
pub(crate) struct KvResponse<'a>(pub(crate) &'a OpResult, pub(crate) Option<ResponseHeader>);

struct ResponseOp<'a>(&'a OpResult);

/// The length of a field with a message of `length` bytes.
pub(crate) const fn field_length(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

/// The number of a result's field in a `ResponseOp`.
pub(crate) const fn field_number(result: &OpResult) -> u32 {
    match result {
        OpResult::Range { .. } => 1,
        OpResult::Put { .. } => 2,
        OpResult::Delete { .. } => 3,
        OpResult::Txn { .. } => 4,
    }
}

impl Sink for Vec<u8> {
    fn field(&mut self, number: u32, kind: WireType, varint: u64) {
        encode_key(number, kind, self);
        encode_varint(varint, self);
    }

    fn raw(&mut self, bytes: &Value) {
        self.extend_from_slice(bytes);
    }
}

impl Sink for Length {
    fn field(&mut self, _: u32, _: WireType, varint: u64) {
        self.0 += 1 + encoded_len_varint(varint);
    }

    fn raw(&mut self, bytes: &Value) {
        self.0 += bytes.len();
    }

    /// Measures it once, or nested messages would take exponential time.
    fn message(&mut self, _: u32, message: &impl Encode) {
        self.0 += field_length(message.length());
    }
}

impl Sink for Pieces {
    fn field(&mut self, number: u32, kind: WireType, varint: u64) {
        self.last.field(number, kind, varint);
    }

    fn raw(&mut self, bytes: &Value) {
        if bytes.len() >= CHUNK_BYTES {
            let before = std::mem::take(&mut self.last).into();
            let value = convert::bytes(bytes.clone());
            return self.finished.extend([before, value]);
        }
        // Allocate a whole piece at once, and do not double it for the key that overflows it.
        let rest = CHUNK_BYTES.saturating_sub(self.last.len());
        self.last.reserve_exact(rest.max(bytes.len() + 64));
        self.last.raw(bytes);
    }
}

impl Pieces {
    pub(crate) fn is_empty(&self) -> bool {
        self.finished.is_empty() && self.last.is_empty()
    }

    /// Takes the next piece. Until it has one, it calls `add`, which returns whether it had more.
    pub(crate) fn take(&mut self, mut add: impl FnMut(&mut Self) -> bool) -> Bytes {
        while self.finished.is_empty() && self.last.len() < CHUNK_BYTES - 1024 && add(self) {}
        match self.finished.front_mut() {
            Some(value) if value.len() > 2 * CHUNK_BYTES => value.split_to(CHUNK_BYTES),
            _ => {
                (self.finished.pop_front()).unwrap_or_else(|| std::mem::take(&mut self.last).into())
            }
        }
    }
}

impl Encode for KeyValue {
    fn encode(&self, sink: &mut impl Sink) {
        sink.bytes(1, &self.key);
        sink.integer(2, self.create_revision);
        sink.integer(3, self.mod_revision);
        sink.integer(4, self.version);
        sink.bytes(5, &self.value);
        sink.integer(6, self.lease);
    }
}

impl Encode for WatchEvent {
    fn encode(&self, sink: &mut impl Sink) {
        if self.is_delete {
            sink.integer(1, EventType::Delete as i64);
        }
        sink.message(2, &self.kv);
        self.prev_kv.iter().for_each(|it| sink.message(3, it));
    }
}

impl Encode for ResponseHeader {
    fn encode(&self, sink: &mut impl Sink) {
        sink.integer(1, self.cluster_id.cast_signed());
        sink.integer(2, self.member_id.cast_signed());
        sink.integer(3, self.revision);
        sink.integer(4, self.raft_term.cast_signed());
    }
}

impl Encode for KvResponse<'_> {
    fn encode(&self, sink: &mut impl Sink) {
        let header = |&revision| {
            self.1.unwrap_or(ResponseHeader {
                revision,
                ..Default::default()
            })
        };
        match self.0 {
            OpResult::Range {
                revision,
                kvs,
                more,
                count,
            } => {
                sink.message(1, &header(revision));
                kvs.iter().for_each(|it| sink.message(2, it));
                sink.integer(3, (*more).into());
                sink.integer(4, *count);
            }
            OpResult::Put { revision, prev_kv } => {
                sink.message(1, &header(revision));
                prev_kv.iter().for_each(|it| sink.message(2, it));
            }
            OpResult::Delete {
                revision,
                deleted,
                prev_kvs,
            } => {
                sink.message(1, &header(revision));
                sink.integer(2, *deleted);
                prev_kvs.iter().for_each(|it| sink.message(3, it));
            }
            OpResult::Txn { succeeded, results } => {
                sink.message(1, &header(&0));
                sink.integer(2, (*succeeded).into());
                results
                    .iter()
                    .for_each(|it| sink.message(3, &ResponseOp(it)));
            }
        }
    }
}

impl Encode for ResponseOp<'_> {
    fn encode(&self, sink: &mut impl Sink) {
        sink.message(field_number(self.0), &KvResponse(self.0, None));
    }
}
