//! Encodes a large KV response piece by piece, as its client reads.
//!
//! The keys and values stay shared with the store, so an unread response costs only its list of
//! keys. The small pieces also let the other streams of the connection take turns.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::store::v3::{KeyValue, OpResult};
use quorate_proto as pb;
use quorate_runtime::Node;
use tonic::Result;

use super::encode::{Encode as _, KvResponse, Pieces, Sink as _, field_length, field_number};
use super::grpc;
use crate::admission::{Bulky, Charge, Outdated, Sample};

/// A gRPC message, as an iterator over its chunks.
#[derive(Debug)]
pub(crate) struct LargeResponse {
    parts: VecDeque<Part>,
    pieces: Pieces,
    /// The length of all chunks.
    pub(crate) length: usize,
    /// The memory that the response needs besides its keys and values.
    pub(crate) own_bytes: usize,
    sample: Sample,
    outdated: Option<Arc<Outdated>>,
}

#[derive(Debug)]
enum Part {
    Encoded(Vec<u8>),
    /// The elements of the repeated field with this number.
    Keys(u32, std::vec::IntoIter<KeyValue>),
}

impl LargeResponse {
    /// Measures the message, which takes time in proportion to its keys.
    pub(crate) fn new(result: OpResult, header: Option<pb::ResponseHeader>) -> Result<Self> {
        let mut this = Self {
            parts: VecDeque::new(),
            pieces: Pieces::default(),
            length: 0,
            own_bytes: 0,
            sample: Sample::default(),
            outdated: None,
        };
        let length = this.append(result, header);
        this.pieces.last.extend(grpc::prefix(length)?);
        this.length = grpc::PREFIX_BYTES + length;
        // 32 bytes are an allowance for the content of a `Part::Encoded`.
        this.own_bytes += this.parts.len() * (size_of::<Part>() + 32);
        this.sample = Sample::of(|| {
            this.parts.iter().flat_map(|part| match part {
                Part::Encoded(_) => &[],
                Part::Keys(_, kvs) => kvs.as_slice(),
            })
        });
        Ok(this)
    }

    pub(crate) fn keep_charged(&mut self, charge: Charge, node: &Node) {
        self.outdated = Some(Outdated::of_keys(
            charge,
            self.own_bytes,
            take(&mut self.sample),
            node,
        ));
    }

    /// Appends a message, and returns its length.
    fn append(&mut self, mut result: OpResult, header: Option<pb::ResponseHeader>) -> usize {
        // These are the field numbers of `kvs`, `prev_kvs` and `prev_kv` in rpc.proto.
        let (number, kvs, results) = match &mut result {
            OpResult::Range { kvs, .. } => (2, take(kvs), Vec::new()),
            OpResult::Delete { prev_kvs, .. } => (3, take(prev_kvs), Vec::new()),
            OpResult::Put { prev_kv, .. } => (2, Vec::from_iter(take(prev_kv)), Vec::new()),
            OpResult::Txn { results, .. } => (0, Vec::new(), take(results)),
        };
        // Protobuf allows fields in any order, so the repeated ones can come last.
        let mut others = Vec::new();
        KvResponse(&result, header).encode(&mut others);
        let mut length = others.len();
        self.parts.push_back(Part::Encoded(others));
        if !kvs.is_empty() {
            let lengths = kvs.iter().map(|kv| field_length(kv.length()));
            length += lengths.sum::<usize>();
            self.own_bytes += kvs.capacity() * size_of::<KeyValue>();
            self.parts.push_back(Part::Keys(number, kvs.into_iter()));
        }
        for inner in results {
            // Each result is a `ResponseOp` in field 3. The lengths of that and of the message in
            // it come first on the wire, but are known only afterwards.
            let (position, number) = (self.parts.len(), field_number(&inner));
            self.parts.push_back(Part::Encoded(Vec::new()));
            let (inner_length, mut opening) = (self.append(inner, None), Vec::new());
            opening.begin(3, field_length(inner_length));
            opening.begin(number, inner_length);
            length += opening.len() + inner_length;
            self.parts[position] = Part::Encoded(opening);
        }
        length
    }
}

/// The keys that were sent have been freed one by one.
impl Drop for LargeResponse {
    fn drop(&mut self) {
        drop(Bulky::unless(self.parts.is_empty(), take(&mut self.parts)));
    }
}

impl Iterator for LargeResponse {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let bytes = self.pieces.take(|pieces| {
            match self.parts.front_mut() {
                Some(Part::Encoded(bytes)) => pieces.last.append(bytes),
                Some(Part::Keys(number, kvs)) => {
                    if let Some(kv) = kvs.next() {
                        pieces.message(*number, &kv);
                        return true;
                    }
                }
                None => {}
            }
            self.parts.pop_front().is_some()
        });
        self.outdated.iter().for_each(|it| it.on_sent(bytes.len()));
        (!bytes.is_empty()).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_proto::response_op::Response;

    use super::super::convert::key_value;
    use super::super::encode::CHUNK_BYTES;
    use super::*;

    #[test]
    fn a_response_decodes_to_its_result_whether_it_is_encoded_whole_or_in_pieces() {
        let kv = |length: usize| KeyValue {
            key: format!("key{length}").into_bytes().into(),
            value: vec![7; length].into(),
            create_revision: 2,
            mod_revision: i64::MAX,
            version: 1,
            lease: -(length as i64),
        };
        let kvs = [0, 1, 20_000, 20_000, CHUNK_BYTES, 200_000, 128].map(kv);
        let (revision, succeeded, more, count) = (9, true, true, 8);
        let results = vec![OpResult::Range {
            revision,
            kvs: kvs.to_vec(),
            more,
            count,
        }];
        let results = vec![OpResult::Txn { succeeded, results }];
        let result = OpResult::Txn { succeeded, results };

        let header = |revision| {
            Some(pb::ResponseHeader {
                revision,
                ..Default::default()
            })
        };
        let txn = |response| pb::TxnResponse {
            header: header(0),
            succeeded,
            responses: vec![pb::ResponseOp {
                response: Some(response),
            }],
        };
        let (header, kvs) = (header(revision), kvs.map(key_value).to_vec());
        let range = Response::ResponseRange(pb::RangeResponse {
            header,
            kvs,
            more,
            count,
        });
        let expected = txn(Response::ResponseTxn(txn(range)));

        let mut whole = Vec::new();
        KvResponse(&result, None).encode(&mut whole);
        assert!(whole == expected.encode_to_vec());
        let response = LargeResponse::new(result, None).unwrap();
        let (length, chunks) = (response.length, Vec::from_iter(response));
        assert!(chunks.iter().all(|chunk| chunk.len() <= 2 * CHUNK_BYTES));
        let bytes = chunks.concat();
        let (prefix, message) = bytes.split_at(grpc::PREFIX_BYTES);
        assert_eq!(prefix, grpc::prefix(message.len()).unwrap());
        assert_eq!(length, bytes.len());
        assert!(pb::TxnResponse::decode(message).unwrap() == expected);
    }
}
