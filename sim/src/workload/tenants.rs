//! Generates the calls of the tenants, and the quotas and rates that limit them. The prefixes nest,
//! and the limits are so low that several bind at once.

use quorate_core::session::Demand;
use quorate_core::store::v3::{self, Call, KeyRange, Op, Request, Txn};
use quorate_core::store::{
    Allowance, Auth, AuthEdit, Content, Operation, Path, Rule, Subject, Value, When,
};

use super::session::ADMIN;
use crate::make::{self, path};
use crate::rng::Draw;

/// The prefix of the tenants' keys, and the directories that hold them.
pub(crate) const ROOT: &str = "/t/";
pub(crate) const DIRECTORIES: [&str; 3] = ["/t/a", "/t/a/b", "/t/c"];
const PREFIXES: [&str; 4] = [ROOT, "/t/a/", "/t/a/b/", "/t/c/"];
const USERS: [&str; 2] = ["ann", "joe"];

#[derive(Debug)]
pub(crate) struct TenantCall {
    user: &'static str,
    request: TenantRequest,
    /// Its keys, and the prefixes that it lists. A call that is exempt from rates has `None`.
    keys: Option<Vec<String>>,
}

#[derive(Debug)]
enum TenantRequest {
    V3(Request),
    /// A v2 read, or a put of this content.
    V2(Path, Option<Content>),
}

/// The keys that a call has used, none of them twice, and the unique start of its values.
struct Builder<'a> {
    keys: Vec<String>,
    id: u64,
    draw: &'a mut Draw,
}

impl TenantCall {
    pub(crate) fn random(id: u64, draw: &mut Draw) -> Self {
        let user = *draw.pick(&[USERS[0], USERS[0], USERS[1], "sue", "sue", ADMIN]);
        let (directory, keys) = (*draw.pick(&DIRECTORIES), Vec::new());
        let read = |keys: KeyRange| TenantRequest::V3(Request::Kv(Op::Range(keys.into())));
        let (mut it, mut is_exempt) = (Builder { keys, id, draw }, false);
        let request = match it.draw.weighted(&[12, 3, 50, 10, 10, 4, 2, 2]) {
            0 => TenantRequest::V3(Request::Kv(it.op(0))),
            1 => TenantRequest::V2(path(&it.key()), Some(Content::Value(it.value()))),
            2 => read(it.single()),
            3 => {
                it.keys.push(format!("{directory}/"));
                read(KeyRange::of_prefix(it.keys[0].as_bytes()))
            }
            4 => {
                it.keys.push(format!("{directory}/"));
                TenantRequest::V2(path(directory), None)
            }
            // A range that is wider than every prefix.
            5 => read(KeyRange::new(format!("{directory}/").as_bytes(), b"/u")),
            6 => {
                is_exempt = true;
                let keepalives = [Request::KeepAlive(1), Request::Renew(vec![1])];
                TenantRequest::V3(it.draw.pick(&keepalives).clone())
            }
            _ => {
                is_exempt = true;
                TenantRequest::V2(path(&it.key()), Some(Content::Kept))
            }
        };
        Self {
            user,
            request,
            keys: (!is_exempt).then_some(it.keys),
        }
    }

    pub(crate) fn demand(&self, auth: &Auth) -> Demand {
        match &self.request {
            TenantRequest::V3(request) => {
                let is_restricted = auth.is_enabled() && !self.is_root(auth);
                let (user, request) = (is_restricted.then(|| self.user.into()), request.clone());
                let certificate = if is_restricted { USERS[1] } else { self.user };
                Demand::of_call(auth, Some(certificate), &Call { user, request })
            }
            TenantRequest::V2(path, content) => {
                let put = |content| make::put(path.clone(), content, When::Always, None);
                let command = content.clone().map(put).map(make::command);
                Demand::of_path(auth, Some(self.user), path, command.as_ref())
            }
        }
    }

    /// The rules whose rates limit it, according to the manual.
    pub(crate) fn rates(&self, auth: &Auth) -> Vec<Rule> {
        let Some(keys) = self.keys.as_ref().filter(|_| !self.is_root(auth)) else {
            return Vec::new();
        };
        let uses = |prefix: &Value| keys.iter().any(|it| it.as_bytes().starts_with(prefix));
        let applies = |rule: &&Rule| {
            let rate = (rule.allowance.calls_per_second).or(rule.allowance.bytes_per_second);
            rate.is_some() && (rule.user() == Some(self.user) || rule.prefix().is_some_and(uses))
        };
        auth.rules().iter().filter(applies).cloned().collect()
    }

    pub(crate) fn into_write(self) -> Option<Operation> {
        match self.request {
            TenantRequest::V3(request) if request.is_write() && self.keys.is_some() => {
                Some(Operation::V3(Box::new(request.into())))
            }
            TenantRequest::V2(path, Some(Content::Value(value))) => Some(make::set(path, value)),
            TenantRequest::V3(_) | TenantRequest::V2(..) => None,
        }
    }

    fn is_root(&self, auth: &Auth) -> bool {
        auth.is_enabled() && auth.is_root(self.user)
    }
}

impl Builder<'_> {
    fn op(&mut self, depth: u32) -> Op {
        let has_room = depth < 2 && self.keys.len() < 5;
        match (self.draw).weighted(&[8, 3, if has_room { 12 >> (2 * depth) } else { 0 }]) {
            0 => make::v3_put(self.key().as_str().into(), self.value(), 0),
            1 => make::v3_delete(self.single()),
            _ => Op::Txn(Txn {
                compare: vec![v3::Compare {
                    keys: self.single(),
                    relation: v3::Relation::Greater,
                    target: v3::Target::Version(0),
                }],
                success: (0..self.draw.below(3))
                    .map(|_| self.op(depth + 1))
                    .collect(),
                failure: (0..self.draw.below(3))
                    .map(|_| self.op(depth + 1))
                    .collect(),
            }),
        }
    }

    /// One of fifteen keys. A call uses at most thirteen.
    fn key(&mut self) -> String {
        loop {
            let key = format!("{}/{}", self.draw.pick(&DIRECTORIES), self.draw.below(5));
            if !self.keys.contains(&key) {
                self.keys.push(key.clone());
                return key;
            }
        }
    }

    fn single(&mut self) -> KeyRange {
        KeyRange::new(self.key().as_bytes(), b"")
    }

    fn value(&mut self) -> Value {
        let padding = "x".repeat(self.draw.index(120));
        Value::new(format!("t{:x}.{}{padding}", self.id, self.keys.len()).as_bytes())
    }
}

pub(crate) fn rule_edit(auth: &Auth, draw: &mut Draw) -> Option<AuthEdit> {
    let mut allowance = Allowance::default();
    let mut limit = |min, max| draw.percent(55).then(|| draw.between(min, max));
    allowance.calls_per_second = limit(1, 12);
    allowance.bytes_per_second = limit(300, 5_000);
    let quota = (limit(300, 2_500), limit(0, 8));
    let subject = if draw.one_in(4) {
        Subject::User((*draw.pick(&USERS)).into())
    } else {
        (allowance.bytes, allowance.keys) = quota;
        Subject::Prefix((*draw.pick(&PREFIXES)).into())
    };
    let removal = auth.remove_rule(&subject).filter(|_| draw.percent(50));
    removal.or_else(|| auth.set_rule(subject, allowance).ok())
}
