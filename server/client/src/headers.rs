//! The headers of the v2 API that the client reads or sets.

use http::HeaderName;

/// The cluster's ID in hexadecimal, in responses about keys, members, users and history.
pub const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// The store's v2 index.
pub const ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
/// How stale a local read may be, in milliseconds: the time since this member last heard from its
/// leader or, as the leader, from a quorum.
pub const AGE_MS: HeaderName = HeaderName::from_static("x-quorate-age-ms");
/// A client's ID for a write. A retry with the same ID gets the first attempt's response.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// A request ID for senders of many writes, such as a proxy: `SESSION:SEQUENCE:ACKED`, in decimal.
/// The session is random, the sequence increases by one, and the cached responses up to `ACKED` may
/// be dropped.
pub const REQUEST: HeaderName = HeaderName::from_static("x-quorate-request");
/// How soon a member that cannot keep up may send the client to other members: `immediate`,
/// `delayed` or `last-resort`. v3 calls can carry it too.
pub const FAILOVER: HeaderName = HeaderName::from_static("x-quorate-failover");
/// Sent by a client that calls `PUT /admin/backup` once it has stored the file. Its download counts
/// as a backup only then.
pub const CONFIRMS_SAVE: &str = "x-quorate-confirms-save";
/// Identifies a member list, for use in a long poll.
pub const MEMBERS_VERSION: &str = "x-quorate-members-version";
/// Marks the member list of a cluster that is in a move, whose advertised URLs may lead to etcd.
pub const MOVING: &str = "x-quorate-moving";
/// Marks the v3 writes that a move replays into its copy. The value is the move's epoch.
pub const MOVE_EPOCH: &str = "x-quorate-move-epoch";
