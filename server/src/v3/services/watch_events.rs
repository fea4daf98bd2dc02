//! Encodes the events of a watch. A small batch is encoded at once. A large one is encoded as the
//! connection takes it, so that a revision of any size costs each watcher only a few pieces.
//!
//! JSON and gzip messages can be encoded only whole, and wait for that memory. If they do not get
//! it, a gRPC message is sent uncompressed, and a JSON message as several fragments.
//!
//! Cold values are read on a blocking thread. If there are many, they are read twice, to measure
//! and to encode them. An unreadable one ends the stream, and the client resumes its watches.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_core::session::WatchOptions;
use quorate_core::store::v3::{Batch, WatchEvent};
use quorate_proto::WatchResponse;
use tonic::Result;

use crate::admission::{Bulky, Charge, ChargeKind, SMALL_BYTES_MAX, SMALL_ITEMS_MAX};
use crate::v3::call::{Call, Encoded, Format, INLINE_BYTES_MAX, UNCHECKED_BYTES_MAX};
use crate::v3::error;
use crate::v3::wire::encode::{CHUNK_BYTES, Encode as _, Pieces, Sink as _, field_length};
use crate::v3::wire::grpc::{self, Encoding};

/// The number of the field `WatchResponse.events`.
const EVENTS: u32 = 11;

/// The most cold values of a batch that are read at once.
const LOADED_BYTES_MAX: usize = 4 << 20;

pub(crate) struct Events {
    /// The fields of each message besides its events.
    response: WatchResponse,
    events: Bulky<Box<dyn Iterator<Item = Result<WatchEvent>> + Send + Sync>>,
    reads_disk: bool,
    /// The number and the length of the events in each further message.
    messages: std::vec::IntoIter<(usize, usize)>,
    /// The events of the current message that are yet to be encoded.
    left: usize,
    pieces: Pieces,
    /// For the pieces in transit.
    charge: Option<Charge>,
    /// For the values that `events` has read from disk, which no other watch shares.
    _loaded: Option<Charge>,
}

/// A message or a piece of one, and what follows it.
pub(crate) type Next = Result<(Encoded, Option<Box<Events>>)>;

/// Adds `batch` to the empty `response`, in fragments of `--max-request-bytes` if the watch asks.
pub(crate) async fn encode(
    call: &Arc<Call>,
    response: WatchResponse,
    mut batch: Batch,
    options: WatchOptions,
) -> Next {
    let wanted = move |mut event: WatchEvent| {
        event.prev_kv = event.prev_kv.filter(|_| options.prev_kv);
        event
    };
    let limit = if options.fragment {
        call.member().value_bytes_max
    } else {
        usize::MAX
    };
    // The credit that a batch uses up is its approximate size in bytes.
    let length = batch.credit() as usize;
    if length <= INLINE_BYTES_MAX.min(limit / 4) && !batch.may_read_disk() {
        let mut charge = None;
        if length > UNCHECKED_BYTES_MAX {
            charge =
                Some(Box::pin(call.record.wait_for(call.format.encoding_bytes(length, 0))).await);
        }
        let events = Vec::from_iter(batch.events().map(wanted));
        count(call, &batch, events.len(), events.last());
        return Ok((encode_whole(call.format, &response, &events, charge)?, None));
    }
    let (shared, mut loaded) = (Arc::clone(call), None);
    if batch.may_read_disk() {
        let bytes = length.min(LOADED_BYTES_MAX);
        // Events cannot be refused. Without a grant, the charge makes the budget evict someone.
        let granted = Box::pin(call.record.reserve_quietly(ChargeKind::Brief, bytes)).await;
        loaded = Some(granted.unwrap_or_else(|| call.record.charge(bytes)));
    }
    let is_small = batch.record_count() <= SMALL_ITEMS_MAX
        && length <= SMALL_BYTES_MAX
        && !batch.may_read_disk();
    let measure = move || {
        // The flag `fragment` takes two bytes.
        let limit = limit.saturating_sub(response.encoded_len() + 2);
        let (mut messages, mut last) = (Vec::<(usize, usize)>::new(), None);
        // If this fails, so does the loop below, whose error names the file.
        let _ = batch.load(LOADED_BYTES_MAX as u64);
        let events_of = move |batch: Batch| {
            let events = batch.into_events();
            events.map(move |event| event.map(wanted).map_err(error::unreadable))
        };
        for event in events_of(batch.clone()) {
            let length = field_length(last.insert(event?).length());
            match messages.last_mut() {
                Some((count, bytes)) if *bytes + length <= limit => {
                    (*count, *bytes) = (*count + 1, *bytes + length)
                }
                Some(_) | None => messages.push((1, length)),
            }
        }
        let events = messages.iter().map(|it| it.0).sum();
        count(&shared, &batch, events, last.as_ref());
        Ok(Box::new(Events {
            response,
            reads_disk: batch.may_read_disk(),
            events: Bulky::unless(is_small, Box::new(events_of(batch))),
            messages: messages.into_iter(),
            left: 0,
            pieces: Pieces::default(),
            charge: None,
            _loaded: loaded,
        }))
    };
    let events = call.offload_unless(is_small, measure);
    Box::pin(async { events.await?.next(call).await }).await
}

impl Events {
    pub(crate) async fn next(mut self: Box<Self>, call: &Call) -> Next {
        let (format, record) = (call.format, &call.record);
        if self.left == 0 && self.pieces.is_empty() {
            let length;
            (self.left, length) = self.messages.next().unwrap_or_default();
            let bytes = format.encoding_bytes(length, 2 * self.left);
            if !matches!(format, Format::Grpc(Encoding::Identity))
                && let Some(charge) = record.reserve_quietly(ChargeKind::Brief, bytes).await
            {
                let encode = move || self.next_whole(format, usize::MAX, charge);
                return call.offload(encode).await;
            }
            if let Format::Grpc(_) = format {
                if self.charge.is_none() {
                    self.charge = Some(record.wait_for(4 * CHUNK_BYTES).await);
                }
                self.response.fragment = self.messages.len() > 0;
                let prefix = grpc::prefix(self.response.encoded_len() + length)?;
                self.pieces.last.extend(prefix);
                self.response.encode_raw(&mut self.pieces.last);
            }
        }
        if let Format::Json(_) = format {
            let bytes = format.encoding_bytes(INLINE_BYTES_MAX, 0);
            let charge = record.wait_for(bytes).await;
            let encode = move || self.next_whole(format, INLINE_BYTES_MAX, charge);
            return call.offload(encode).await;
        }
        let bytes;
        (bytes, self) = (call.offload_unless(!self.reads_disk, move || self.next_piece())).await?;
        let mut piece = Encoded::new(bytes.into(), None);
        piece.continues = self.left > 0 || !self.pieces.is_empty();
        let has_more = piece.continues || self.messages.len() > 0;
        record.cover_chunks(if has_more { 2 * CHUNK_BYTES } else { 0 });
        Ok((piece, has_more.then_some(self)))
    }

    fn next_piece(mut self: Box<Self>) -> Result<(Bytes, Box<Self>)> {
        let (this, mut result) = (&mut *self, Ok(()));
        let bytes = this.pieces.take(|pieces| {
            let event = (this.left > 0).then(|| this.events.next()).flatten();
            this.left = this.left.saturating_sub(1);
            let event = event.and_then(|it| it.map_err(|error| result = Err(error)).ok());
            event.map(|it| pieces.message(EVENTS, &it)).is_some()
        });
        result.map(|()| (bytes, self))
    }

    /// Encodes the events of the current message as one of their own, up to about `bytes_max`.
    fn next_whole(mut self: Box<Self>, format: Format, bytes_max: usize, charge: Charge) -> Next {
        let (mut events, mut bytes) = (Vec::new(), 0);
        while events.len() < self.left
            && bytes < bytes_max
            && let Some(event) = self.events.next().transpose()?
        {
            bytes += event.length();
            events.push(event);
        }
        self.left -= events.len();
        let has_more = self.left > 0 || self.messages.len() > 0;
        self.response.fragment = has_more;
        let message = encode_whole(format, &self.response, &events, Some(charge))?;
        Ok((message, has_more.then_some(self)))
    }
}

fn encode_whole(
    format: Format,
    response: &WatchResponse,
    events: &[WatchEvent],
    charge: Option<Charge>,
) -> Result<Encoded> {
    let length: usize = events.iter().map(|it| field_length(it.length())).sum();
    let write = |buffer: &mut Vec<u8>| {
        response.encode_raw(buffer);
        events.iter().for_each(|it| buffer.message(EVENTS, it));
    };
    let bytes = format.encode_with(response.encoded_len() + length, write)?;
    Ok(Encoded::new(bytes, charge))
}

fn count(call: &Call, batch: &Batch, count: usize, last: Option<&WatchEvent>) {
    call.api.metrics.events.inc_by(count as u64);
    if let (Some(last), Some(activity)) = (last, call.record.activity()) {
        let through = batch.caught_up_at().unwrap_or(last.kv.mod_revision);
        let (key, revision) = (&last.kv.key, call.node.v3_header().revision);
        (call.record).facts(|it| it.on_events(activity, key, count, through, revision));
    }
}
