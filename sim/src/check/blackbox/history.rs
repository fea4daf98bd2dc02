//! Records the clients' v2 requests and responses, with their invocation and return times.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::store::{
    Body, ClientRequest, Command, Operation, Refusal, Response, Settings, StoreError,
};

use super::super::consistency::linearizability::Invocation;
use crate::env::clock::Time;

/// The maximum size of a cached response, excluding its command's data and the previous value.
const RESPONSE_BYTES_MAX: usize = 256;

/// A response without internal details such as the term and applied index.
pub type ClientResponse = Result<Body, StoreError>;

/// One operation of one client.
#[derive(Clone, Debug)]
pub struct Record {
    /// The client that issued it.
    pub client: u64,
    /// The request.
    pub asked: Invocation,
    /// The invocation time: of a read's answered attempt, or of a write's first attempt.
    pub invoked: Time,
    /// The return time and response, or `None` if the outcome is unknown.
    pub answer: Option<(Time, ClientResponse)>,
    /// How many times a member received the request, counting retries and duplicates.
    pub handed_in: usize,
    /// How often a member definitively refused it.
    pub refused: usize,
}

/// All operations of a run, in the order in which they began.
#[derive(Clone, Debug)]
pub struct History {
    enabled: bool,
    records: Vec<Record>,
    positions: BTreeMap<u64, usize>,
    /// Whether the store may have evicted a cached response, if already computed.
    known_may_evict: Option<bool>,
    cache_limits: CacheLimits,
    largest_command: usize,
}

#[derive(Clone, Copy, Debug)]
struct CacheLimits {
    count: u64,
    age: Duration,
    bytes: u64,
}

impl History {
    /// Creates an empty history for a run with `settings`. It records nothing unless `enabled`.
    #[must_use]
    pub fn new(enabled: bool, settings: &Settings) -> Self {
        let mut history = Self {
            enabled,
            records: Vec::new(),
            positions: BTreeMap::new(),
            known_may_evict: None,
            cache_limits: CacheLimits {
                count: u64::MAX,
                age: Duration::MAX,
                bytes: u64::MAX,
            },
            largest_command: 0,
        };
        // The defaults apply until the first operation has configured the store.
        history.lower_cache_limits(&Settings::default());
        history.lower_cache_limits(settings);
        history
    }

    fn lower_cache_limits(&mut self, settings: &Settings) {
        let limits = &mut self.cache_limits;
        limits.count = limits.count.min(settings.requests_max);
        limits.age = limits.age.min(settings.request_age);
        limits.bytes = limits.bytes.min(settings.request_bytes_max);
    }

    /// Records an invocation or a retry. A retried read counts as a new read.
    pub fn on_invoke(&mut self, now: Time, operation: u64, invocation: &Invocation) {
        if !self.enabled {
            return;
        }
        let position = *self
            .positions
            .entry(operation)
            .or_insert(self.records.len());
        if let Some(record) = self.records.get_mut(position) {
            if let Invocation::Read(_) = invocation {
                record.invoked = now;
            }
            return;
        }
        if let Invocation::Write(command) = invocation {
            self.largest_command = self.largest_command.max(command.weight());
            if let Operation::Configure(settings) = &command.operation {
                self.lower_cache_limits(settings);
            }
        }
        self.records.push(Record {
            client: operation >> 32,
            asked: invocation.clone(),
            invoked: now,
            answer: None,
            handed_in: 0,
            refused: 0,
        });
    }

    /// Records that a member received `operation`.
    pub fn on_submit(&mut self, operation: u64) {
        if let Some(record) = self.record_mut(operation) {
            record.handed_in += 1;
        }
    }

    /// Records that a member definitively refused `operation`.
    pub(crate) fn on_refusal(&mut self, operation: u64) {
        if let Some(record) = self.record_mut(operation) {
            record.refused += 1;
        }
    }

    /// Records the client's response, unless it leaves the outcome unknown.
    pub fn on_response(
        &mut self,
        now: Time,
        operation: u64,
        result: &Result<Response, RequestError>,
    ) {
        let Some(record) = self.record_mut(operation) else {
            return;
        };
        let outcome = match result {
            Ok(response) => Ok(response.body.clone()),
            Err(RequestError::Store { error, .. })
                if !matches!(error.reason, Refusal::Expired | Refusal::AuthChanged) =>
            {
                Err(error.clone())
            }
            // It may have taken effect before its response was evicted or permissions changed.
            Err(
                RequestError::Store { .. }
                | RequestError::NotLeader { .. }
                | RequestError::Busy
                | RequestError::DiskFull
                | RequestError::Dropped
                | RequestError::Stopping,
            ) => return,
        };
        record.answer = Some((now, outcome));
    }

    /// All operations.
    #[must_use]
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// The history as of `end`. Operations that returned later have unknown outcomes.
    #[must_use]
    pub(crate) fn until(&self, end: Time) -> Self {
        let mut prefix = self.clone();
        // From fewer records, it could rule out evictions, and so reject a valid prefix.
        prefix.known_may_evict = Some(self.may_evict());
        prefix.records.retain(|record| record.invoked <= end);
        for record in &mut prefix.records {
            record.answer.take_if(|(at, _)| *at > end);
        }
        prefix
    }

    /// How often `command` may have taken effect, apart from the time that its response reports.
    #[must_use]
    pub(crate) fn unacknowledged_effects(&self, record: &Record, command: &Command) -> usize {
        let accepted = record.handed_in - record.refused;
        let answered = usize::from(record.answer.is_some());
        let effects = match command.client {
            None => accepted,
            // Each submission may come after the previous response was evicted.
            Some(ClientRequest::Opaque(_)) if self.may_evict() => accepted,
            // A numbered request is refused, not repeated, once its response is evicted.
            Some(
                ClientRequest::Opaque(_)
                | ClientRequest::Numbered { .. }
                | ClientRequest::Passed { .. },
            ) => accepted.min(1),
        };
        effects.saturating_sub(answered)
    }

    fn may_evict(&self) -> bool {
        if let Some(may_evict) = self.known_may_evict {
            return may_evict;
        }
        let submissions: usize = self.records.iter().map(|record| record.handed_in).sum();
        let end_of = |record: &Record| record.answer.as_ref().map_or(record.invoked, |(at, _)| *at);
        let last = self.records.iter().map(end_of).max().unwrap_or_default();
        let CacheLimits { count, age, bytes } = self.cache_limits;
        let cached_bytes_max = submissions * (RESPONSE_BYTES_MAX + 2 * self.largest_command);
        submissions as u64 >= count || last >= Time(0) + age || cached_bytes_max as u64 >= bytes
    }

    fn record_mut(&mut self, operation: u64) -> Option<&mut Record> {
        let position = *self.positions.get(&operation)?;
        self.records.get_mut(position)
    }
}
