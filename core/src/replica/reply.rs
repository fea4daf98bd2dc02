//! The result of a successful request.

use alloc::sync::Arc;

use crate::protocol::{Header, RequestError};
use crate::store::v3::Outcome;
use crate::store::{Body, ColdKey, Event, Listing, Response, Tree};

/// The result of a successful request.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Reply {
    /// The position in the log at which the request took effect.
    pub header: Header,
    /// The result.
    pub body: ReplyBody,
}

/// The content of a [`Reply`].
///
/// A large result holds a copy-on-write snapshot of the store, so that the caller can evaluate it
/// on another thread.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost every read an allocation"
)]
#[non_exhaustive]
pub enum ReplyBody {
    /// A request without a result has taken effect.
    Done,
    /// A v2 write has caused this event.
    Changed(Arc<Event>),
    /// A v2 read has found a node.
    Found {
        /// The node, without children.
        node: Tree,
        /// The children, if the node is a directory.
        children: Option<Listing>,
    },
    /// A v2 read has found a key whose value is on disk.
    Cold(ColdKey),
    /// The result of a v3 request, which may be one of the API's errors.
    V3(Outcome),
}

impl Reply {
    /// Converts this to a v2 response. It collects a directory's children and reads cold values on
    /// the calling thread, and discards a v3 result.
    ///
    /// # Errors
    /// A value cannot be read.
    pub fn into_response(self) -> Result<Response, RequestError> {
        let header = self.header;
        let unreadable = |error| RequestError::Store { header, error };
        let body = match self.body {
            ReplyBody::Done | ReplyBody::V3(_) => Body::Done,
            ReplyBody::Changed(event) => Body::Changed(event),
            ReplyBody::Cold(key) => Body::Found(key.read().map_err(unreadable)?),
            ReplyBody::Found { mut node, children } => {
                if let Some(children) = children {
                    node.children = children.into_children().map_err(unreadable)?;
                }
                Body::Found(node)
            }
        };
        Ok(Response { header, body })
    }
}
