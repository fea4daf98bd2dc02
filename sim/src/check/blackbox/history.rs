//! Client requests and responses, with invocation and return times.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::store::{
    Body, ClientRequest, Command, Operation, Refusal, Response, Settings, StoreError,
};

use super::super::linearizability::Asked;
use crate::env::clock::Time;

/// What an answer weighs at most, but for what its command says and what one before had written.
const ANSWER_BYTES_MAX: usize = 256;

/// An answer, without anything from inside: neither term nor applied index.
pub type Said = Result<Body, StoreError>;

/// One operation of one client.
#[derive(Clone, Debug)]
pub struct Record {
    /// Who asked.
    pub client: u64,
    /// What for.
    pub asked: Asked,
    /// When: of a read the try that was answered, of a write the first one.
    pub invoked: Time,
    /// When the answer came, and what it says. None is: it is not known what became of it.
    pub answer: Option<(Time, Said)>,
    /// How often members took it in: tries, and requests that came twice (K3).
    pub handed_in: usize,
    /// How often a member said that it was not done and will not be.
    pub refused: usize,
}

/// All operations of a run, in the order in which they began.
#[derive(Clone, Debug)]
pub struct History {
    on: bool,
    records: Vec<Record>,
    /// Where the record of each operation is.
    places: BTreeMap<u64, usize>,
    /// Whether the store may have forgotten an answer, if that is known already.
    forgets: Option<bool>,
    /// What the store keeps answers for at least: so many, for so long, and so many bytes of them.
    kept: (u64, Duration, u64),
    /// The longest command of all.
    longest: usize,
}

impl History {
    /// An empty history of a run with these settings; one that is not `on` stays empty.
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
        // They are in force only once the first operation is done.
        history.limit(&Settings::default());
        history.limit(settings);
        history
    }

    /// These may be in force at some time.
    fn limit(&mut self, settings: &Settings) {
        let (count, age, bytes) = self.kept;
        self.kept = (
            count.min(settings.requests_max),
            age.min(settings.request_age),
            bytes.min(settings.request_bytes_max),
        );
    }

    /// A client asks, for the first time or once more. A read asked once more is another read.
    pub fn asks(&mut self, now: Time, operation: u64, asked: &Asked) {
        if !self.on {
            return;
        }
        let place = *self.places.entry(operation).or_insert(self.records.len());
        if let Some(record) = self.records.get_mut(place) {
            if let Asked::Read(_) = asked {
                record.invoked = now;
            }
            return;
        }
        if let Asked::Write(command) = asked {
            self.longest = self.longest.max(command.weight());
            if let Operation::Configure(settings) = &command.operation {
                self.limit(settings);
            }
        }
        self.records.push(Record {
            client: operation >> 32,
            asked: asked.clone(),
            invoked: now,
            answer: None,
            handed_in: 0,
            refused: 0,
        });
    }

    /// A member takes it in.
    pub fn hands_in(&mut self, operation: u64) {
        if let Some(record) = self.record(operation) {
            record.handed_in += 1;
        }
    }

    /// A member that took it in says that it has not done it and will not.
    pub fn refuses(&mut self, operation: u64) {
        if let Some(record) = self.record(operation) {
            record.refused += 1;
        }
    }

    /// The client has its answer. One that says nothing about the outcome is none.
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
            // It may have been done before its answer was forgotten, or users and roles changed.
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

    /// What was known at `end`: what was answered later was on its way, and may have been done.
    #[must_use]
    pub fn until(&self, end: Time) -> Self {
        let mut cut = self.clone();
        // What was true later must stay true: no beginning knows more than the whole.
        cut.forgets = Some(self.forgets());
        cut.records.retain(|record| record.invoked <= end);
        for record in &mut cut.records {
            record.answer.take_if(|(at, _)| *at > end);
        }
        cut
    }

    /// How often the command of a record may have taken effect without an answer that tells.
    #[must_use]
    pub fn unseen(&self, record: &Record, command: &Command) -> usize {
        let open = record.handed_in - record.refused;
        let answered = usize::from(record.answer.is_some());
        let times = match command.client {
            None => open,
            // Each time that it was handed in may be after its answer was forgotten.
            Some(ClientRequest::Opaque(_)) if self.forgets() => open,
            // At most once, for it carries an id; a number is refused when its answer is forgotten.
            Some(
                ClientRequest::Opaque(_)
                | ClientRequest::Numbered { .. }
                | ClientRequest::Passed { .. },
            ) => open.min(1),
        };
        times.saturating_sub(answered)
    }

    /// Whether the store may have forgotten an answer within the run.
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
