//! A simulated client, with one request in flight and several open watches.
//!
//! After a lost response the outcome is unknown; a request with an ID is retried at another node.
//! Clients react only to responses, never to checker state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::store::{
    Body, ClientRequest, Consistency, Event, Filter, Operation, Path, Response, Value,
};
use quorate_core::{EndReason, NodeId, RequestError, V2Index, WatchId};
use serde::{Deserialize, Serialize};

use crate::check::consistency::linearizability::Invocation;
use crate::check::v3::request::Access;
use crate::env::clock::Time;
use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::FaultSite;
use crate::options::{Options, Role};
use crate::rng::{Draw, Purpose, Seed};
use crate::workload::roles::{self, Holder};
use crate::workload::{Memory, PlannedRequest, contend, generate, v3};

/// The open watches of one client. Opening another closes the oldest.
const STREAMS_MAX: usize = 4;

/// How long a watcher takes to read its events under the slow-watcher fault (K5).
const SLOWEST_MILLIS: u64 = 1_000;

const ATTEMPTS_MAX: u64 = 12;

/// One client.
#[derive(Debug)]
pub struct Client {
    /// The client's number.
    pub number: usize,
    /// The number of operations begun.
    pub begun: u64,
    /// Its operation in flight.
    pub pending: Option<Pending>,
    /// Its watches, by stream.
    pub streams: BTreeMap<u64, Stream>,
    /// What it has seen.
    pub memory: Memory,
    pub(crate) v3: v3::Memory,
    role: Role,
    holder: Holder,
    sequence: u64,
    /// How often it has died (K4).
    deaths: u64,
    /// The node that it tries first.
    pub favourite: usize,
    /// The probe client retries a request that has an ID forever, and never one without.
    is_probe: bool,
}

/// An operation that has no response yet.
#[derive(Clone, Debug)]
pub struct Pending {
    /// Its number, unique in the run.
    pub operation: u64,
    /// The request.
    pub asked: Invocation,
    /// The attempt's number.
    pub attempt: u64,
    /// The index of the node that it is sent to.
    pub node_index: usize,
}

impl Pending {
    pub(crate) const fn new(operation: u64, request: Invocation, node_index: usize) -> Self {
        Self {
            operation,
            asked: request,
            attempt: 1,
            node_index,
        }
    }

    pub(crate) const fn request(&self) -> &Invocation {
        &self.asked
    }

    pub(crate) const fn node_index(&self) -> usize {
        self.node_index
    }

    pub(crate) const fn attempt_id(&self, client: usize) -> AttemptId {
        AttemptId {
            client,
            operation: self.operation,
            number: self.attempt,
        }
    }

    /// The current attempt of this operation by `client`, who awaits no response to a duplicate.
    #[must_use]
    pub(crate) fn current_attempt(&self, client: usize, is_duplicate: bool) -> Attempt {
        Attempt {
            client,
            operation: self.operation,
            attempt: self.attempt,
            node_index: self.node_index,
            asked: self.asked.clone(),
            is_needless: is_duplicate,
        }
    }

    /// Whether it carries a request ID, and so may be repeated.
    #[must_use]
    pub(crate) fn has_request_id(&self) -> bool {
        matches!(&self.asked, Invocation::Write(command) if command.client.is_some())
    }
}

/// An attempt in transit to a node or back. It travels on even if its client has given up.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The client that sent it.
    pub client: usize,
    /// The number of the operation.
    pub operation: u64,
    /// The attempt's number.
    pub attempt: u64,
    /// The index of the node that it is sent to.
    pub node_index: usize,
    /// The request.
    pub asked: Invocation,
    /// Whether this is a duplicate whose response the client does not await.
    pub is_needless: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttemptId {
    pub client: usize,
    pub operation: u64,
    /// Counts the attempts of the operation, from 1.
    pub number: u64,
}

impl Attempt {
    pub(crate) const fn id(&self) -> AttemptId {
        AttemptId {
            client: self.client,
            operation: self.operation,
            number: self.attempt,
        }
    }

    pub(crate) const fn request(&self) -> &Invocation {
        &self.asked
    }

    pub(crate) const fn node_index(&self) -> usize {
        self.node_index
    }

    pub(crate) const fn is_duplicate(&self) -> bool {
        self.is_needless
    }
}

/// A client's stream of events. When its watch breaks, a new watch resumes it.
#[derive(Clone, Debug)]
pub struct Stream {
    pub(crate) kind: StreamKind,
    /// The keys watched.
    pub filter: Filter,
    /// The index at which to resume, or `None` to start from now.
    pub next: Option<V2Index>,
    /// Whether it ends after one event.
    pub once: bool,
    /// How often it was opened.
    pub opened: u64,
    /// When that last happened.
    pub(crate) opened_at: Time,
    /// The watch that is open now, and its node's index.
    pub open: Option<(WatchId, usize)>,
    /// The remaining credit in events.
    pub credit: u32,
    /// The credit granted at a time, and the time taken to read it.
    pub pace: (u32, Duration),
    /// More credit is requested when this much remains.
    pub early: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    V2,
    V3,
    /// A v3 watch of all keys with their previous values, for the black-box checker.
    Observer,
}

impl Stream {
    /// A stream of all keys from `next` on, which grants `credit` events at a time without a pause.
    fn of_all_keys(kind: StreamKind, next: V2Index, credit: u32) -> Self {
        Self {
            kind,
            filter: Filter {
                path: Path::root(),
                recursive: true,
            },
            next: Some(next),
            once: false,
            opened: 0,
            opened_at: Time(0),
            open: None,
            credit: 0,
            pace: (credit, Duration::ZERO),
            early: 0,
        }
    }

    pub(crate) const fn credit_per_grant(&self) -> u32 {
        self.pace.0
    }

    /// The time that the watcher takes to read that many events.
    pub(crate) const fn read_time(&self) -> Duration {
        self.pace.1
    }
}

/// What a client does next.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Retry the operation.
    Ask {
        /// The delay before the retry.
        after: Duration,
    },
    /// The operation is over, with a known or unknown outcome.
    Over,
}

impl Client {
    /// A client that has done nothing yet.
    #[must_use]
    pub(crate) fn new(number: usize, options: &Options) -> Self {
        Self {
            number,
            begun: 0,
            pending: None,
            streams: BTreeMap::new(),
            memory: Memory::default(),
            v3: v3::Memory::default(),
            role: options.role(number),
            holder: Holder::default(),
            sequence: 0,
            deaths: 0,
            favourite: number % options.members,
            is_probe: number == options.clients,
        }
    }

    /// Generates the client's next operation.
    pub(crate) fn generate(
        &mut self,
        seed: Seed,
        options: &Options,
        intensities: &Intensities,
        paths: &[Path],
    ) -> GeneratedOperation {
        let number = self.begun + 1;
        let client = self.number as u64;
        let mut draw = seed.draw(Purpose::Workload, client, number);
        // A second stream, so that new variations do not change the basic operations.
        let mut variation = seed.draw(Purpose::Variation, client, number);
        let id = self.request_id(options, number, &mut draw);
        let padding = variation
            .percent(intensities.scale(Fault::LARGE_REQUEST, 20))
            .then(|| variation.index(4_000));
        let tag = format!("{client}.{number}");
        let move_state = self.memory.move_state;
        let request = if self.role == Role::Holder {
            (self.holder).next(self.v3.lease, move_state, tag, &mut draw)
        } else if let (Role::Mover, Some(state)) = (self.role, move_state) {
            roles::step_move(state, self.memory.authorized, &mut draw)
        } else if self.role != Role::V2 {
            let mut generator = v3::Generator {
                paths,
                memory: &mut self.v3,
                tag,
                padding: padding.unwrap_or(0),
                options,
                draw: &mut draw,
            };
            // This stream is the same for every client and operation of the run.
            let mut run_draw = seed.draw(Purpose::Workload, u64::MAX, 0);
            generator.generate(&mut run_draw, id, self.memory.authorized)
        } else if options.run.has_v3 && variation.percent(15) {
            contend(&self.memory, &tag, id, &mut draw)
        } else {
            let mut request = generate(
                &options.mix,
                paths,
                client,
                number,
                &mut self.memory,
                id,
                &mut draw,
            );
            if let Some(bytes) = padding {
                request.pad_value(bytes);
            }
            self.vary_v2(&mut request, &tag, options, &mut variation);
            request
        };
        let mut node_index = self.favourite;
        let (mut credit, mut read_millis, mut early) = (1_000, 0, 0);
        if matches!(request, PlannedRequest::Watch { .. }) {
            credit = *draw.pick(&[1, 2, 10, 1_000]);
            read_millis = *draw.pick(&[0, 1, 20, SLOWEST_MILLIS]);
            if read_millis == SLOWEST_MILLIS && !intensities.is_enabled(Fault::SLOW_WATCHER) {
                read_millis = 0;
            }
            // Some watchers renew their credit before it runs out.
            if variation.percent(50) {
                early =
                    u32::try_from(variation.below(u64::from(credit))).expect("it is below a u32");
            }
        } else {
            let is_local = matches!(&request, PlannedRequest::Read(query)
                if matches!(query.consistency, Consistency::Local { .. }));
            if is_local || draw.one_in(10) || draw.percent(intensities.scale(Fault::ANY_NODE, 95)) {
                node_index = draw.index(options.members);
            }
        }
        GeneratedOperation {
            number,
            node_index,
            pace: (credit, Duration::from_millis(read_millis)),
            early,
            request,
        }
    }

    fn vary_v2(&self, request: &mut PlannedRequest, tag: &str, options: &Options, draw: &mut Draw) {
        request.vary(&self.memory, tag, &options.settings, draw);
        if draw.one_in(30) {
            super::boundaries::apply(request, draw);
        }
        // The black-box checkers do not know this operation.
        if options.run.has_v3
            && !options.is_watched()
            && draw.one_in(300)
            && let PlannedRequest::Write(command) = request
        {
            // Jump the v2 index ahead, as an import does.
            let to = self.memory.revision.plus(draw.below(30));
            Arc::make_mut(command).operation = Operation::advance_index(to);
        }
        // These runs must not reach a limit, so a request may not change the settings.
        if (options.keeps_history() || options.is_calm())
            && let PlannedRequest::Write(command) = request
            && let Operation::Configure(settings) = &mut Arc::make_mut(command).operation
        {
            settings.clone_from(&options.settings);
        }
    }

    /// Begins an operation, as a pending operation or as a stream to open.
    pub(crate) fn begin(&mut self, generated: GeneratedOperation) -> Started {
        self.begun = generated.number;
        let operation = ((self.number as u64) << 32) | self.begun;
        let node_index = generated.node_index();
        let request = match generated.request {
            PlannedRequest::Watch {
                filter,
                since,
                once,
            } => {
                let kind = match self.role {
                    Role::V2 => StreamKind::V2,
                    Role::V3 | Role::Holder | Role::Mover => StreamKind::V3,
                };
                let stream = Stream {
                    filter,
                    next: since,
                    once,
                    pace: generated.pace,
                    early: generated.early,
                    ..Stream::of_all_keys(kind, V2Index::ZERO, 0)
                };
                self.streams.insert(operation, stream);
                let closed = if self.streams.len() > STREAMS_MAX {
                    self.streams.pop_first()
                } else {
                    None
                };
                return Started::Stream {
                    opened: operation,
                    closed,
                };
            }
            PlannedRequest::Write(command) => Invocation::Write(command),
            PlannedRequest::Read(query) => Invocation::Read(query),
        };
        self.pending = Some(Pending::new(operation, request, node_index));
        Started::Operation { node_index }
    }

    /// Creates a stream for the first event from `since` on, at any key, and returns its number.
    pub(crate) fn add_history_watch(&mut self, since: V2Index) -> u64 {
        self.add_stream(Stream {
            once: true,
            ..Stream::of_all_keys(StreamKind::V2, since, 1)
        })
    }

    /// Creates a stream for all v3 revisions after `base`, and returns its number.
    pub(crate) fn add_observer(&mut self, base: i64) -> u64 {
        let next = V2Index(base.cast_unsigned() + 1);
        self.add_stream(Stream::of_all_keys(StreamKind::Observer, next, 1_000))
    }

    fn add_stream(&mut self, stream: Stream) -> u64 {
        self.begun += 1;
        let number = ((self.number as u64) << 32) | self.begun;
        self.streams.insert(number, stream);
        number
    }

    /// Handles the response to the current attempt, and returns what the client does next.
    pub(crate) fn on_response(
        &mut self,
        result: &Result<Response, RequestError>,
        node_index_of: impl Fn(NodeId) -> Option<usize>,
        options: &Options,
        site: FaultSite<'_>,
        draw: &mut Draw,
    ) -> Step {
        match result {
            Ok(response) => {
                self.learn(response);
                Step::Over
            }
            Err(RequestError::Store { header, .. }) => {
                self.memory.revision = self.memory.revision.max(header.revision);
                Step::Over
            }
            Err(RequestError::NotLeader { leader }) => {
                self.favourite = match leader.and_then(node_index_of) {
                    Some(node_index) => node_index,
                    None => draw.index(options.members),
                };
                self.retry(options.config.heartbeat_interval, draw)
            }
            Err(RequestError::Busy | RequestError::DiskFull | RequestError::Stopping) => {
                self.retry(options.config.heartbeat_interval * 2, draw)
            }
            Err(RequestError::Dropped) => self.on_unknown_outcome(options, site, draw),
        }
    }

    /// Handles an attempt that ended without a response, so that its outcome is unknown.
    pub(crate) fn on_unknown_outcome(
        &mut self,
        options: &Options,
        mut site: FaultSite<'_>,
        draw: &mut Draw,
    ) -> Step {
        let Some(pending) = &self.pending else {
            return Step::Over;
        };
        self.favourite = draw.index(options.members);
        // Repeating a write is safe only if it has a request ID, by which members deduplicate it.
        let is_retried = match pending.request() {
            Invocation::Write(command) if Access::of(pending.request()) == Access::Write => {
                command.client.is_some() && (self.is_probe || draw.percent(80))
            }
            Invocation::Write(_) | Invocation::Read(_) => draw.percent(50),
        };
        if pending.has_request_id() && options.members > 1 {
            let is_elsewhere = draw.percent(site.intensities().scale(Fault::RETRY_ELSEWHERE, 100));
            if site.try_inject(Fault::RETRY_ELSEWHERE, is_elsewhere) {
                let offset = draw.index(options.members - 1);
                self.favourite = (pending.node_index() + 1 + offset) % options.members;
            }
        }
        if is_retried {
            self.retry(options.config.heartbeat_interval, draw)
        } else {
            Step::Over
        }
    }

    /// Handles an attempt that the node did not accept.
    pub(crate) fn on_connection_refused(&mut self, options: &Options, draw: &mut Draw) -> Step {
        self.favourite = draw.index(options.members);
        self.retry(options.config.heartbeat_interval, draw)
    }

    /// Kills the client (K4). It loses its state and continues as a new client.
    pub(crate) fn restart(&mut self) {
        self.pending = None;
        self.memory = Memory::default();
        self.v3 = v3::Memory::default();
        self.sequence = 0;
        self.deaths += 1;
    }

    /// Handles an event for `stream`, and returns what the watcher does next.
    pub(crate) fn on_event(&mut self, stream: u64, event: &Event) -> Read {
        let Some(state) = self.streams.get_mut(&stream) else {
            return Read::On;
        };
        let index = event.id.index();
        state.next = Some(index.next());
        state.credit = state.credit.saturating_sub(1);
        self.memory.revision = self.memory.revision.max(index);
        if state.once {
            return Read::Enough;
        }
        if state.credit == state.early {
            Read::Pause(state.read_time())
        } else {
            Read::On
        }
    }

    /// Handles the end of a watch of `stream`, and returns whether to reopen it.
    pub(crate) fn on_watch_end(&mut self, stream: u64, reason: EndReason, resume: V2Index) -> bool {
        let Some(state) = self.streams.get_mut(&stream) else {
            return false;
        };
        state.open = None;
        match reason {
            EndReason::Stopping | EndReason::HistoryLost => {
                state.next = Some(resume);
                true
            }
            // Retrying does not help with cleared history or too many watches.
            EndReason::Cleared { .. } | EndReason::Busy => {
                self.streams.remove(&stream);
                false
            }
        }
    }

    /// Schedules another attempt after one to three times `after`, unless the client gives up.
    fn retry(&mut self, after: Duration, draw: &mut Draw) -> Step {
        let Some(pending) = &mut self.pending else {
            return Step::Over;
        };
        // The heal phase itself repeats a probe without an ID, at a member of its choice.
        let is_over = if self.is_probe {
            !pending.has_request_id()
        } else {
            pending.attempt >= ATTEMPTS_MAX
        };
        if is_over {
            return Step::Over;
        }
        pending.attempt += 1;
        pending.node_index = self.favourite;
        Step::Ask {
            after: after * u32::try_from(draw.between(1, 3)).expect("the factor fits u32"),
        }
    }

    fn request_id(
        &mut self,
        options: &Options,
        number: u64,
        draw: &mut Draw,
    ) -> Option<ClientRequest> {
        if !draw.percent(options.mix.named) {
            return None;
        }
        // After each death, the client uses a new ID.
        let client = self.number as u64 + (self.deaths << 16);
        if draw.percent(30) {
            let text = format!("{client}:{number}");
            return Some(ClientRequest::Opaque(Value::from(text.as_str())));
        }
        let acked = self.sequence.saturating_sub(draw.below(3));
        self.sequence += 1;
        Some(ClientRequest::Numbered {
            client,
            sequence: self.sequence,
            acked,
        })
    }

    fn learn(&mut self, response: &Response) {
        self.memory.revision = self.memory.revision.max(response.header.revision);
        let mut remember = |path, node: &quorate_core::store::NodeState| {
            if let Some(value) = &node.value {
                self.memory.remember(path, value, node.modified.index());
            }
        };
        match &response.body {
            Body::Done => {}
            Body::Changed(event) => remember(&event.path, &event.node),
            Body::Found(tree) => {
                remember(&tree.path, &tree.node);
                for child in &tree.children {
                    remember(&child.path, &child.node);
                }
            }
        }
    }
}

/// A generated client operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GeneratedOperation {
    /// Its sequence number at the client.
    pub number: u64,
    /// The node to ask first. A watch is opened anywhere.
    #[serde(alias = "seat")]
    pub node_index: usize,
    /// For a watch: the credit granted at a time, and the time taken to read it.
    pub pace: (u32, Duration),
    /// For a watch: more credit is requested when this much remains.
    #[serde(default)]
    pub early: u32,
    /// The operation.
    #[serde(alias = "wish")]
    pub request: PlannedRequest,
}

impl GeneratedOperation {
    pub(crate) const fn request(&self) -> &PlannedRequest {
        &self.request
    }

    pub(crate) const fn node_index(&self) -> usize {
        self.node_index
    }

    /// Whether this is a slow watcher (K5).
    #[must_use]
    pub(crate) fn is_slow(&self) -> bool {
        let slowest = Duration::from_millis(SLOWEST_MILLIS);
        matches!(self.request, PlannedRequest::Watch { .. }) && self.pace.1 >= slowest
    }
}

/// What a client begins.
#[derive(Clone, Debug)]
pub(crate) enum Started {
    /// An operation at this node.
    Operation {
        /// The node's index.
        node_index: usize,
    },
    /// A watch stream, which may replace the oldest one.
    Stream {
        /// The number of the new stream.
        opened: u64,
        /// The replaced stream and its number.
        closed: Option<(u64, Stream)>,
    },
}

/// What a watcher does after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// Waits for the next event.
    On,
    /// Closes the watch, which was for one event.
    Enough,
    /// Grants more credit after this long.
    Pause(Duration),
}

/// A hash of a response, for the trace.
#[must_use]
pub(crate) fn digest(result: &Result<Response, RequestError>) -> u64 {
    let text = match result {
        Ok(Response { header, body }) => match body {
            Body::Changed(event) => format!("{}:{}", header.applied, event.id),
            Body::Done => format!("{}", header.applied),
            Body::Found(tree) => format!("{}:{}", header.applied, tree.children.len()),
        },
        Err(RequestError::Store { header, error }) => format!("{}:{error}", header.applied),
        Err(error) => error.to_string(),
    };
    xxhash_rust::xxh3::xxh3_64(text.as_bytes())
}
