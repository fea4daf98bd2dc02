//! Client requests and responses, with invocation and return times.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::store::{
    Body, ClientRequest, Command, Operation, Refusal, Response, Settings, StoreError,
};

use super::super::linearizability::Invocation;
use crate::env::clock::Time;

/// The maximum size of a cached response, excluding its command's data and the previous value.
const ANSWER_BYTES_MAX: usize = 256;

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
    /// How often members received it, counting retries and duplicates (K3).
    pub handed_in: usize,
    /// How often a member definitively refused it.
    pub refused: usize,
}

/// All operations of a run, in the order in which they began.
#[derive(Clone, Debug)]
pub struct History {
    on: bool,
    records: Vec<Record>,
    /// The index in `records` of each operation.
    places: BTreeMap<u64, usize>,
    /// Whether the store may have evicted a cached response, if already computed.
    forgets: Option<bool>,
    /// The lowest limits of the response cache: count, age and bytes.
    kept: (u64, Duration, u64),
    /// The size of the largest command.
    longest: usize,
}

impl History {
    /// Creates an empty history for a run with `settings`. It records nothing unless `on`.
    #[must_use]
    pub fn new(on: bool, settings: &Settings) -> Self {
        let mut history = Self {
            on,
            records: Vec::new(),
            places: BTreeMap::new(),
            forgets: None,
            kept: (u64::MAX, Duration::MAX, u64::MAX),
            longest: 0,
        };
        // The defaults apply until the first operation has configured the store.
        history.limit(&Settings::default());
        history.limit(settings);
        history
    }

    /// Lowers the known cache limits to those of `settings`, which may apply at some time.
    fn limit(&mut self, settings: &Settings) {
        let (count, age, bytes) = self.kept;
        self.kept = (
            count.min(settings.requests_max),
            age.min(settings.request_age),
            bytes.min(settings.request_bytes_max),
        );
    }

    /// Records an invocation or a retry. A retried read counts as a new read.
    pub fn asks(&mut self, now: Time, operation: u64, invocation: &Invocation) {
        if !self.on {
            return;
        }
        let place = *self.places.entry(operation).or_insert(self.records.len());
        if let Some(record) = self.records.get_mut(place) {
            if let Invocation::Read(_) = invocation {
                record.invoked = now;
            }
            return;
        }
        if let Invocation::Write(command) = invocation {
            self.longest = self.longest.max(command.weight());
            if let Operation::Configure(settings) = &command.operation {
                self.limit(settings);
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
    pub fn hands_in(&mut self, operation: u64) {
        if let Some(record) = self.record(operation) {
            record.handed_in += 1;
        }
    }

    /// Records that a member definitively refused `operation`.
    pub fn refuses(&mut self, operation: u64) {
        if let Some(record) = self.record(operation) {
            record.refused += 1;
        }
    }

    /// Records the client's response, unless it leaves the outcome unknown.
    pub fn returns(&mut self, now: Time, operation: u64, result: &Result<Response, RequestError>) {
        let Some(record) = self.record(operation) else {
            return;
        };
        let said = match result {
            Ok(response) => Ok(response.body.clone()),
            Err(RequestError::Store { error, .. })
                if !matches!(error.reason, Refusal::Expired | Refusal::AuthChanged) =>
            {
                Err(error.clone())
            }
            // The write may have taken effect before its response was evicted or permissions
            // changed.
            Err(
                RequestError::Store { .. }
                | RequestError::NotLeader { .. }
                | RequestError::Busy
                | RequestError::DiskFull
                | RequestError::Dropped
                | RequestError::Stopping,
            ) => return,
        };
        record.answer = Some((now, said));
    }

    /// All operations.
    #[must_use]
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// The history as of `end`. Operations that returned later have unknown outcomes.
    #[must_use]
    pub fn until(&self, end: Time) -> Self {
        let mut cut = self.clone();
        // A prefix must not assume more than the whole history does.
        cut.forgets = Some(self.forgets());
        cut.records.retain(|record| record.invoked <= end);
        for record in &mut cut.records {
            record.answer.take_if(|(at, _)| *at > end);
        }
        cut
    }

    /// How often the record's command may have taken effect without a response that shows it.
    #[must_use]
    pub fn unseen(&self, record: &Record, command: &Command) -> usize {
        let open = record.handed_in - record.refused;
        let answered = usize::from(record.answer.is_some());
        let times = match command.client {
            None => open,
            // Each submission may come after the previous response was evicted.
            Some(ClientRequest::Opaque(_)) if self.forgets() => open,
            // The ID allows one effect. A numbered request is refused after its eviction.
            Some(
                ClientRequest::Opaque(_)
                | ClientRequest::Numbered { .. }
                | ClientRequest::Passed { .. },
            ) => open.min(1),
        };
        times.saturating_sub(answered)
    }

    /// Whether the store may have evicted a cached response during the run.
    fn forgets(&self) -> bool {
        if let Some(forgets) = self.forgets {
            return forgets;
        }
        let handed_in: usize = self.records.iter().map(|record| record.handed_in).sum();
        let times = |record: &Record| record.answer.as_ref().map_or(record.invoked, |(at, _)| *at);
        let last = self.records.iter().map(times).max().unwrap_or_default();
        let (count, age, bytes) = self.kept;
        let most = handed_in * (ANSWER_BYTES_MAX + 2 * self.longest);
        handed_in as u64 >= count || last >= Time(0) + age || most as u64 >= bytes
    }

    fn record(&mut self, operation: u64) -> Option<&mut Record> {
        let place = *self.places.get(&operation)?;
        self.records.get_mut(place)
    }
}
