//! Model clusters. Each serves a real store, and has a plain map to compare restores with. `now` is
//! the drill's true time, and a clock's `offset_ms` is its error.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::backup::{self, Record};
use quorate_core::store::v3::{Delete, KeyRange, Op, Put, Request};
use quorate_core::store::{Command, Operation, Store};
use quorate_core::time::certain;
use quorate_core::{ClusterTime, LogId, Term};
use quorate_runtime::internal::skip_log_entries;
use quorate_storage::log_batch::{LogBatch, LogPosition};

use crate::archive::protocol::{Image, LogResponse};
use crate::archive::{Mark, image};

/// The true Unix time at which a drill starts.
const START: Duration = Duration::from_secs(1_800_000_000);

pub(super) fn unix_ms(now: Duration, offset_ms: i64) -> u64 {
    let true_ms = u64::try_from((START + now).as_millis()).expect("a date");
    true_ms.saturating_add_signed(offset_ms)
}

pub(super) struct State {
    pub(super) parent: Option<Rc<Self>>,
    /// Dated by the leader's clock.
    pub(super) mark: Mark,
    pub(super) keys: BTreeMap<String, String>,
    /// The encoded log batch that leads from `parent` to this state.
    frame: Vec<u8>,
}

impl State {
    pub(super) fn history(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |state| state.parent.as_deref())
    }

    pub(super) fn includes(&self, earlier: &Self) -> bool {
        self.history().any(|state| std::ptr::eq(state, earlier))
    }
}

#[derive(Clone)]
pub(super) struct Disks {
    store: Store,
    pub(super) state: Rc<State>,
    /// The members have the entries after this index.
    retained: u64,
}

pub(super) struct Cluster {
    pub(super) id: u64,
    pub(super) disks: Disks,
    pub(super) copy: Option<Disks>,
    pub(super) has_quorum: bool,
    pub(super) offset_ms: i64,
    /// Every state that it has had, with the true time at which it began.
    pub(super) states: Vec<(Duration, Rc<State>)>,
    /// The true time of each jump of the leader's clock, and its error from then on.
    pub(super) offsets: Vec<(Duration, i64)>,
}

impl Cluster {
    pub(super) fn new(id: u64, now: Duration) -> Self {
        let store = backup::load(0, [Record::Revision(1)]).expect("an empty store");
        let state = Rc::new(State {
            parent: None,
            mark: Mark::of(&store, unix_ms(now, 0)),
            keys: BTreeMap::new(),
            frame: Vec::new(),
        });
        let retained = store.applied().index.0;
        let disks = Disks {
            store,
            state,
            retained,
        };
        Self::from_disks(id, now, disks)
    }

    pub(super) fn successor(&self, id: u64, now: Duration) -> Self {
        let mut cluster = Self::from_disks(id, now, self.disks.clone());
        cluster.force(now);
        cluster.drop_log();
        cluster
    }

    fn from_disks(id: u64, now: Duration, disks: Disks) -> Self {
        let mut cluster = Self {
            id,
            disks,
            copy: None,
            has_quorum: true,
            offset_ms: 0,
            states: Vec::new(),
            offsets: vec![(now, 0)],
        };
        cluster.elect(now);
        cluster
    }

    pub(super) fn write(&mut self, now: Duration, key: &str, value: Option<String>) {
        let mut keys = self.disks.state.keys.clone();
        let op = match value {
            Some(value) => {
                keys.insert(key.to_owned(), value.clone());
                Op::Put(Put {
                    key: key.into(),
                    value: value.as_str().into(),
                    ..Put::default()
                })
            }
            None => {
                keys.remove(key);
                Op::Delete(Delete {
                    keys: KeyRange::new(key.as_bytes(), b""),
                    ..Delete::default()
                })
            }
        };
        let command = Command {
            client: None,
            admitted: None,
            operation: Operation::V3(Box::new(Request::Kv(op).into())),
        };
        self.append(now, 0, Payload::Command(Arc::new(command)), keys);
    }

    pub(super) fn elect(&mut self, now: Duration) {
        self.append(now, 1, Payload::Empty, self.disks.state.keys.clone());
    }

    pub(super) fn jump_clock(&mut self, now: Duration, offset_ms: i64) {
        self.offset_ms = offset_ms;
        self.offsets.push((now, offset_ms));
    }

    /// `--force-new-cluster` on a single member of quorate 0.2.0. It raises the v2 index outside
    /// the log, but keeps the cluster ID and the retained log.
    pub(super) fn force(&mut self, now: Duration) {
        self.disks.store.skip_lost_writes(START, START);
        self.elect(now);
    }

    /// `--force-new-cluster --bump-revision` on a lone member of this version.
    pub(super) fn bump(&mut self, now: Duration, distance: u64) {
        if !skip_log_entries(&mut self.disks.store).is_empty() {
            self.drop_log();
        }
        let store = &mut self.disks.store;
        // Despite its name, `Store::revision` is the v2 index.
        store.advance_restored(store.revision().0 + distance);
        self.elect(now);
    }

    pub(super) fn roll_back(&mut self, now: Duration) {
        if let Some(copy) = self.copy.take() {
            self.disks = copy;
            self.elect(now);
        }
    }

    pub(super) fn drop_log(&mut self) {
        self.disks.retained = self.disks.store.applied().index.0;
    }

    fn append(
        &mut self,
        now: Duration,
        term_increase: u64,
        payload: Payload,
        keys: BTreeMap<String, String>,
    ) {
        let store = &mut self.disks.store;
        let last = store.applied();
        let entry = Entry {
            id: LogId {
                term: Term(last.term.0 + term_increase),
                index: last.index.next(),
            },
            stamp: ClusterTime::ZERO + certain(now),
            payload,
        };
        let after = LogPosition::applied(store);
        store.replay(&entry);
        let mark = Mark::of(store, unix_ms(now, self.offset_ms));
        let batch = LogBatch {
            after,
            entries: vec![(mark.time_ms, entry)],
            v2_index: mark.v2_index,
            revision: mark.revision,
            hash: Some(store.redacted_hash()),
        };
        let mut frame = Vec::new();
        batch.encode(&mut frame);
        self.disks.state = Rc::new(State {
            parent: Some(Rc::clone(&self.disks.state)),
            mark,
            keys,
            frame,
        });
        self.states.push((now, Rc::clone(&self.disks.state)));
    }

    /// The response of a member whose own clock shows `member_ms`, with up to `limit` entries.
    pub(super) fn log(
        &self,
        now: Duration,
        member_ms: u64,
        after: u64,
        limit: usize,
    ) -> LogResponse {
        let later = self.disks.state.history();
        let later: Vec<_> = later
            .take_while(|it| it.mark.position.index > after)
            .collect();
        let frames = later.iter().rev().take(limit).map(|it| &it.frame[..]);
        let is_retained = later.is_empty() || after >= self.disks.retained;
        LogResponse {
            cluster_id: self.id,
            applied: self.disks.state.mark.position,
            current_at: self.has_quorum.then_some(member_ms),
            dated_at: self.has_quorum.then(|| unix_ms(now, self.offset_ms)),
            frames: is_retained.then(|| frames.collect::<Vec<_>>().concat().into()),
        }
    }

    pub(super) fn image(&self, now: Duration, member_ms: u64) -> Image {
        let mut store = self.disks.store.clone();
        let mark = Mark::of(&store, member_ms.max(unix_ms(now, self.offset_ms)));
        let rows: Vec<_> = image::encode(&mut store).map(Result::unwrap).collect();
        Image {
            cluster_id: self.id,
            mark,
            rows: Box::new(Cursor::new(rows.concat())),
        }
    }

    pub(super) fn find(&self, position: LogPosition) -> Option<&Rc<State>> {
        let mut states = self.states.iter().map(|(_, state)| state);
        states.rfind(|state| state.mark.position == position)
    }

    /// The state that was current at `time`, and all that it has had since.
    pub(super) fn states_since(&self, time: Duration) -> impl Iterator<Item = &Rc<State>> {
        let started_count = self.states.partition_point(|(at, _)| *at < time);
        self.states[started_count.saturating_sub(1)..]
            .iter()
            .map(|(_, it)| it)
    }
}
