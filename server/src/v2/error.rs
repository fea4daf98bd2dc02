//! The error documents of the keys API.

use http::StatusCode;
use quorate_core::store::{Path, Refusal, StoreError};
use quorate_core::{RequestError, V2Index};

use super::json;
use crate::admission::Stopped;
use crate::auth::authorize::{DENIED, Denied};
use crate::auth::passwords::PasswordError;
use crate::http::body_reader::BodyError;
use crate::usage::rule_label;

/// An etcd v2 error code. Clients rely on the number, which determines the message and the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    /// 100: the key does not exist.
    KeyNotFound,
    /// 101: `prevValue` or `prevIndex` does not match.
    CompareFailed,
    /// 102: the operation needs a key, but the path is a directory.
    NotAFile,
    /// 104: the operation needs a directory, but the path is a key.
    NotADirectory,
    /// 105: the key already exists.
    KeyExists,
    /// 107: the root directory cannot be changed.
    RootIsReadOnly,
    /// 108: the directory is not empty.
    NotEmpty,
    /// 110: the credentials are missing or insufficient.
    Unauthorized,
    /// 201: `prevValue` is empty.
    PrevValueRequired,
    /// 202: `ttl` is not a number.
    TtlIsNoNumber,
    /// 203: an index is not a number.
    IndexIsNoNumber,
    /// 209: a parameter is invalid.
    InvalidField,
    /// 210: the form or query is malformed.
    InvalidForm,
    /// 211: a refresh has a value.
    RefreshValue,
    /// 212: a refresh has no TTL.
    RefreshTtlRequired,
    /// 300: the cluster could not process the request.
    RaftInternal,
    /// 300, with a distinct HTTP status that tells the client to retry.
    Busy,
    /// 400: the server has ended the watch.
    WatcherCleared,
    /// 401: the requested events are no longer in history.
    EventIndexCleared,
}

impl Code {
    /// The `errorCode` field.
    #[must_use]
    pub(crate) const fn number(self) -> u64 {
        self.entry().0
    }

    /// The `message` field.
    #[must_use]
    pub(crate) const fn message(self) -> &'static str {
        self.entry().2
    }

    /// The HTTP status of a document with this code.
    #[must_use]
    pub(crate) const fn status(self) -> StatusCode {
        self.entry().1
    }

    const fn entry(self) -> (u64, StatusCode, &'static str) {
        const BAD: StatusCode = StatusCode::BAD_REQUEST;
        match self {
            Self::KeyNotFound => (100, StatusCode::NOT_FOUND, "Key not found"),
            Self::CompareFailed => (101, StatusCode::PRECONDITION_FAILED, "Compare failed"),
            Self::NotAFile => (102, StatusCode::FORBIDDEN, "Not a file"),
            Self::NotADirectory => (104, BAD, "Not a directory"),
            Self::KeyExists => (105, StatusCode::PRECONDITION_FAILED, "Key already exists"),
            Self::RootIsReadOnly => (107, BAD, "Root is read only"),
            Self::NotEmpty => (108, StatusCode::FORBIDDEN, "Directory not empty"),
            Self::Unauthorized => (
                110,
                StatusCode::UNAUTHORIZED,
                "The request requires user authentication",
            ),
            Self::PrevValueRequired => (201, BAD, "PrevValue is Required in POST form"),
            Self::TtlIsNoNumber => (202, BAD, "The given TTL in POST form is not a number"),
            Self::IndexIsNoNumber => (203, BAD, "The given index in POST form is not a number"),
            Self::InvalidField => (209, BAD, "Invalid field"),
            Self::InvalidForm => (210, BAD, "Invalid POST form"),
            Self::RefreshValue => (211, BAD, "Value provided on refresh"),
            Self::RefreshTtlRequired => (212, BAD, "A TTL must be provided on refresh"),
            Self::RaftInternal => (
                300,
                StatusCode::INTERNAL_SERVER_ERROR,
                "Raft Internal Error",
            ),
            Self::Busy => (300, StatusCode::SERVICE_UNAVAILABLE, "Raft Internal Error"),
            Self::WatcherCleared => (400, BAD, "watcher is cleared due to etcd recovery"),
            Self::EventIndexCleared => (
                401,
                BAD,
                "The event in requested index is outdated and cleared",
            ),
        }
    }
}

/// An error of the keys API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The error code.
    pub(crate) code: Code,
    /// The details, omitted from the document if empty. Bytes, because they may quote raw values.
    pub(crate) cause: Vec<u8>,
    /// The store's index, or zero if the request did not reach the store.
    pub(crate) index: V2Index,
}

impl Error {
    /// An error for a request that did not reach the store.
    #[must_use]
    pub(crate) fn new(code: Code, cause: impl Into<Vec<u8>>) -> Self {
        Self {
            code,
            cause: cause.into(),
            index: V2Index::ZERO,
        }
    }

    /// The error for a path that exceeds the limits on depth or length.
    #[must_use]
    pub(crate) fn path_too_long() -> Self {
        let cause = format!(
            "a path may have at most {} components and {} bytes, and their product may be at most \
             {}",
            Path::NAMES_MAX,
            Path::BYTES_MAX,
            Path::WAY_MAX
        );
        Self::new(Code::InvalidField, cause)
    }

    /// Converts an error from the store.
    #[must_use]
    pub(crate) fn refused(error: &StoreError) -> Self {
        let (code, cause) = match &error.reason {
            Refusal::NotFound(path) => (Code::KeyNotFound, path.to_vec()),
            Refusal::CompareFailed { value, modified } => {
                let value = value.as_ref().map(|(given, actual)| (&**given, &**actual));
                (Code::CompareFailed, mismatch(value, *modified))
            }
            Refusal::NotAKey(path) => (
                Code::NotAFile,
                path.as_ref().map(|path| path.to_vec()).unwrap_or_default(),
            ),
            Refusal::NotADirectory(path) => (Code::NotADirectory, path.to_vec()),
            Refusal::Exists(path) => (Code::KeyExists, path.to_vec()),
            Refusal::RootIsReadOnly => (Code::RootIsReadOnly, b"/".to_vec()),
            Refusal::NotEmpty(path) => (Code::NotEmpty, path.to_vec()),
            Refusal::Expired | Refusal::Membership(_) => {
                (Code::RaftInternal, format!("quorate: {error}").into_bytes())
            }
            Refusal::TooLong(_) => (Code::InvalidField, Self::path_too_long().cause),
            Refusal::QuotaExceeded { .. } => {
                let cause = format!("quorate: {error}; delete keys or raise --quota-backend-bytes");
                (Code::Busy, cause.into_bytes())
            }
            Refusal::AuthChanged | Refusal::Unreadable(_) => {
                (Code::Busy, format!("quorate: {error}").into_bytes())
            }
        };
        Self {
            code,
            cause,
            index: error.revision,
        }
    }

    /// The error for a watch that starts before the oldest retained event.
    #[must_use]
    pub(crate) fn cleared(oldest: V2Index, requested: V2Index, index: V2Index) -> Self {
        Self {
            code: Code::EventIndexCleared,
            cause: format!("the requested history has been cleared [{oldest}/{requested}]").into(),
            index,
        }
    }

    /// Encodes the error as JSON, with a trailing newline.
    #[must_use]
    pub fn document(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128 + self.cause.len());
        json::error(
            &mut out,
            self.code.number(),
            self.code.message(),
            &self.cause,
            self.index,
        );
        out
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Store { error, .. } => Self::refused(&error),
            RequestError::Busy => Self::new(Code::Busy, "quorate: too busy"),
            RequestError::DiskFull => Self::new(
                Code::Busy,
                "quorate: the disk is full: free some space or try another member",
            ),
            RequestError::NotLeader { .. } | RequestError::Dropped => {
                Self::new(Code::RaftInternal, "etcdserver: request timed out")
            }
            RequestError::Stopping => Self::new(Code::RaftInternal, "etcdserver: server stopped"),
        }
    }
}

impl From<Stopped> for Error {
    fn from(stopped: Stopped) -> Self {
        let (limit, rule) = match stopped {
            Stopped::Quota(rule) => ("quota", rule),
            Stopped::Rate(rule) => ("rate", rule),
            Stopped::Request(error) => return error.into(),
        };
        let cause = format!("quorate: the {limit} of {} is exceeded", rule_label(&rule));
        Self::new(Code::Busy, cause)
    }
}

impl From<Denied> for Error {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Credentials => Self::new(Code::Unauthorized, DENIED),
            Denied::Busy => Self::new(Code::Busy, PasswordError::Busy.to_string()),
        }
    }
}

impl From<BodyError> for Error {
    fn from(error: BodyError) -> Self {
        let code = match error {
            BodyError::TooLarge | BodyError::Slow | BodyError::Broken => Code::InvalidForm,
            BodyError::Busy => Code::Busy,
        };
        Self::new(code, error.to_string())
    }
}

/// etcd's cause for a failed comparison: the values (unescaped), then the indexes.
fn mismatch(value: Option<(&[u8], &[u8])>, modified: Option<(V2Index, V2Index)>) -> Vec<u8> {
    let mut cause = Vec::new();
    if let Some((given, actual)) = value {
        cause = [b"[", given, b" != ", actual, b"]"].concat();
    }
    if let Some((given, actual)) = modified {
        if !cause.is_empty() {
            cause.push(b' ');
        }
        cause.extend_from_slice(format!("[{given} != {actual}]").as_bytes());
    }
    cause
}

#[cfg(test)]
mod tests {
    use quorate_core::store::{Path, Value};

    use super::*;

    fn check(reason: Refusal, status: u16, document: &str) {
        let error = Error::refused(&StoreError {
            reason,
            revision: V2Index(7),
        });
        assert_eq!(error.code.status(), status);
        assert_eq!(
            String::from_utf8(error.document()).unwrap(),
            format!("{document}\n")
        );
    }

    #[test]
    fn refusals_have_etcds_codes_messages_and_causes() {
        let path = || Path::new(b"/a/x").unwrap();
        check(
            Refusal::NotFound(path()),
            404,
            r#"{"errorCode":100,"message":"Key not found","cause":"/a/x","index":7}"#,
        );
        check(
            Refusal::NotAKey(None),
            403,
            r#"{"errorCode":102,"message":"Not a file","index":7}"#,
        );
        check(
            Refusal::RootIsReadOnly,
            400,
            r#"{"errorCode":107,"message":"Root is read only","cause":"/","index":7}"#,
        );
        check(
            Refusal::CompareFailed {
                value: Some((Value::from("zz"), Value::from("<1>"))),
                modified: Some((V2Index(3), V2Index(4))),
            },
            412,
            concat!(
                r#"{"errorCode":101,"message":"Compare failed","#,
                r#""cause":"[zz != \u003c1\u003e] [3 != 4]","index":7}"#
            ),
        );
    }

    #[test]
    fn a_cleared_watch_reports_the_oldest_and_the_requested_index() {
        let error = Error::cleared(V2Index(12), V2Index(3), V2Index(1011));
        assert_eq!(
            String::from_utf8(error.document()).unwrap(),
            concat!(
                r#"{"errorCode":401,"message":"The event in requested index is outdated and "#,
                r#"cleared","cause":"the requested history has been cleared [12/3]","index":1011}"#,
                "\n"
            )
        );
    }
}
