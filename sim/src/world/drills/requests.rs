//! Requests that several drills send.

use quorate_core::RequestId;
use quorate_core::replica::Input;
use quorate_core::store::v3::{Call, Compare, KeyRange, Op, Relation, Request, Target, Txn};
use quorate_core::store::{AuthEdit, Grant, Operation, Role, User, Value};

use crate::make;

pub(super) const USER: &str = "greedy";

pub(super) fn call(request: RequestId, call: impl Into<Call>) -> Input {
    Input::Call {
        request,
        call: call.into(),
        admitted: None,
    }
}

pub(super) fn compare(keys: KeyRange, times: usize) -> Request {
    let compare = Compare {
        keys,
        relation: Relation::Greater,
        target: Target::Version(0),
    };
    Request::Kv(Op::Txn(Txn {
        compare: vec![compare; times],
        success: vec![make::v3_delete(KeyRange::new(b"/missing", b""))],
        failure: Vec::new(),
    }))
}

pub(super) fn put(key: &str, lease: i64) -> Request {
    Request::Kv(make::v3_put(key.into(), Value::default(), lease))
}

/// Enables authentication, and grants [`USER`] two prefixes, but not the keys between them.
pub(super) fn restrict_user() -> Operation {
    let user = User {
        password: String::new(),
        roles: Some(vec![USER.to_owned()]),
    };
    let role = Role {
        read: None,
        write: None,
    };
    let grants = [(b"/k/a/", b"/k/a0"), (b"/k/c/", b"/k/c0")];
    let grants = grants.map(|(key, end)| Grant::new(key, end, true, true));
    Operation::Authorize(vec![
        AuthEdit::User(USER.to_owned(), Some(user)),
        AuthEdit::Role(USER.to_owned(), Some(role)),
        AuthEdit::Grants(USER.to_owned(), grants.to_vec()),
        AuthEdit::Enabled(true),
    ])
}
