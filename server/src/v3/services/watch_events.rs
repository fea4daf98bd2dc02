//! Encodes watch events straight from the store's rows.
//!
//! An event is encoded anew for each watch that receives it. Writing the protobuf fields directly,
//! instead of building the generated message types, makes that nearly as cheap as copying an
//! encoding that the watches share.

use std::collections::VecDeque;

use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use quorate_core::session::WatchOptions;
use quorate_core::store::v3::{Batch, KeyValue, WatchEvent};
use quorate_proto::WatchResponse;
use quorate_proto::event::EventType;
use tonic::Status;

use crate::v3::call::{Call, Encoded};

/// The number of the field `WatchResponse.events`.
const EVENTS: u32 = 11;

/// Adds `batch` to the empty `response`, in fragments of `--max-request-bytes` if the watch asks.
pub(crate) fn encode(
    call: &Call,
    mut response: WatchResponse,
    batch: &Batch,
    options: WatchOptions,
    outbox: &mut VecDeque<Encoded>,
) -> Result<(), Status> {
    let events = batch.events().map(|mut event| {
        if !options.prev_kv {
            event.prev_kv = None;
        }
        let length = length_of(|sink| write_event(sink, &event));
        (event, length)
    });
    let events: Vec<_> = events.collect();
    call.api.metrics.events.inc_by(events.len() as u64);
    if let (Some((last, _)), Some(activity)) = (events.last(), call.account.activity()) {
        // For `quoratectl top`: the watch has now been sent all events up to revision `through`.
        let through = batch.caught_up_at().unwrap_or(last.kv.mod_revision);
        let (key, revision) = (&last.kv.key, call.node().v3_header().revision);
        (call.account).trace(|it| it.on_events(activity, key, events.len(), through, revision));
    }
    let limit = match options.fragment {
        true => call.app().value_bytes_max,
        false => usize::MAX,
    };
    // Measure the response with the flag set, because it counts toward the size of a fragment.
    response.fragment = true;
    let overhead = response.encoded_len();
    let mut rest = &events[..];
    while !rest.is_empty() {
        let (mut count, mut bytes) = (0, 0);
        for (_, length) in rest {
            let field = length_of(|sink| sink.begin(EVENTS, *length)) + length;
            if count > 0 && overhead + bytes + field > limit {
                break;
            }
            (count, bytes) = (count + 1, bytes + field);
        }
        let part;
        (part, rest) = rest.split_at(count);
        response.fragment = !rest.is_empty();
        let write = |buffer: &mut Vec<u8>| {
            response.encode_raw(buffer);
            for (event, length) in part {
                buffer.begin(EVENTS, *length);
                write_event(buffer, event);
            }
        };
        let length = response.encoded_len() + bytes;
        outbox.push_back(call.format.encode_with(length, write)?);
    }
    Ok(())
}

/// Takes protobuf fields with numbers below 16, to write or to measure them.
trait Sink {
    fn field(&mut self, number: u32, kind: WireType, varint: u64);

    fn raw(&mut self, bytes: &[u8]);

    fn begin(&mut self, number: u32, length: usize) {
        self.field(number, WireType::LengthDelimited, length as u64);
    }

    fn bytes(&mut self, number: u32, bytes: &[u8]) {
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

impl Sink for Vec<u8> {
    fn field(&mut self, number: u32, kind: WireType, varint: u64) {
        encode_key(number, kind, self);
        encode_varint(varint, self);
    }

    fn raw(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

struct Length(usize);

impl Sink for Length {
    fn field(&mut self, _: u32, _: WireType, varint: u64) {
        self.0 += 1 + encoded_len_varint(varint);
    }

    fn raw(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

fn length_of(write: impl FnOnce(&mut Length)) -> usize {
    let mut length = Length(0);
    write(&mut length);
    length.0
}

/// Encodes an `mvccpb.Event`, whose fields are `type` (1), `kv` (2) and `prev_kv` (3).
fn write_event(sink: &mut impl Sink, event: &WatchEvent) {
    if event.is_delete {
        sink.integer(1, EventType::Delete as i64);
    }
    for (number, pair) in [(2, Some(&event.kv)), (3, event.prev_kv.as_ref())] {
        if let Some(pair) = pair {
            sink.begin(number, length_of(|length| write_pair(length, pair)));
            write_pair(sink, pair);
        }
    }
}

/// Encodes an `mvccpb.KeyValue`.
fn write_pair(sink: &mut impl Sink, pair: &KeyValue) {
    sink.bytes(1, &pair.key);
    sink.integer(2, pair.create_revision);
    sink.integer(3, pair.mod_revision);
    sink.integer(4, pair.version);
    sink.bytes(5, &pair.value);
    sink.integer(6, pair.lease);
}

#[cfg(test)]
mod tests {
    use quorate_core::store::Value;

    use super::*;
    use crate::v3::wire::convert;

    #[test]
    fn a_pair_is_encoded_as_the_generated_code_does() {
        for (size, number) in [(0, 0), (1, 127), (128, 128), (20_000, -1)] {
            let pair = KeyValue {
                key: Value::new(b"/k\xff"),
                value: vec![7; size].into(),
                create_revision: number,
                mod_revision: i64::MAX,
                version: 1,
                lease: number,
            };
            let mut bytes = Vec::new();
            write_pair(&mut bytes, &pair);
            assert_eq!(length_of(|sink| write_pair(sink, &pair)), bytes.len());
            assert_eq!(bytes, convert::key_value(pair).encode_to_vec());
        }
    }
}
