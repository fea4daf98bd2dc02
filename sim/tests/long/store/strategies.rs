//! Generates random v2 commands. Names, values and IDs come from small sets, so that commands often
//! concern the same keys and requests.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_core::store::{
    Append, AuthEdit, ClientRequest, Command, Compare, Content, Delete, Operation, Path, Put, Role,
    Scope, Settings, User, Value, When,
};
use quorate_core::{Duration, Index, V2Index};

/// One segment of a path. `_h` is hidden, and `!` sorts before the slash.
pub(super) fn names() -> impl Strategy<Value = &'static str> {
    select(vec!["a", "b", "ab", "_h", "a!"])
}

pub(super) fn path() -> impl Strategy<Value = Path> {
    let below_root = vec(names(), 1..4).prop_map(|names| {
        let start = Path::root();
        names
            .iter()
            .fold(start, |path, name| path.child(name.as_bytes()))
    });
    prop_oneof![1 => Just(Path::root()), 30 => below_root]
}

fn value() -> impl Strategy<Value = Value> {
    select(vec!["", "x", "y"]).prop_map(Value::from)
}

fn ttl() -> impl Strategy<Value = Option<Duration>> {
    let granted =
        select(vec![0, 1, 2, 5, 5]).prop_map(|seconds| Some(Duration::from_secs(seconds)));
    prop_oneof![2 => Just(None), 1 => granted]
}

fn compare() -> impl Strategy<Value = Compare> {
    let modified = proptest::option::of((1_u64..40).prop_map(V2Index));
    (proptest::option::of(value()), modified)
        .prop_map(|(value, modified)| Compare { value, modified })
}

fn put() -> impl Strategy<Value = Put> {
    let content = prop_oneof![
        4 => value().prop_map(Content::Value),
        1 => Just(Content::Directory),
        2 => Just(Content::Kept),
    ];
    let when = prop_oneof![
        4 => Just(When::Always),
        2 => Just(When::Missing),
        3 => Just(When::Exists),
        2 => compare().prop_map(When::Matches),
    ];
    (path(), content, when, ttl()).prop_map(|(path, content, when, ttl)| Put {
        path,
        content,
        when,
        ttl,
    })
}

fn delete() -> impl Strategy<Value = Delete> {
    let scope = prop_oneof![
        Just(Scope::Key),
        Just(Scope::EmptyDirectory),
        Just(Scope::Tree),
        compare().prop_map(Scope::Matches),
    ];
    (path(), scope).prop_map(|(path, scope)| Delete { path, scope })
}

fn settings() -> impl Strategy<Value = Settings> {
    let events = select(vec![0, 3, 20]);
    let slice = select(vec![1, 300, 1500]);
    let request_age = select(vec![3, 600]).prop_map(Duration::from_secs);
    (events, slice, request_age, select(vec![0, 2, 100])).prop_map(
        |(history_events, slice_bytes, request_age, requests_max)| Settings {
            history_events,
            slice_bytes,
            request_age,
            requests_max,
            ..Settings::default()
        },
    )
}

fn auth_edit() -> impl Strategy<Value = AuthEdit> {
    let name = || select(vec!["a", "b", "ü"]).prop_map(String::from);
    let names = || proptest::option::of(vec(name(), 0..3));
    let user = (name(), names()).prop_map(|(password, roles)| User { password, roles });
    let role = (names(), names()).prop_map(|(read, write)| Role { read, write });
    prop_oneof![
        any::<bool>().prop_map(AuthEdit::Enabled),
        (name(), proptest::option::of(user)).prop_map(|(name, user)| AuthEdit::User(name, user)),
        (name(), proptest::option::of(role)).prop_map(|(name, role)| AuthEdit::Role(name, role)),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let append = (path(), proptest::option::of(value()), ttl());
    let append = append.prop_map(|(directory, value, ttl)| Append {
        directory,
        value,
        ttl,
    });
    prop_oneof![
        20 => put().prop_map(Operation::Put),
        8 => delete().prop_map(Operation::Delete),
        3 => append.prop_map(Operation::Append),
        1 => settings().prop_map(Operation::Configure),
        2 => vec(auth_edit(), 0..4).prop_map(Operation::Authorize),
    ]
}

fn request_id() -> impl Strategy<Value = Option<ClientRequest>> {
    let opaque = select(vec!["p", "q"]).prop_map(|id| ClientRequest::Opaque(Value::from(id)));
    let forwarded = (select(vec!["p", "q"]), 0..200_u64).prop_map(|(id, since)| {
        let (id, since) = (Value::from(id), Index(since));
        ClientRequest::Passed { id, since }
    });
    let numbered = (0..2_u64, 0..6_u64, 0..7_u64).prop_map(|(client, sequence, acked)| {
        ClientRequest::Numbered {
            client,
            sequence,
            acked,
        }
    });
    prop_oneof![
        6 => Just(None),
        1 => opaque.prop_map(Some),
        1 => forwarded.prop_map(Some),
        2 => numbered.prop_map(Some),
    ]
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    (request_id(), operation()).prop_map(|(client, operation)| Command {
        client,
        admitted: None,
        operation,
    })
}
