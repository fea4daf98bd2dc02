//! The context of one call, and the encoding of its responses.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use http::request::Parts;
use prost::Message;
use prost_reflect::MethodDescriptor;
use quorate_core::RequestError;
use quorate_core::session::{Need, Permit};
use quorate_proto as pb;
use quorate_runtime::internal::{Owner, WatchChannel};
use quorate_runtime::{Node, V3Header};
use tonic::{Result, Status};

use super::api::Api;
use super::error;
use super::methods::{METHODS, Method};
use super::wire::encode::Encode;
use super::wire::large_response::LargeResponse;
use super::wire::{grpc, json};
use crate::admission::{Charge, ChargeKind, Record};
use crate::auth::caller::{AuthError, Caller};
use crate::auth::owner;
use crate::member::Member;

/// A message of up to this size is small work whatever it holds. A larger response is sent in
/// pieces, if its format allows.
pub(super) const INLINE_BYTES_MAX: usize = 64 << 10;

/// Results and events of up to this size are encoded at once. Larger ones first wait for memory.
pub(super) const UNCHECKED_BYTES_MAX: usize = 8 << 10;

/// See [`Record::wait_for`].
const UNREFUSED_BYTES_MAX: usize = 512 << 10;

/// A stream of requests or responses. The first error ends it.
pub(super) type Messages<T> = BoxStream<'static, Result<T>>;

/// Any response that consists of a header. All of them are the same on the wire.
pub(super) type Ack = Result<pb::AuthEnableResponse>;

#[derive(Clone)]
pub(super) struct Call {
    pub(super) api: Arc<Api>,
    /// Knows how soon this client should be sent to another member. See [`super::failover`].
    pub(super) node: Node,
    pub(super) head: Parts,
    pub(super) caller: Caller,
    pub(super) record: Record,
    pub(super) format: Format,
    /// The position in the method table.
    pub(super) method: usize,
    /// Whether the client prefers an error to waiting for a leader.
    pub(super) requires_leader: bool,
    /// The epoch of the move that has sent this call, if one has.
    pub(super) move_epoch: Option<u64>,
    pub(super) expects_continue: bool,
    /// Whether authentication was on when the call began.
    pub(super) checks_credentials: bool,
    /// Set by a Snapshot call without a quorum: the age of its state in milliseconds, which is sent
    /// as response metadata.
    pub(super) stale_age_ms: OnceLock<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Format {
    Grpc(grpc::Encoding),
    Json(&'static MethodDescriptor),
}

#[derive(Debug)]
pub(super) enum Unary {
    Encoded(Encoded),
    /// Encoded piece by piece, as the client reads it.
    Large(Box<LargeResponse>),
}

/// A response message in the wire format of its call.
#[derive(Debug)]
pub(super) struct Encoded {
    pub(super) bytes: Vec<u8>,
    /// The memory of a large message, from before it is encoded until its connection takes it.
    _charge: Option<Charge>,
    /// Whether this is only a piece of a message, and not its last.
    pub(super) continues: bool,
}

impl Call {
    pub(super) fn member(&self) -> &Member {
        &self.api.member
    }

    pub(super) fn method(&self) -> &'static Method {
        &METHODS[self.method]
    }

    /// The error of a call whose deadline has passed while it ran.
    ///
    /// If Go's client gets `DeadlineExceeded` just before its own timer fires, it sends the call
    /// again, even a write. So a change that may still take effect gets etcd's error for that.
    pub(super) fn timeout_error(&self) -> Status {
        if self.method().is_change() && matches!(self.format, Format::Grpc(_)) {
            error::from_request(RequestError::Dropped)
        } else {
            error::deadline_exceeded()
        }
    }

    pub(super) fn header(&self, header: V3Header) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.api.cluster_id,
            member_id: self.node.id().0,
            revision: header.revision,
            raft_term: header.term,
        })
    }

    /// A header with the revision that this member has applied.
    pub(super) fn local_header(&self) -> Option<pb::ResponseHeader> {
        self.header(self.node.v3_header())
    }

    pub(super) fn ack(&self, header: V3Header) -> Ack {
        let header = self.header(header);
        Ok(pb::AuthEnableResponse { header })
    }

    /// Fails unless the caller is root. The member first catches up with the leader, so that the
    /// check uses the cluster's current users and roles even if this member lags.
    pub(super) async fn authorize_root_with_quorum(&self) -> Result<Permit> {
        self.node.catch_up().await.map_err(error::from_request)?;
        Ok(self.caller.check(self.node.auth(), Need::Root)?)
    }

    /// Restarts the idle timeout of the stream's token, unless it has expired.
    pub(super) fn renew_token(&self) -> Result<(), AuthError> {
        self.caller.renew(&self.node, &self.member().passwords)
    }

    pub(super) fn owner(&self) -> Owner {
        let owner = owner::of_caller(&self.node, &self.caller, self.record.client());
        owner.unwrap_or(Owner::Client(None))
    }

    /// Runs work on a large message off the transport threads, in turn with other owners.
    pub(super) async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = self.node.offload(self.owner(), work).await;
        result.ok_or_else(error::stopped)?
    }

    /// Like [`Self::offload`], but runs `work` at once if it `is_small`.
    pub(super) async fn offload_unless<T: Send + 'static>(
        &self,
        is_small: bool,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if is_small {
            return work();
        }
        self.offload(work).await
    }

    pub(super) fn watch_channel(&self) -> WatchChannel {
        let mut channel = self.node.watch_channel();
        channel.set_meter(self.record.unread_meter());
        channel
    }

    /// Encodes a response, on a worker thread if it is large.
    pub(super) async fn encode(&self, message: impl Message + 'static) -> Result<Encoded> {
        let (format, length) = (self.format, message.encoded_len());
        if length <= INLINE_BYTES_MAX {
            return format.encode(&message);
        }
        Box::pin(async move {
            // The chunks of a snapshot must not be refused.
            let charge = match format.encoding_bytes(length, 0) {
                bytes @ ..=UNREFUSED_BYTES_MAX => self.record.wait_for(bytes).await,
                bytes => self.record.reserve(ChargeKind::Brief, bytes).await?,
            };
            let encode = move || Ok(Encoded::new(format.encode(&message)?.bytes, Some(charge)));
            self.offload(encode).await
        })
        .await
    }
}

impl Format {
    /// The most memory that encoding a protobuf message with this length and so many keys takes.
    pub(super) const fn encoding_bytes(self, length: usize, keys: usize) -> usize {
        match self {
            Self::Grpc(grpc::Encoding::Identity) => length,
            Self::Grpc(grpc::Encoding::Gzip) => 2 * length,
            Self::Json(_) => 3 * length + 512 * keys,
        }
    }

    pub(super) fn encode(self, message: &impl Message) -> Result<Encoded> {
        let bytes = self.encode_with(message.encoded_len(), |bytes| message.encode_raw(bytes))?;
        Ok(Encoded::new(bytes, None))
    }

    /// Encodes a response that is in the store's types.
    pub(super) fn encode_direct(
        self,
        message: &impl Encode,
        charge: Option<Charge>,
    ) -> Result<Encoded> {
        let bytes = self.encode_with(message.length(), |bytes| message.encode(bytes))?;
        Ok(Encoded::new(bytes, charge))
    }

    /// Encodes the protobuf message of `length` bytes that `write` appends.
    pub(super) fn encode_with(
        self,
        length: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Vec<u8>> {
        let prefix = grpc::prefix(length)?;
        let mut bytes = Vec::with_capacity(grpc::PREFIX_BYTES + length);
        bytes.extend(prefix);
        write(&mut bytes);
        match self {
            Self::Grpc(encoding) => Ok(encoding.compress(bytes)),
            Self::Json(method) => {
                json::encode_response(method, Bytes::from(bytes).slice(grpc::PREFIX_BYTES..))
            }
        }
    }
}

impl Encoded {
    /// Keeps the part of `charge` that the finished message needs.
    pub(super) fn new(bytes: Vec<u8>, mut charge: Option<Charge>) -> Self {
        charge.iter_mut().for_each(|it| it.resize(bytes.capacity()));
        Self {
            bytes,
            _charge: charge,
            continues: false,
        }
    }
}
