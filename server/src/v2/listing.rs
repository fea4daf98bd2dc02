//! The response to a GET, encoded incrementally so that its size does not matter.

use bytes::Bytes;
use http::request::Parts;
use http::{StatusCode, header};
use quorate_core::ClusterTime;
use quorate_core::store::{Listing, NodeState, Path, Tree, Unreadable};
use quorate_runtime::internal::Owner;

use super::error::{Code, Error};
use super::json;
use crate::admission::Record;
use crate::auth::owner;
use crate::calendar::Calendar;
use crate::http::json::string_content;
use crate::http::reply::{self, Reply};
use crate::http::streaming::{CHUNK_BYTES, ChunkSource};
use crate::member::Member;

/// Values are encoded in pieces of this size, which escaping can make six times as long.
const PIECE_BYTES: usize = 4 << 10;

/// A document within both of these limits is encoded twice, first only to get its
/// `Content-Length`. For a larger one, that would delay the first byte too long.
const MEASURED_NODES_MAX: usize = 10_000;
const MEASURED_BYTES_MAX: usize = 32 << 20;

pub(super) async fn respond(
    member: &Member,
    head: &Parts,
    top: Tree,
    listing: Option<Listing>,
    now: ClusterTime,
) -> Result<Reply, Error> {
    let mut encoder = Encoder::new(top.clone(), listing.clone().map(Listing::without_disk), now);
    let mut document = json::buffer(&top.path, [&top.node]);
    // This fails at a cold value, which only a blocking thread may read.
    let encoded = encoder.encode(&mut document, CHUNK_BYTES, &member.calendar);
    if encoded.is_ok() && encoder.is_done() {
        return Ok(reply::json(StatusCode::OK, document));
    }
    // Discard the first chunk and encode it again later, so that no buffer is held while the
    // response waits for its share of the budget.
    drop((encoder, document));
    let owner =
        owner::of_request(&member.node, &member.passwords, head).unwrap_or(Owner::Client(None));
    let snapshot = listing.as_ref().map(|it| it.snapshot().clone());
    let source = Source {
        encoder: Encoder::new(top, listing, now),
        calendar: member.calendar.frozen(),
    };
    let busy = || Error::new(Code::Busy, "quorate: too many large responses in progress");
    let reply = Box::pin((member.intake.streamer).respond(
        &member.node,
        (owner, Record::of(head)),
        source,
        snapshot,
    ))
    .await;
    let mut reply = reply.ok_or_else(busy)?;
    reply
        .headers_mut()
        .insert(header::CONTENT_TYPE, reply::JSON);
    Ok(reply)
}

struct Source {
    encoder: Encoder,
    /// A frozen copy, so that measuring and sending give the same dates and `Content-Length`.
    calendar: Calendar,
}

impl ChunkSource for Source {
    fn length(&self) -> Option<u64> {
        let nodes = self
            .encoder
            .listing
            .as_ref()
            .and_then(|it| it.size_hint().1);
        if nodes > Some(MEASURED_NODES_MAX) {
            return None;
        }
        let (mut encoder, mut scratch, mut length) = (self.encoder.clone(), Vec::new(), 0);
        while !encoder.is_done() && length < MEASURED_BYTES_MAX {
            scratch.clear();
            encoder
                .encode(&mut scratch, PIECE_BYTES, &self.calendar)
                .ok()?;
            length += scratch.len();
        }
        encoder.is_done().then_some(length as u64)
    }

    fn next_chunk(&mut self) -> Result<Option<Bytes>, Unreadable> {
        if self.encoder.is_done() {
            return Ok(None);
        }
        // `encode` can exceed its limit by one escaped piece and the fields around it.
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        self.encoder
            .encode(&mut chunk, CHUNK_BYTES - 7 * PIECE_BYTES, &self.calendar)?;
        Ok(Some(chunk.into()))
    }
}

/// Produces the same bytes as [`json::found`], and can pause between nodes and within a value.
#[derive(Clone)]
struct Encoder {
    /// The requested node, until encoding starts.
    top: Option<Tree>,
    listing: Option<Listing>,
    now: ClusterTime,
    /// The nodes whose JSON objects are open, outermost first.
    open: Vec<OpenNode>,
    /// While the innermost node's value is being written: how many of its bytes are done.
    value_offset: Option<usize>,
}

#[derive(Clone)]
struct OpenNode {
    node: NodeState,
    has_children: bool,
}

impl Encoder {
    const fn new(top: Tree, listing: Option<Listing>, now: ClusterTime) -> Self {
        Self {
            top: Some(top),
            listing,
            now,
            open: Vec::new(),
            value_offset: None,
        }
    }

    const fn is_done(&self) -> bool {
        self.top.is_none() && self.open.is_empty()
    }

    fn encode(
        &mut self,
        out: &mut Vec<u8>,
        limit: usize,
        calendar: &Calendar,
    ) -> Result<(), Unreadable> {
        if let Some(top) = self.top.take() {
            out.extend_from_slice(br#"{"action":"get","node":"#);
            self.open_node(out, &top.path, top.node, calendar);
        }
        while out.len() < limit
            && let Some(OpenNode { node, .. }) = self.open.last()
        {
            if let (Some(offset), Some(value)) = (self.value_offset.take(), &node.value) {
                let end = offset + piece_length(&value[offset..]);
                string_content(out, &value[offset..end]);
                if end < value.len() {
                    self.value_offset = Some(end);
                } else {
                    out.push(b'"');
                    json::expiration(out, node, self.now, calendar);
                }
            } else if let Some(child) = self.listing.as_mut().and_then(Iterator::next) {
                let child = child?;
                self.close_to_depth(out, child.depth);
                let parent = &mut self.open[child.depth - 1];
                if parent.has_children {
                    out.push(b',');
                } else {
                    out.extend_from_slice(br#","nodes":["#);
                }
                parent.has_children = true;
                self.open_node(out, &child.path, child.node, calendar);
            } else {
                self.close_to_depth(out, 0);
                out.extend_from_slice(b"}\n");
            }
        }
        Ok(())
    }

    fn open_node(&mut self, out: &mut Vec<u8>, path: &Path, node: NodeState, calendar: &Calendar) {
        out.push(b'{');
        if !path.is_root() {
            json::key(out, path);
        }
        if node.is_directory() {
            json::state(out, &node, self.now, calendar);
        } else {
            out.extend_from_slice(br#","value":""#);
            self.value_offset = Some(0);
        }
        self.open.push(OpenNode {
            node,
            has_children: false,
        });
    }

    fn close_to_depth(&mut self, out: &mut Vec<u8>, depth: usize) {
        for OpenNode { node, has_children } in self.open.drain(depth..).rev() {
            if has_children {
                out.push(b']');
            }
            json::indexes(out, &node);
            out.push(b'}');
        }
    }
}

/// The length of the next piece of a value, which must not end inside a UTF-8 sequence.
fn piece_length(rest: &[u8]) -> usize {
    let beyond = rest.iter().skip(PIECE_BYTES).take(3);
    let continuation_bytes = beyond.take_while(|&&byte| byte & 0xc0 == 0x80).count();
    rest.len().min(PIECE_BYTES) + continuation_bytes
}

#[cfg(test)]
mod tests {
    use quorate_core::store::{Command, Content, Operation, Put, Store, When};
    use quorate_core::{Duration, Index, LogId, Term};

    use super::*;

    #[test]
    fn chunks_add_up_to_the_document_wherever_they_end() {
        let path = |text: &str| Path::new(text.as_bytes()).unwrap();
        // An odd length moves the piece boundary through every position of the pattern.
        let pattern = ["é\u{2028}😀<{".as_bytes(), b"\x80\x80\x80\x80\xe2\x80"].concat();
        let nodes = [
            ("/a", Content::Directory),
            (
                "/a/b/c/long",
                Content::Value(pattern.repeat(2 * PIECE_BYTES).into()),
            ),
            ("/a/b!", Content::Value("".into())),
            ("/a/_hidden/x", Content::Value("x".into())),
            ("/a/empty", Content::Directory),
            ("/z", Content::Value("{".into())),
        ];
        let (mut store, now, calendar) = (Store::new(), ClusterTime::ZERO, Calendar::default());
        for ((key, content), index) in nodes.into_iter().zip(1..) {
            let ttl = (index < 3).then_some(Duration::from_secs(9));
            let operation = Operation::Put(Put {
                path: path(key),
                content,
                when: When::Always,
                ttl,
            });
            let id = LogId {
                term: Term(1),
                index: Index(index),
            };
            store
                .apply(
                    id,
                    now,
                    &Command {
                        client: None,
                        admitted: None,
                        operation,
                    },
                )
                .unwrap();
        }
        for (key, recursive) in [
            ("/", true),
            ("/a", false),
            ("/a/empty", true),
            ("/z", false),
        ] {
            let mut expected = Vec::new();
            json::found(
                &mut expected,
                &store.get(&path(key), recursive).unwrap(),
                now,
                &calendar,
            );
            let (top, listing) = store.list(&path(key), recursive).unwrap();
            let (mut encoder, mut document) = (Encoder::new(top, listing, now), Vec::new());
            while !encoder.is_done() {
                let mut chunk = Vec::new();
                encoder
                    .encode(&mut chunk, 1, &calendar)
                    .expect("no cold value");
                assert!(chunk.len() <= 7 * PIECE_BYTES);
                document.extend(chunk);
            }
            assert!(document == expected, "{key}");
        }
    }
}
