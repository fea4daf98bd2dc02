//! The queue behind locks and elections, compatible with clientv3's concurrency package.
//!
//! Each contender writes the key `NAME/LEASE`, and the oldest key wins. A waiter watches only its
//! predecessor and itself, so a release wakes one waiter.

use quorate_core::store::Value;
use quorate_core::store::v3::{
    Compare, Delete, KeyRange, KeyValue, Op, OpResult, Put, Range, Relation, Reply, Request,
    SortBy, Target, Txn, Watch, WatchEvent, WatchUpdate,
};
use quorate_core::{EndReason, RequestError};
use quorate_runtime::{V3Header, WatchStream};
use tokio::sync::oneshot;
use tonic::Status;

use super::call::Call;
use super::error::{from_request, stopped};
use super::execute::execute;

/// As in etcd, a contender without a lease gets one of this many seconds, which is not renewed.
const DEFAULT_TTL: i64 = 60;

/// A contender's key. The revision distinguishes it from a later key with the same name.
#[derive(Clone)]
pub(super) struct Ticket {
    pub(super) key: Value,
    pub(super) revision: i64,
    pub(super) lease: i64,
}

/// The result of a transaction.
pub(super) struct Outcome {
    pub(super) header: V3Header,
    pub(super) succeeded: bool,
    /// The keys from all its ranges, in order.
    pub(super) kvs: Vec<KeyValue>,
}

type Acquired = Result<(V3Header, Ticket), Status>;

/// Joins the queue and waits to be first. A canceled or failed call leaves the queue.
pub(super) async fn acquire(
    call: &Call,
    name: &[u8],
    lease: i64,
    value: Option<Value>,
) -> Acquired {
    let (call, queue) = (call.clone(), keys_of(name));
    let (mut sender, receiver) = oneshot::channel();
    // The task outlives a canceled call, in order to delete its key.
    tokio::spawn(async move {
        let (joined, ticket) = match join(&call, &queue, lease, value).await {
            Ok(joined) => joined,
            Err(status) => return drop(sender.send(Err(status))),
        };
        let is_first = joined.kvs.last().is_some_and(|kv| kv.key == ticket.key);
        let result = if is_first {
            Ok(joined.header)
        } else {
            tokio::select! {
                result = wait(&call, &queue, &ticket) => result,
                () = sender.closed() => Err(Status::cancelled("context canceled")),
            }
        };
        let was_held_before = is_first && !joined.succeeded;
        if (result.is_err() || sender.is_closed()) && !was_held_before {
            // If this fails, the key still ends with its lease.
            let _ = ticket.delete(&call).await;
        }
        let _ = sender.send(result.map(|header| (header, ticket)));
    });
    receiver.await.map_err(|_| stopped())?
}

/// Creates the contender's key unless it exists, and reads it and the first key.
async fn join(
    call: &Call,
    queue: &KeyRange,
    mut lease: i64,
    value: Option<Value>,
) -> Result<(Outcome, Ticket), Status> {
    let grant = Request::Grant {
        id: 0,
        ttl: DEFAULT_TTL,
    };
    if lease == 0
        && let Reply::Lease { id, .. } = execute(call, grant).await?.reply
    {
        lease = id;
    }
    let sign = if lease < 0 { "-" } else { "" };
    let suffix = format!("{sign}{:x}", lease.unsigned_abs());
    let mut ticket = Ticket {
        key: [&queue.key, suffix.as_bytes()].concat().into(),
        revision: 0,
        lease,
    };
    let reads = vec![Op::Range(ticket.keys().into()), Op::Range(oldest(queue))];
    let mut writes = vec![ticket.put(value.clone().unwrap_or_default())];
    writes.extend_from_slice(&reads);
    let outcome = run(
        call,
        Txn {
            failure: reads,
            ..ticket.if_valid(writes)
        },
    )
    .await?;
    let own = outcome.kvs.first().ok_or_else(expired)?;
    ticket.revision = own.create_revision;
    if let Some(value) = value.filter(|value| *value != own.value)
        && !ticket.update(call, value).await?.succeeded
    {
        return Err(expired());
    }
    Ok((outcome, ticket))
}

/// Waits until no older key is left.
async fn wait(call: &Call, queue: &KeyRange, ticket: &Ticket) -> Result<V3Header, Status> {
    loop {
        let predecessor = Range {
            descending: true,
            max_create_revision: ticket.revision - 1,
            ..oldest(queue)
        };
        let outcome = run(call, ticket.if_valid(vec![Op::Range(predecessor)])).await?;
        if !outcome.succeeded {
            return Err(expired());
        }
        let Some(predecessor) = outcome.kvs.first() else {
            return Ok(outcome.header);
        };
        let keys = [KeyRange::new(&predecessor.key, b""), ticket.keys()];
        let mut changes = Changes::after(call, outcome.header, keys)?;
        while let Some(events) = changes.next().await? {
            if events.iter().any(|event| event.is_delete) {
                break;
            }
        }
    }
}

/// Reads the first key of a queue.
pub(super) async fn first(call: &Call, queue: &KeyRange) -> Result<Outcome, Status> {
    run(
        call,
        Txn {
            success: vec![Op::Range(oldest(queue))],
            ..Txn::default()
        },
    )
    .await
}

/// The keys of the queue called `name`.
pub(super) fn keys_of(name: &[u8]) -> KeyRange {
    KeyRange::new(&[name, b"/"].concat(), &[name, b"0"].concat())
}

fn oldest(queue: &KeyRange) -> Range {
    Range {
        sort_by: SortBy::Create,
        limit: 1,
        ..queue.clone().into()
    }
}

async fn run(call: &Call, txn: Txn) -> Result<Outcome, Status> {
    let response = execute(call, Request::Kv(Op::Txn(txn))).await?;
    let Reply::Kv(OpResult::Txn { succeeded, results }) = response.reply else {
        return Err(Status::internal("unexpected reply to Txn"));
    };
    let kvs = results.into_iter().flat_map(|result| match result {
        OpResult::Range { kvs, .. } => kvs,
        OpResult::Put { .. } | OpResult::Delete { .. } | OpResult::Txn { .. } => Vec::new(),
    });
    Ok(Outcome {
        header: response.header,
        succeeded,
        kvs: kvs.collect(),
    })
}

fn expired() -> Status {
    Status::unknown("mutex: session is expired")
}

impl Ticket {
    pub(super) async fn update(&self, call: &Call, value: Value) -> Result<Outcome, Status> {
        run(call, self.if_valid(vec![self.put(value)])).await
    }

    pub(super) async fn delete(&self, call: &Call) -> Result<Outcome, Status> {
        let delete = Delete {
            keys: self.keys(),
            prev_kv: false,
        };
        run(call, self.if_valid(vec![Op::Delete(delete)])).await
    }

    fn if_valid(&self, success: Vec<Op>) -> Txn {
        let compare = Compare {
            keys: self.keys(),
            relation: Relation::Equal,
            target: Target::Create(self.revision),
        };
        Txn {
            compare: vec![compare],
            success,
            failure: Vec::new(),
        }
    }

    fn put(&self, value: Value) -> Op {
        Op::Put(Put {
            key: self.key.clone(),
            value,
            lease: self.lease,
            ..Put::default()
        })
    }

    fn keys(&self) -> KeyRange {
        KeyRange::new(&self.key, b"")
    }
}

/// The events that follow a read. They are not authorized.
pub(super) struct Changes(WatchStream);

impl Changes {
    pub(super) fn after(
        call: &Call,
        read: V3Header,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> Result<Self, Status> {
        let mut stream = call.node().watch_stream();
        for (id, keys) in (0..).zip(ranges) {
            let watch = Watch {
                keys,
                start_revision: read.revision + 1,
                ..Watch::default()
            };
            stream.create(id, watch).map_err(from_request)?;
        }
        Ok(Self(stream))
    }

    /// The next events, or `None` if some were lost and the caller must read again.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<WatchEvent>>, Status> {
        loop {
            return match self.0.next().await.ok_or_else(stopped)?.1 {
                WatchUpdate::Created { .. } | WatchUpdate::Progress { .. } => continue,
                WatchUpdate::Events(batch) => Ok(Some(batch.events().collect())),
                WatchUpdate::Ended(EndReason::Stopping) => Err(stopped()),
                WatchUpdate::Ended(EndReason::Busy) => Err(from_request(RequestError::Busy)),
                WatchUpdate::Ended(_) | WatchUpdate::Compacted { .. } => Ok(None),
            };
        }
    }
}
