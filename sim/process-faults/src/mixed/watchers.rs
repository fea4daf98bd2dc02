//! Watchers of both APIs. When its stream ends, a watcher resumes on its own member or another.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use quorate_core::store::Value;
use quorate_core::store::v3::Watch;
use quorate_harness::blocking::Lines;
use rand::RngExt as _;
use rand::rngs::ChaCha12Rng;
use rand::seq::IndexedRandom as _;

use super::{Mixed, below};
use crate::Result;
use crate::grpc::Update;
use crate::http::RECOVERY_TIMEOUT;
use crate::self_test::SelfTest;

/// How long a watcher waits for data, or before it reconnects.
const POLL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
pub(super) struct Position {
    pub(super) revision: i64,
    pub(super) index: u64,
}

/// Where the watchers stop, once that is known, and when it became known.
#[derive(Default)]
pub(super) struct Goal(OnceLock<(Position, Instant)>);

impl Goal {
    pub(super) fn set(&self, position: Position) {
        self.0.get_or_init(|| (position, Instant::now()));
    }

    /// Whether the watcher must continue: the goal is not known yet, or `is_unreached` holds for
    /// it. Fails if the watcher on `member` stays behind although the cluster is healthy.
    fn should_continue(
        &self,
        member: SocketAddr,
        is_unreached: impl Fn(Position) -> bool,
    ) -> Result<bool> {
        match self.0.get() {
            Some(&(position, _)) if !is_unreached(position) => Ok(false),
            Some((_, since)) if since.elapsed() > RECOVERY_TIMEOUT => {
                Err(format!("a watch on {member} did not catch up in {RECOVERY_TIMEOUT:?}").into())
            }
            Some(_) | None => Ok(true),
        }
    }
}

struct Watcher {
    /// The watch request. Its start revision advances to the next one that the watcher needs.
    filter: Watch,
    requests_progress: bool,
    /// For a self-test: the watcher discards its next event.
    drops_an_event: bool,
}

impl Mixed<'_> {
    /// Each member has one unfiltered watcher. The one with the next `number` has a filter.
    pub(super) fn run_watcher(
        &self,
        number: usize,
        goal: &Goal,
        mut rng: ChaCha12Rng,
    ) -> Result<()> {
        let mut watcher = self.watcher();
        watcher.drops_an_event = number == 0 && self.self_test == Some(SelfTest::DroppedEvent);
        let home = if let Some(&home) = self.endpoints.get(number) {
            // Events must also arrive without progress requests. A dropped event must be reported
            // as missing (A4), not as overtaken by progress (A5).
            watcher.requests_progress = rng.random() && !watcher.drops_an_event;
            home
        } else {
            let filter = &mut watcher.filter;
            (filter.keys.key, filter.keys.end) = (self.key("k2"), self.key("lock/5"));
            (filter.no_put, filter.no_delete) = (rng.random_ratio(1, 3), rng.random_ratio(1, 3));
            *self.endpoints.choose(&mut rng).expect("a member")
        };
        let mut member = home;
        while !self.follow(member, &mut watcher, goal)? {
            member = self.next_member(home, &mut rng);
        }
        Ok(())
    }

    pub(super) fn replay(&self, member: SocketAddr, revision: i64) -> Result<()> {
        let (mut watcher, goal) = (self.watcher(), Goal::default());
        goal.set(Position { revision, index: 0 });
        while !self.follow(member, &mut watcher, &goal)? {
            thread::sleep(POLL);
        }
        Ok(())
    }

    fn watcher(&self) -> Watcher {
        Watcher {
            filter: Watch {
                keys: below(&self.directory),
                start_revision: self.base.revision + 1,
                ..Watch::default()
            },
            requests_progress: true,
            drops_an_event: false,
        }
    }

    /// Records one stream. Returns whether the watcher has reached its goal.
    fn follow(&self, member: SocketAddr, watcher: &mut Watcher, goal: &Goal) -> Result<bool> {
        let mut stream = self.grpc.watch(member, &watcher.filter);
        let id = self.history().watch(watcher.filter.clone());
        let next = &mut watcher.filter.start_revision;
        let mut requested = Instant::now();
        while goal.should_continue(member, |goal| goal.revision >= *next)? {
            let Some(stream) = &mut stream else {
                return Ok(false);
            };
            if watcher.requests_progress && requested.elapsed() >= POLL {
                stream.request_progress();
                requested = Instant::now();
            }
            let revision = match stream.next(POLL)? {
                Update::Idle => continue,
                Update::Ended => return Ok(false),
                Update::Progress(revision) => {
                    self.history().progress(self.now(), id, revision);
                    revision
                }
                Update::Events(mut events, revision) => {
                    if watcher.drops_an_event {
                        watcher.drops_an_event = false;
                        events.remove(0);
                    }
                    self.events.fetch_add(events.len(), Ordering::Relaxed);
                    self.history().events(self.now(), id, events);
                    revision
                }
            };
            *next = (revision + 1).max(*next);
        }
        Ok(true)
    }

    /// Watches this round's directory through v2 until `goal`, and records all events at the end.
    pub(super) fn run_v2_watcher(
        &self,
        home: SocketAddr,
        goal: &Goal,
        mut rng: ChaCha12Rng,
    ) -> Result<()> {
        let (mut member, mut next) = (home, self.base.index + 1);
        let open = |member, next| {
            let query = format!("wait=true&recursive=true&stream=true&waitIndex={next}");
            Lines::get(member, &format!("/v2/keys{}?{query}", self.directory), POLL).ok()
        };
        let mut stream = open(member, next);
        let mut events = Vec::new();
        while goal.should_continue(member, |goal| goal.index >= next)? {
            let line = match stream.as_mut().map(Lines::read) {
                Some(Ok(line)) => line,
                Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => continue,
                Some(Err(_)) | None => {
                    member = self.next_member(home, &mut rng);
                    stream = open(member, next);
                    continue;
                }
            };
            let json: serde_json::Value = serde_json::from_slice(&line).unwrap_or_default();
            // v2's error 401 means that the index has left history.
            if json["errorCode"] == 401 {
                return Err(format!("a v2 watch from index {next} failed: {json}").into());
            }
            let node = &json["node"];
            let Some((key, index)) = node["key"].as_str().zip(node["modifiedIndex"].as_u64())
            else {
                continue;
            };
            next = index + 1;
            // v3 does not see directories.
            if node["dir"] != true {
                let is_removal = json["action"] == "delete" || json["action"] == "expire";
                let value = Value::from(node["value"].as_str().unwrap_or_default());
                events.push((key.into(), (!is_removal).then_some(value)));
            }
        }
        self.events.fetch_add(events.len(), Ordering::Relaxed);
        self.history().v2_watch(events);
        Ok(())
    }

    fn next_member(&self, home: SocketAddr, rng: &mut ChaCha12Rng) -> SocketAddr {
        thread::sleep(POLL);
        let other = *self.endpoints.choose(rng).expect("a member");
        if rng.random_ratio(1, 4) { other } else { home }
    }
}
