//! The loads of a greedy client: one for each kind of work that one client can cause in bulk.

use quorate_core::replica::Input;
use quorate_core::session::Renewal;
use quorate_core::store::v3::{self, Call, KeyRange, Op, Request};
use quorate_core::store::{Filter, Operation, Scope};
use quorate_core::{RequestId, V2Index, WatchId};

use crate::make::{self, command};
use crate::world::drills::requests::{USER, call, compare, put, restrict_user};

const SIZE: u64 = 1_000;
const HOT_PUTS: u64 = 30;
const LEASE: i64 = 1;
const STREAM: u64 = 1;

#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    HotKey(Api),
    DeleteWatchedKeys(Api),
    /// One key fewer than a v3 delete needs to detach its range, so that it removes each in turn.
    DeleteKeyByKey,
    ResumeWatches(Api),
    CloseStream,
    Writes,
    Reads,
    Keepalives,
    RevokeLease,
    Comparisons,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Api {
    V2,
    V3,
}

pub(super) const LOADS: [Load; 13] = [
    Load::HotKey(Api::V2),
    Load::HotKey(Api::V3),
    Load::DeleteWatchedKeys(Api::V2),
    Load::DeleteWatchedKeys(Api::V3),
    Load::DeleteKeyByKey,
    Load::ResumeWatches(Api::V2),
    Load::ResumeWatches(Api::V3),
    Load::CloseStream,
    Load::Writes,
    Load::Reads,
    Load::Keepalives,
    Load::RevokeLease,
    Load::Comparisons,
];

/// The inputs of a load. Each phase arrives at once, after the one before it is complete.
#[derive(Default)]
pub(super) struct Script {
    /// The last phase is the load, and the others prepare it.
    pub(super) phases: Vec<Vec<Input>>,
    /// The events that the client's watches must get.
    pub(super) events: u64,
    /// Whether the member may refuse requests of the last phase.
    pub(super) is_excessive: bool,
    requests: u64,
}

impl Load {
    pub(super) fn script(self) -> Script {
        let mut script = Script::default();
        let hot = |_| "/hot".to_owned();
        let grant = Request::Grant {
            id: LEASE,
            ttl: 600,
        };
        match self {
            Self::HotKey(api) => {
                script.add_watches(api, false, hot);
                script.add_calls(None, (0..HOT_PUTS).map(|_| put("/hot", 0)));
                script.events = SIZE * HOT_PUTS;
            }
            Self::DeleteWatchedKeys(api) => {
                script.add_puts(0);
                script.add_watches(api, false, key);
                match api {
                    Api::V2 => script.add_proposal(make::delete(make::path("/k"), Scope::Tree)),
                    Api::V3 => script.add_calls(None, [Request::Kv(make::v3_delete(all_keys()))]),
                }
                script.events = SIZE;
            }
            Self::DeleteKeyByKey => {
                script.add_puts(0);
                script.add_watches(Api::V3, false, key);
                let all_but_first = KeyRange::new(b"/k/a/1", b"/k0");
                script.add_calls(None, [Request::Kv(make::v3_delete(all_but_first))]);
                script.events = SIZE - 1;
            }
            Self::ResumeWatches(api) => {
                script.add_puts(0);
                script.add_watches(api, true, key);
                script.events = SIZE;
            }
            Self::CloseStream => {
                script.add_watches(Api::V3, false, key);
                let close = Input::CloseStream { stream: STREAM };
                script.phases.push(vec![close]);
            }
            Self::Writes => script.add_puts(0),
            Self::Reads => {
                let read = |n| {
                    Request::Kv(Op::Range(v3::Range {
                        serializable: n % 2 == 0,
                        ..all_keys().into()
                    }))
                };
                script.add_calls(None, (0..SIZE).map(read));
            }
            Self::Keepalives => {
                script.add_calls(None, [grant]);
                script.add_puts(LEASE);
                // For a restricted user, each renewal needs permission on the lease's keys.
                script.add_proposal(restrict_user());
                let renewal = Renewal::new(vec![LEASE]);
                script.add_calls(Some(USER), (0..SIZE / 2).map(|_| renewal.request()));
            }
            Self::RevokeLease => {
                script.add_calls(None, [grant]);
                script.add_puts(LEASE);
                script.add_calls(None, [Request::Revoke(LEASE)]);
            }
            Self::Comparisons => {
                script.add_puts(0);
                let counts = [200].into_iter().chain([6; 40]);
                script.add_calls(None, counts.map(|it| compare(all_keys(), it)));
                script.is_excessive = true;
            }
        }
        script
    }
}

impl Script {
    fn next_request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests)
    }

    fn add_calls(&mut self, user: Option<&str>, requests: impl IntoIterator<Item = Request>) {
        let calls = requests.into_iter().map(|request| {
            let user = user.map(str::to_owned);
            call(self.next_request(), Call { user, request })
        });
        let calls = calls.collect();
        self.phases.push(calls);
    }

    fn add_proposal(&mut self, operation: Operation) {
        let (request, command) = (self.next_request(), command(operation));
        self.phases.push(vec![Input::Propose { request, command }]);
    }

    fn add_puts(&mut self, lease: i64) {
        self.add_calls(None, (0..SIZE).map(|n| put(&key(n), lease)));
    }

    /// Adds a phase that opens a watch on each `key(n)`. With `from_start`, they replay history.
    fn add_watches(&mut self, api: Api, from_start: bool, key: impl Fn(u64) -> String) {
        let watches = (0..SIZE).map(|n| match api {
            Api::V2 => Input::Watch {
                watch: WatchId(n + 1),
                filter: Filter {
                    path: make::path(&key(n)),
                    recursive: false,
                },
                // A new cluster skips the first two indexes.
                since: from_start.then_some(V2Index(3)),
                credit: u32::MAX,
            },
            Api::V3 => watch(STREAM, WatchId(n + 1), &key(n), from_start),
        });
        self.phases.push(watches.collect());
    }
}

pub(super) fn watch(stream: u64, watch: WatchId, key: &str, from_start: bool) -> Input {
    Input::WatchV3 {
        stream,
        watch,
        filter: v3::Watch {
            keys: KeyRange::new(key.as_bytes(), b""),
            start_revision: from_start.into(),
            ..v3::Watch::default()
        },
        credit: u32::MAX,
    }
}

fn key(n: u64) -> String {
    format!("/k/{}/{n}", ["a", "c"][usize::from(n % 2 == 1)])
}

fn all_keys() -> KeyRange {
    KeyRange::new(b"/k/", b"/k0")
}
