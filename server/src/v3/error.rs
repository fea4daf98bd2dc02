//! etcd's gRPC errors. Clients match their exact text.

use quorate_core::RequestError;
use quorate_core::store::{Refusal, Unreadable, v3};
use quorate_runtime::V3Error;
use tonic::{Code, Status};

use crate::admission::{Limit, Record, Refused};

pub(super) fn etcd(code: Code, message: &str) -> Status {
    Status::new(code, format!("etcdserver: {message}"))
}

pub(super) fn invalid(message: &str) -> Status {
    etcd(Code::InvalidArgument, message)
}

pub(super) fn precondition(message: &str) -> Status {
    etcd(Code::FailedPrecondition, message)
}

pub(super) fn no_leader() -> Status {
    etcd(Code::Unavailable, "no leader")
}

pub(super) fn stopped() -> Status {
    etcd(Code::Unavailable, "server stopped")
}

pub(super) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// A message exceeds the transport's limit. `size` is unknown if it was not read to its end.
pub(super) fn oversized(size: Option<usize>, limit: usize) -> Status {
    let size = size.map(|size| format!("{size} vs. ")).unwrap_or_default();
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({size}{limit})"
    ))
}

fn no_space() -> Status {
    etcd(Code::ResourceExhausted, "mvcc: database space exceeded")
}

/// Clients recognize etcd's text for overload, so the limit is named in a header instead.
impl From<Refused> for Status {
    fn from(_: Refused) -> Self {
        from_request(RequestError::Busy)
    }
}

/// Attributes a refusal for overload to the member's queues, unless another limit has claimed it.
pub(super) fn report_overload(record: &Record, status: &Status) {
    if record.limit().is_none() && status.message() == from_request(RequestError::Busy).message() {
        record.refuse(Limit::Pending);
    }
}

pub(super) fn from_request(error: RequestError) -> Status {
    match error {
        RequestError::NotLeader { .. } => no_leader(),
        RequestError::Busy => etcd(Code::ResourceExhausted, "too many requests"),
        RequestError::DiskFull => no_space(),
        RequestError::Dropped => etcd(Code::Unavailable, "request timed out"),
        RequestError::Stopping => stopped(),
        RequestError::Store { error, .. }
            if matches!(error.reason, Refusal::QuotaExceeded { .. }) =>
        {
            no_space()
        }
        RequestError::Store { error, .. } if matches!(error.reason, Refusal::Unreadable(_)) => {
            etcd(Code::Unavailable, &error.to_string())
        }
        RequestError::Store { error, .. } => etcd(Code::Unknown, &error.to_string()),
    }
}

pub(super) fn from_v3(error: V3Error) -> Status {
    match error {
        V3Error::Rejected(error) => rejected(error),
        V3Error::Request(error) => from_request(error),
        V3Error::Unreadable(error) => unreadable(error),
    }
}

pub(super) fn unreadable(error: Unreadable) -> Status {
    etcd(Code::Unavailable, &error.to_string())
}

pub(super) fn rejected(error: v3::Error) -> Status {
    Status::new(error.code().into(), error.to_string())
}

pub(super) fn unexpected_reply() -> Status {
    Status::internal("the member's reply does not match the request")
}

/// The name of a code as Go prints it.
pub(super) fn code_name(code: Code) -> String {
    if code == Code::Ok {
        "OK".to_owned()
    } else if code == Code::Cancelled {
        "Canceled".to_owned()
    } else {
        format!("{code:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overloaded_member_responds_with_code_8() {
        assert_eq!(from_request(RequestError::Busy).code() as i32, 8);
    }
}
