//! The gRPC errors that etcd's clients match.

use tonic::Code;

/// A code, and the text after etcd's prefix.
pub(crate) type Error<'a> = (Code, &'a str);

pub(crate) const COMPACTED: Error<'_> = (
    Code::OutOfRange,
    "mvcc: required revision has been compacted",
);
pub(crate) const DUPLICATE_KEY: Error<'_> =
    (Code::InvalidArgument, "duplicate key given in txn request");
pub(crate) const EMPTY_KEY: Error<'_> = (Code::InvalidArgument, "key is not provided");
pub(crate) const EMPTY_USER: Error<'_> = (Code::InvalidArgument, "user name is empty");
pub(crate) const FUTURE_REVISION: Error<'_> = (
    Code::OutOfRange,
    "mvcc: required revision is a future revision",
);
pub(crate) const INVALID_SORT: Error<'_> = (Code::InvalidArgument, "invalid sort option");
pub(crate) const INVALID_TOKEN: Error<'_> = (Code::Unauthenticated, "invalid auth token");
pub(crate) const LEASE_EXISTS: Error<'_> = (Code::FailedPrecondition, "lease already exists");
pub(crate) const NO_LEADER: Error<'_> = (Code::Unavailable, "no leader");
pub(crate) const NO_SPACE: Error<'_> = (Code::ResourceExhausted, "mvcc: database space exceeded");
pub(crate) const PERMISSION_DENIED: Error<'_> = (Code::PermissionDenied, "permission denied");
pub(crate) const SERVER_STOPPED: Error<'_> = (Code::Unavailable, "server stopped");
pub(crate) const TIMED_OUT: Error<'_> = (Code::Unavailable, "request timed out");
pub(crate) const TOO_LARGE: Error<'_> = (Code::InvalidArgument, "request is too large");
pub(crate) const TOO_MANY_OPS: Error<'_> =
    (Code::InvalidArgument, "too many operations in txn request");
pub(crate) const TOO_MANY_REQUESTS: Error<'_> = (Code::ResourceExhausted, "too many requests");
pub(crate) const TOO_MANY_STREAMS: Error<'_> = (Code::Unavailable, "too many requests");
