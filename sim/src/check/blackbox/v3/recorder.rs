//! Turns the requests and responses of a simulated run into a [`History`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_core::store::v3::{Error, KeyRange, MoveState, Reply, Request, Watch, WatchUpdate};
use quorate_core::store::{Command, GuardedWrite, Operation, Put, Refusal};
use quorate_core::{RequestError, Term, WatchId, store};

use super::history::{self, Call, Event, History, Response};
use crate::check::consistency::linearizability::is_refusal;
use crate::check::model::V3Response;
use crate::check::v3::request::call_in;
use crate::env::clock::Time;

#[derive(Debug)]
pub(crate) struct Recorder {
    history: History,
    /// Each delivery of a request to a member.
    attempts: Vec<Attempt>,
    /// When each operation with a request ID first arrived, and those that have a response.
    first_arrivals: BTreeMap<u64, Time>,
    answered: BTreeSet<u64>,
    /// The watches that await their creation, and the others.
    opening: BTreeMap<WatchId, Watch>,
    open: BTreeMap<WatchId, history::WatchId>,
    term: Term,
}

#[derive(Debug)]
struct Attempt {
    operation: u64,
    arrived: Time,
    command: Arc<Command>,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    Unknown,
    NoEffect,
    Responded(Time, V3Response),
}

impl Recorder {
    /// The revision of a new cluster.
    pub(crate) const BASE: i64 = 1;

    pub(crate) fn new(has_move: bool) -> Self {
        let mut history = History::new(KeyRange::all(), Self::BASE);
        if has_move {
            let restore = Call::V3(Request::Move(Some(MoveState::RESTORED)));
            history.call(Time(0), restore, None);
        }
        Self {
            history,
            attempts: Vec::new(),
            first_arrivals: BTreeMap::new(),
            answered: BTreeSet::new(),
            opening: BTreeMap::new(),
            open: BTreeMap::new(),
            term: Term::ZERO,
        }
    }

    /// Returns the number of the attempt.
    pub(crate) fn on_arrival(
        &mut self,
        now: Time,
        operation: u64,
        command: &Arc<Command>,
    ) -> usize {
        // A retry with a request ID may get the response of the first attempt.
        let arrived = match command.client {
            Some(_) => *self.first_arrivals.entry(operation).or_insert(now),
            None => now,
        };
        self.attempts.push(Attempt {
            operation,
            arrived,
            command: Arc::clone(command),
            outcome: Outcome::Unknown,
        });
        self.attempts.len() - 1
    }

    pub(crate) fn on_response(
        &mut self,
        now: Time,
        number: usize,
        result: &Result<store::Response, RequestError>,
        v3: Option<&V3Response>,
    ) {
        if let Ok(store::Response { header, .. }) = result
            && header.term > self.term
        {
            self.term = header.term;
            self.history.elections.push(now);
        }
        let attempt = &mut self.attempts[number];
        let has_id = attempt.command.client.is_some();
        attempt.outcome = match (result, v3) {
            _ if is_refusal(result) => Outcome::NoEffect,
            (Err(RequestError::Store { error, .. }), _) if error.reason != Refusal::Expired => {
                Outcome::NoEffect
            }
            (_, None | Some((_, Err(Error::ResultLost)))) => Outcome::Unknown,
            // It repeats the first response, unless the store had forgotten that.
            _ if has_id && !self.answered.insert(attempt.operation) => Outcome::Unknown,
            (_, Some(response)) => Outcome::Responded(now, response.clone()),
        };
    }

    /// The watch must ask for previous values.
    pub(crate) fn on_watch(&mut self, watch: WatchId, filter: Watch) {
        self.opening.insert(watch, filter);
    }

    pub(crate) fn on_update(&mut self, now: Time, watch: WatchId, update: &WatchUpdate) {
        match (update, self.open.get(&watch)) {
            (&WatchUpdate::Created { revision }, _) => {
                if let Some(mut filter) = self.opening.remove(&watch) {
                    if filter.start_revision == 0 {
                        filter.start_revision = revision + 1;
                    }
                    self.open.insert(watch, self.history.watch(filter));
                }
            }
            (WatchUpdate::Events(batch), Some(&id)) => {
                let events = batch.events();
                let events = events.map(|it| Event::new(it.is_delete, it.kv, it.prev_kv));
                self.history.events(now, id, events.collect());
            }
            (&WatchUpdate::Progress { revision }, Some(&id)) => {
                self.history.progress(now, id, revision);
            }
            _ => {}
        }
    }

    /// Ends the history at the last revision that the watches have reached without a gap. A run can
    /// end before they have caught up, and a disk fault or a compaction can take their history.
    /// `resolution` is that of the coarsest clock, which each leader may be off by.
    pub(crate) fn finish(self, resolution: Duration, calm_until: Option<Time>) -> History {
        let mut history = self.history;
        history.clock_error = resolution * u32::try_from(self.term.0 + 1).unwrap_or(u32::MAX);
        history.calm_until = calm_until.unwrap_or_default();
        let last = history.last_watched();
        for watch in &mut history.watches {
            watch
                .updates
                .retain(|(_, update)| update.revision() <= last);
        }
        for attempt in self.attempts {
            let response = match attempt.outcome {
                Outcome::NoEffect => continue,
                Outcome::Responded(at, (revision, reply)) if revision <= last => {
                    Some((at, revision, reply))
                }
                Outcome::Responded(..) | Outcome::Unknown => None,
            };
            let calls = match call_in(&attempt.command) {
                Some(call) => v3_calls(&call.request, response),
                None => Vec::from_iter(v2_write(&attempt.command).map(|call| (call, None))),
            };
            for (call, response) in calls {
                history.call(attempt.arrived, call, response);
            }
        }
        history
    }
}

type Recorded = (Call, Option<(Time, Response)>);

/// The calls that a request stands for. One that is refused stands for none, unless that shows that
/// a lease is missing.
fn v3_calls(
    request: &Request,
    response: Option<(Time, i64, Result<Reply, Error>)>,
) -> Vec<Recorded> {
    let keepalive = |id| Call::V3(Request::KeepAlive(id));
    let Some((at, revision, reply)) = response else {
        if let Request::Renew(ids) = request {
            return ids.iter().map(|&id| (keepalive(id), None)).collect();
        }
        return Vec::from_iter(
            request
                .is_write()
                .then(|| (Call::V3(request.clone()), None)),
        );
    };
    let responded = |reply| Some((at, Response::V3(revision, reply)));
    match (request, reply) {
        (Request::Renew(ids), Ok(Reply::Renewed(ttls))) => {
            let renewals = ids.iter().zip(ttls);
            let renewals = renewals.filter_map(|(&id, ttl)| Some((id, ttl.ok()?)));
            let record = |(id, ttl)| (keepalive(id), responded(Reply::Lease { id, ttl }));
            renewals.map(record).collect()
        }
        // The member may have chosen the ID.
        (Request::Grant { .. }, Ok(reply @ Reply::Lease { id, ttl })) => {
            vec![(Call::V3(Request::Grant { id, ttl }), responded(reply))]
        }
        (_, Ok(reply)) => vec![(Call::V3(request.clone()), responded(reply))],
        (_, Err(error @ Error::LeaseNotFound)) => {
            vec![(
                Call::V3(request.clone()),
                Some((at, Response::Rejected(error))),
            )]
        }
        (_, Err(_)) => Vec::new(),
    }
}

fn v2_write(command: &Command) -> Option<Call> {
    let (path, ttl) = match &command.operation {
        Operation::Put(Put { path, ttl, .. })
        | Operation::Guarded {
            write: GuardedWrite::Put(Put { path, ttl, .. }),
            ..
        } => (path, *ttl),
        Operation::Delete(delete)
        | Operation::Guarded {
            write: GuardedWrite::Delete(delete),
            ..
        } => (&delete.path, None),
        Operation::Append(append) => (&append.directory, append.ttl),
        Operation::Configure(_)
        | Operation::Publish(_)
        | Operation::Capacity(_)
        | Operation::Authorize(_)
        | Operation::V3(_) => return None,
    };
    let path = path.as_key().clone();
    Some(Call::V2Write { path, ttl })
}
