//! Encodes a large KV response piece by piece, as its client reads.
//!
//! The keys and values stay shared with the store, so an unread response costs only its list of
//! keys. The small pieces also let the other streams of the connection take turns.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost::{Message as _, length_delimiter_len};
use quorate_core::store::v3::{KeyValue, OpResult};
use quorate_proto as pb;
use quorate_proto::response_op::Response;
use quorate_runtime::Node;
use tokio::runtime::Handle;
use tonic::Status;

use super::{convert, grpc};
use crate::admission::Charge;
use crate::v3::outdated::{Sample, Unsent};

/// The size of a chunk. Larger values are sent without a copy.
pub(crate) const CHUNK_BYTES: usize = 32 << 10;

/// More pieces or keys than this are freed on another thread.
pub(crate) const INLINE_FREES_MAX: usize = 4096;

/// A gRPC message, as an iterator over its chunks.
#[derive(Debug)]
pub(crate) struct LargeResponse {
    pieces: VecDeque<Piece>,
    /// The rest of a large value, which precedes `pieces`.
    value: Bytes,
    length: usize,
    /// The total capacity of the lists of keys in `pieces`.
    keys: usize,
    /// Some of the keys, to estimate how many values the store overwrites during the transfer.
    sample: Sample,
    /// Reserves the response's memory in the client memory budget. See `crate::v3::outdated`.
    unsent: Option<Arc<Unsent>>,
}

#[derive(Debug)]
enum Piece {
    Encoded(Vec<u8>),
    /// The elements of the repeated field with this tag.
    Keys(u32, std::vec::IntoIter<KeyValue>),
}

impl LargeResponse {
    /// Measures the message, which takes time in proportion to its keys.
    pub(crate) fn new(
        result: OpResult,
        header: Option<pb::ResponseHeader>,
    ) -> Result<Self, Status> {
        let mut response = Self {
            pieces: VecDeque::new(),
            value: Bytes::new(),
            length: 0,
            keys: 0,
            sample: Sample::default(),
            unsent: None,
        };
        let (_, length) = response.append(result, header);
        let prefix = grpc::prefix(length)?;
        response.pieces.push_front(Piece::Encoded(prefix.into()));
        response.length = grpc::PREFIX_BYTES + length;
        response.sample = Sample::of(response.pieces.iter().flat_map(|piece| match piece {
            Piece::Encoded(_) => &[],
            Piece::Keys(_, kvs) => kvs.as_slice(),
        }));
        Ok(response)
    }

    /// The length of all chunks.
    pub(crate) const fn length(&self) -> usize {
        self.length
    }

    /// The memory that the response needs while it shares its keys and values with the store.
    pub(crate) fn own_bytes(&self) -> usize {
        // 32 bytes are an allowance for the content of a `Piece::Encoded`.
        let pieces = self.pieces.len() * (size_of::<Piece>() + 32);
        self.keys * size_of::<KeyValue>() + pieces
    }

    /// Keeps `charge` until the response is sent.
    pub(crate) fn keep_charged(&mut self, charge: Charge, node: &Node) {
        let sample = std::mem::take(&mut self.sample);
        self.unsent = Some(Unsent::watch(charge, sample, node));
    }

    /// Appends a message. Returns its tag in a `ResponseOp`, and its length.
    fn append(&mut self, mut result: OpResult, header: Option<pb::ResponseHeader>) -> (u32, usize) {
        use std::mem::take;

        // The tags are the field numbers of `kvs`, `prev_kvs` and `prev_kv` in rpc.proto.
        let (kvs_tag, kvs, steps) = match &mut result {
            OpResult::Range { kvs, .. } => (2, take(kvs), Vec::new()),
            OpResult::Delete { prev_kvs, .. } => (3, take(prev_kvs), Vec::new()),
            OpResult::Put { prev_kv, .. } => (2, Vec::from_iter(take(prev_kv)), Vec::new()),
            OpResult::Txn { results, .. } => (0, Vec::new(), take(results)),
        };
        // Protobuf allows fields in any order, so the repeated ones can come last.
        let (tag, others) = match convert::result(result, header) {
            Response::ResponseRange(message) => (1, message.encode_to_vec()),
            Response::ResponsePut(message) => (2, message.encode_to_vec()),
            Response::ResponseDeleteRange(message) => (3, message.encode_to_vec()),
            Response::ResponseTxn(message) => (4, message.encode_to_vec()),
        };
        let mut length = others.len();
        self.pieces.push_back(Piece::Encoded(others));
        if !kvs.is_empty() {
            length += kvs
                .iter()
                .map(|kv| field_length(kv_length(kv)))
                .sum::<usize>();
            self.keys += kvs.capacity();
            self.pieces.push_back(Piece::Keys(kvs_tag, kvs.into_iter()));
        }
        for step in steps {
            // The result of each operation of a transaction is a `ResponseOp` in field 3 of the
            // `TxnResponse`. The lengths of that `ResponseOp` and of the message in it come first
            // on the wire, but are known only afterwards, so an empty piece keeps their place.
            let position = self.pieces.len();
            self.pieces.push_back(Piece::Encoded(Vec::new()));
            let (step_tag, step_length) = self.append(step, None);
            let mut opening = Vec::new();
            open_field(&mut opening, 3, field_length(step_length));
            open_field(&mut opening, step_tag, step_length);
            length += opening.len() + step_length;
            self.pieces[position] = Piece::Encoded(opening);
        }
        (tag, length)
    }

    /// Encodes until the chunk is full or a large value is next.
    fn encode_chunk(&mut self) -> Vec<u8> {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && self.value.is_empty()
            && let Some(piece) = self.pieces.front_mut()
        {
            match piece {
                Piece::Encoded(bytes) => chunk.append(bytes),
                Piece::Keys(tag, kvs) => {
                    // Look at the encoded length of the next key. If it would overflow the chunk,
                    // leave it for the next one. Otherwise allocate the whole chunk at once, since
                    // growing copies it. A key with a huge value needs neither, because that value
                    // is sent separately.
                    match kvs.as_slice().first().map(kv_length).map(field_length) {
                        None | Some(CHUNK_BYTES..) => {}
                        Some(length) if chunk.len() + length > CHUNK_BYTES => break,
                        Some(_) => chunk.reserve_exact(CHUNK_BYTES - chunk.len()),
                    }
                    if let Some(kv) = kvs.next() {
                        begin_kv(&mut chunk, *tag, &kv);
                        match kv.value.len() {
                            ..CHUNK_BYTES => chunk.put_slice(&kv.value),
                            _ => self.value = convert::bytes(kv.value),
                        }
                        continue;
                    }
                }
            }
            self.pieces.pop_front();
        }
        chunk
    }
}

impl Iterator for LargeResponse {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let bytes: Bytes = match self.value.len() {
            0 => self.encode_chunk().into(),
            length => self.value.split_to(length.min(CHUNK_BYTES)),
        };
        if let Some(unsent) = &self.unsent {
            unsent.on_sent(bytes.len());
        }
        (!bytes.is_empty()).then_some(bytes)
    }
}

impl Drop for LargeResponse {
    fn drop(&mut self) {
        if !self.pieces.is_empty()
            && self.keys + self.pieces.len() > INLINE_FREES_MAX
            && let Ok(runtime) = Handle::try_current()
        {
            let pieces = std::mem::take(&mut self.pieces);
            runtime.spawn_blocking(move || drop(pieces));
        }
    }
}

/// The length of a length-delimited field with a tag below 16.
fn field_length(content: usize) -> usize {
    1 + length_delimiter_len(content) + content
}

fn open_field(out: &mut Vec<u8>, tag: u32, content: usize) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(content as u64, out);
}

/// The integer fields of `kv`, as a message of their own.
fn numbers(kv: &KeyValue) -> pb::KeyValue {
    pb::KeyValue {
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
        ..pb::KeyValue::default()
    }
}

pub(crate) fn kv_length(kv: &KeyValue) -> usize {
    let value = if kv.value.is_empty() {
        0
    } else {
        field_length(kv.value.len())
    };
    field_length(kv.key.len()) + numbers(kv).encoded_len() + value
}

/// Encodes a `KeyValue` up to the bytes of its value. `key` is field 1, and `value` field 5.
fn begin_kv(out: &mut Vec<u8>, tag: u32, kv: &KeyValue) {
    open_field(out, tag, kv_length(kv));
    open_field(out, 1, kv.key.len());
    out.put_slice(&kv.key);
    numbers(kv).encode_raw(out);
    if !kv.value.is_empty() {
        open_field(out, 5, kv.value.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chunks_decode_to_the_whole_response() {
        let kv = |length: usize| KeyValue {
            key: format!("key{length}").into_bytes().into(),
            value: vec![7; length].into(),
            create_revision: 2,
            mod_revision: 300,
            version: 1,
            lease: -(length as i64),
        };
        let kvs = || {
            [0, 1, 20_000, 20_000, CHUNK_BYTES, 200_000, 128]
                .map(kv)
                .to_vec()
        };
        let (revision, succeeded) = (9, true);
        let range = |kvs| OpResult::Range {
            revision,
            kvs,
            more: true,
            count: 8,
        };
        let inner = vec![
            OpResult::Put {
                revision,
                prev_kv: Some(kv(70_000)),
            },
            OpResult::Delete {
                revision,
                deleted: 7,
                prev_kvs: kvs(),
            },
        ];
        let results = vec![
            range(kvs()),
            OpResult::Txn {
                succeeded,
                results: inner,
            },
            range(Vec::new()),
        ];
        let result = OpResult::Txn { succeeded, results };

        let response = LargeResponse::new(result.clone(), None).unwrap();
        let length = response.length();
        let chunks: Vec<_> = response.collect();
        assert!(
            chunks
                .iter()
                .all(|chunk| chunk.len() < 2 * CHUNK_BYTES + 100)
        );
        let bytes = chunks.concat();
        let (prefix, message) = bytes.split_at(grpc::PREFIX_BYTES);
        assert_eq!(
            (prefix, length),
            (&grpc::prefix(message.len()).unwrap()[..], bytes.len())
        );
        let decoded = pb::TxnResponse::decode(message).unwrap();
        assert!(Response::ResponseTxn(decoded) == convert::result(result, None));
    }
}
