//! Generates the users, roles and requests of restricted clients.
//!
//! The keys and the permitted ranges are few, and they nest and adjoin, so that about half of the
//! requests are allowed. A repeated entry in a list is picked more often.

use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::session::{Renewal, WatchOptions};
use quorate_core::store::v3::{self, KeyRange, Op, Request, Txn, Watch};
use quorate_core::store::{
    Auth, AuthEdit, Compare, Consistency, Content, Delete, Filter, Grant, Operation, Path,
    Permissions, Query, Role, Scope, User, Value, When,
};

use crate::check::session::{Intent, Login, StreamRequest};
use crate::make;
use crate::rng::Draw;

/// The user that has the root role throughout a run.
pub(crate) const ADMIN: &str = "admin";
/// The names of locks and elections. One is a prefix of the other, but their keys do not overlap.
pub(crate) const QUEUES: [&str; 4] = ["/app/lock", "/app/lock", "/app/lock", "/app/lock0"];
pub(crate) const LEASES: [i64; 2] = [7_001, 7_002];

const USERS: [&str; 2] = ["alice", "bob"];
const ROLES: [&str; 3] = ["one", "two", "guest"];
const PATHS: [&str; 8] = [
    "/app", "/app", "/app/a", "/app/a", "/app/b", "/app/b/c", "/key", "/key/k",
];
/// The key and range end of v3 grants and requests.
const RANGES: [(&str, &str); 13] = [
    ("/app/", "/app0"),
    ("/app/", "/app0"),
    ("/app/", "/app/b"),
    ("/app/b", "/app0"),
    ("/app/a", "/app/b/c"),
    ("/app/b/", "/app/b0"),
    ("/app", ""),
    ("/app/a", ""),
    ("/key", ""),
    ("/key/", "/key0"),
    ("/app", "/key0"),
    ("/key", "\0"),
    ("\0", "\0"),
];
/// Pairs of these give every other shape of range, including empty and inverted ones.
const BOUNDS: [&str; 12] = [
    "\0", "\0", "/app", "/app\0", "/app/", "/app/a", "/app/a\0", "/app/b", "/app0", "/app0\0",
    "/key", "/key0",
];
const PATTERNS: [&str; 10] = [
    "/app/*", "/app", "/app", "/app/", "/app/a", "/app/b", "/app/b*", "/key", "*", "key*",
];

fn up_to<T>(draw: &mut Draw, count_max: u64, mut generate: impl FnMut(&mut Draw) -> T) -> Vec<T> {
    (0..draw.between(0, count_max))
        .map(|_| generate(draw))
        .collect()
}

fn user(name: &str, password: &str, roles: &[&str]) -> AuthEdit {
    let user = User {
        password: password.to_owned(),
        roles: Some(roles.iter().map(|&role| role.to_owned()).collect()),
    };
    AuthEdit::User(name.to_owned(), Some(user))
}

fn role(name: &str, draw: &mut Draw) -> [AuthEdit; 2] {
    let patterns = |draw: &mut Draw| Some(up_to(draw, 1, |it| (*it.pick(&PATTERNS)).to_owned()));
    let (read, write) = (patterns(draw), patterns(draw));
    let grants = up_to(draw, 4, |draw| {
        let (key, end) = draw.pick(&RANGES);
        let (read, write) = *draw.pick(&[(true, true), (true, true), (true, false), (false, true)]);
        Grant::new(key.as_bytes(), end.as_bytes(), read, write)
    });
    [
        AuthEdit::Role(name.to_owned(), Some(Role { read, write })),
        AuthEdit::Grants(name.to_owned(), grants),
    ]
}

pub(crate) fn setup(draw: &mut Draw) -> Vec<AuthEdit> {
    let mut edits = vec![
        user(ADMIN, "", &["root"]),
        user(USERS[0], "first", &ROLES[..2]),
        user(USERS[1], "first", &ROLES[..1]),
        AuthEdit::Enabled(true),
    ];
    edits.extend(ROLES.into_iter().flat_map(|name| role(name, draw)));
    edits
}

/// The edit of an etcdctl command. It creates users and roles empty, and extends them afterwards,
/// so nothing would replace what a deleted one of that name has left behind.
fn etcdctl_edit(auth: &Auth, draw: &mut Draw) -> Vec<AuthEdit> {
    if let Some(name) = ROLES.iter().find(|it| !auth.roles().contains_key(**it)) {
        return vec![AuthEdit::Role((*name).to_owned(), Some(Role::default()))];
    }
    if let Some(name) = USERS.iter().find(|it| !auth.users().contains_key(**it)) {
        return vec![user(name, "first", &[])];
    }
    let (name, role) = (*draw.pick(&USERS), *draw.pick(&ROLES[..2]));
    let with_roles = |name: &str, change: &dyn Fn(&mut Vec<String>)| {
        let mut user = User::clone(&auth.users()[name]);
        change(user.roles.get_or_insert_default());
        AuthEdit::User(name.to_owned(), Some(user))
    };
    let revoke = |name: &str| with_roles(name, &|roles| roles.retain(|it| it != role));
    match draw.weighted(&[3, 3, 1, 2, 1]) {
        0 => {
            let ((key, end), mut grants) = (draw.pick(&RANGES), auth.grants(role).to_vec());
            grants.retain(|it| !it.has_range(key.as_bytes(), end.as_bytes()));
            grants.push(Grant::new(key.as_bytes(), end.as_bytes(), true, true));
            vec![AuthEdit::Grants(role.to_owned(), grants)]
        }
        1 => vec![with_roles(name, &|roles| {
            roles.retain(|it| it != role);
            roles.push(role.to_owned());
        })],
        2 => vec![revoke(name)],
        3 => {
            let deletion = AuthEdit::Role(role.to_owned(), None);
            USERS.into_iter().map(revoke).chain([deletion]).collect()
        }
        _ => vec![AuthEdit::User(name.to_owned(), None)],
    }
}

pub(crate) fn edit(auth: &Auth, draw: &mut Draw) -> Vec<AuthEdit> {
    if draw.percent(40) {
        return etcdctl_edit(auth, draw);
    }
    let (name, role_name) = (
        *draw.pick(&USERS),
        *draw.pick(&["one", "one", "two", "guest"]),
    );
    let roles: [&[&str]; 5] = [&ROLES[..2], &ROLES[..2], &ROLES[..1], &[], &["root"]];
    vec![match draw.weighted(&[24, 12, 4, 2, 2, 3, 1]) {
        0 => return role(role_name, draw).into(),
        1 => user(name, "first", roles[draw.index(roles.len())]),
        2 => user(name, "second", &ROLES[..2]),
        3 => AuthEdit::User(name.to_owned(), None),
        4 => AuthEdit::Role(role_name.to_owned(), None),
        5 => AuthEdit::GuestAccess(draw.percent(60)),
        _ => AuthEdit::Enabled(false),
    }]
}

/// The administrator in `admin_percent` of the cases, and otherwise mostly a valid password.
pub(crate) fn login(auth: &Auth, admin_percent: u64, draw: &mut Draw) -> Login {
    let name = *draw.pick(&USERS);
    let password = auth.users().get(name).map_or("first", |it| &it.password);
    let choice = draw.weighted(&[76, 4, 10, 2, 8]);
    if draw.percent(admin_percent) {
        return Login::Certificate(ADMIN);
    }
    match choice {
        0 => Login::Password(name, password.to_owned()),
        1 => Login::Password(name, "second".to_owned()),
        2 => Login::Certificate(name),
        3 => Login::Certificate("nobody"),
        _ => Login::Anonymous,
    }
}

fn range(draw: &mut Draw) -> KeyRange {
    let (key, end) = match draw.weighted(&[8, 8, 4]) {
        0 => (*draw.pick(&PATHS), ""),
        1 => *draw.pick(&RANGES),
        _ => (*draw.pick(&BOUNDS), *draw.pick(&BOUNDS)),
    };
    KeyRange::new(key.as_bytes(), end.as_bytes())
}

/// A write by the administrator. Some attach a key that few may write to a shared lease, and some
/// create a v2 key that a v3 put could hide.
pub(crate) fn admin_write(value: &Value, draw: &mut Draw) -> Intent {
    let op = match draw.weighted(&[5, 2, 3]) {
        0 => put(value, draw),
        1 => Op::Put(v3::Put {
            key: "/secret".into(),
            lease: LEASES[0],
            ..v3::Put::default()
        }),
        _ => {
            let name = *draw.pick(&["/key", "/key", "/app/b", "/app"]);
            let put = make::set(make::path(name), value.clone());
            return Intent::Write(name.into(), put, None);
        }
    };
    Intent::Call(Request::Kv(op))
}

fn put(value: &Value, draw: &mut Draw) -> Op {
    Op::Put(v3::Put {
        key: (*draw.pick(&PATHS)).into(),
        value: value.clone(),
        lease: if draw.percent(45) {
            *draw.pick(&LEASES)
        } else {
            0
        },
        prev_kv: draw.percent(25),
        ..v3::Put::default()
    })
}

fn op(value: &Value, depth: u32, draw: &mut Draw) -> Op {
    match draw.weighted(&[4, 5, 2, if depth < 2 { 6 >> depth } else { 0 }]) {
        0 => Op::Range(v3::Range {
            serializable: draw.percent(20),
            ..range(draw).into()
        }),
        1 => put(value, draw),
        2 => Op::Delete(v3::Delete {
            keys: range(draw),
            prev_kv: draw.percent(40),
        }),
        _ => Op::Txn(Txn {
            compare: up_to(draw, 1, |draw| v3::Compare {
                keys: range(draw),
                relation: v3::Relation::Greater,
                target: v3::Target::Version(0),
            }),
            success: up_to(draw, 1, |draw| op(value, depth + 1, draw)),
            failure: vec![op(value, depth + 1, draw)],
        }),
    }
}

/// About half of the requests are writes that `permissions` allow, so that the checks on the stored
/// keys decide the outcome. `value` is unique in the run.
pub(crate) fn call(value: &Value, permissions: Permissions<'_>, draw: &mut Draw) -> Intent {
    let tries = if draw.percent(45) { 12 } else { 0 };
    let mut requests = (0..tries).map(|_| Request::Kv(op(value, 0, draw)));
    if let Some(write) = requests.find(|it| it.is_write() && permissions.allows(it)) {
        return Intent::Call(write);
    }
    let id = *draw.pick(&LEASES);
    Intent::Call(match draw.weighted(&[34, 2, 3, 3, 3, 1, 1]) {
        0 => Request::Kv(op(value, 0, draw)),
        1 => Request::Revoke(id),
        2 => Renewal::new(vec![id, *draw.pick(&LEASES)]).request(),
        3 => Request::TimeToLive {
            id,
            keys: draw.percent(80),
        },
        4 => Request::Leases,
        5 => Request::Compact(1),
        _ => Request::HashKv(0),
    })
}

/// A path as the client writes it, sometimes with a trailing slash, and in clean form.
fn path(draw: &mut Draw) -> (Value, Path) {
    let name = *draw.pick(&PATHS);
    let raw_path = format!("{name}{}", if draw.one_in(5) { "/" } else { "" });
    (
        raw_path.as_str().into(),
        Path::new(name.as_bytes()).expect("a clean path"),
    )
}

pub(crate) fn read(draw: &mut Draw) -> Intent {
    let (raw_path, path) = path(draw);
    let at_least = V2Index::ZERO;
    let query = Query {
        path,
        recursive: draw.percent(30),
        consistency: if draw.percent(15) {
            Consistency::Local { at_least }
        } else {
            Consistency::Linearizable
        },
    };
    Intent::Read(raw_path, query)
}

pub(crate) fn watch(draw: &mut Draw) -> Intent {
    let ((raw_path, path), recursive) = (path(draw), draw.percent(55));
    Intent::Watch(raw_path, Filter { path, recursive })
}

/// A v2 write in one of the forms that the server produces, and its path as the client wrote it.
pub(crate) fn write(value: &Value, draw: &mut Draw) -> (Value, Operation) {
    let (raw_path, path) = path(draw);
    let ttl = draw
        .percent(45)
        .then(|| Duration::from_secs(draw.between(2, 9)));
    let compare = Compare {
        value: Some("other".into()),
        modified: None,
    };
    let text = Content::Value(value.clone());
    let (content, when) = match draw.weighted(&[6, 2, 1, 3, 2, 1, 1, 2, 4]) {
        0 => (text, When::Always),
        1 => (Content::Directory, When::Always),
        2 => (Content::Directory, When::Missing),
        3 => (Content::Kept, When::Exists),
        4 => (Content::Value(Value::default()), When::Exists),
        5 => (text, When::Exists),
        6 => (text, When::Matches(compare)),
        7 => {
            let (directory, value) = (path, draw.percent(50).then(|| value.clone()));
            return (raw_path, make::append(directory, value, ttl));
        }
        _ => {
            let scopes = [
                Scope::Key,
                Scope::Tree,
                Scope::Tree,
                Scope::Matches(compare),
            ];
            let scope = draw.pick(&scopes).clone();
            return (raw_path, Operation::Delete(Delete { path, scope }));
        }
    };
    (raw_path, make::put(path, content, when, ttl))
}

pub(crate) fn stream_request(revision: i64, draw: &mut Draw) -> StreamRequest {
    match draw.weighted(&[9, 4, 4, 3]) {
        0 => {} // A new watch, which is generated below.
        1 => return StreamRequest::Cancel(draw.below(5).cast_signed()),
        2 => return StreamRequest::Progress,
        _ => return StreamRequest::Timer,
    }
    let start = match draw.weighted(&[10, 9, 1]) {
        0 => 0,
        1 => (revision - draw.skewed(40).cast_signed()).max(1),
        _ => revision + 4,
    };
    let filter = Watch {
        keys: if draw.one_in(8) {
            KeyRange::new(b"/app/b", b"/app/a")
        } else {
            range(draw)
        },
        start_revision: start,
        no_put: draw.one_in(10),
        no_delete: draw.one_in(10),
    };
    let options = WatchOptions {
        id: *draw.pick(&[0, 0, 0, 0, 0, 0, 1, 1, 2, 3, -1]),
        prev_kv: draw.percent(50),
        progress_notify: draw.percent(50),
        ..WatchOptions::default()
    };
    StreamRequest::Create(filter, options)
}
