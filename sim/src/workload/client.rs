//! A client with one request in flight and several open watches.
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

use crate::check::linearizability::Invocation;
use crate::check::v3::request::Access;
use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::FaultSite;
use crate::options::Options;
use crate::rng::{Draw, Purpose, Seed};
use crate::workload::{Memory, PlannedRequest, contend, v3, wish};

/// Open watches of one client; one more closes the oldest.
const STREAMS_MAX: usize = 4;

/// The time that the slowest watchers take to read (K5).
const SLOWEST_MILLIS: u64 = 1_000;

/// The maximum number of attempts per operation.
const ATTEMPTS_MAX: u64 = 12;

/// One client.
#[derive(Debug)]
pub struct Client {
    /// The client's number.
    pub number: usize,
    /// Operations begun.
    pub begun: u64,
    /// Its operation in flight.
    pub pending: Option<Pending>,
    /// Its watches, by stream.
    pub streams: BTreeMap<u64, Stream>,
    /// What it has seen.
    pub memory: Memory,
    pub(crate) v3: v3::Memory,
    /// The sequence number of its last numbered request.
    sequence: u64,
    /// How often it has died (K4).
    lives: u64,
    /// The node it asks first.
    pub favourite: usize,
    /// Whether this is the probe client, which retries forever with a request ID and never without.
    is_persistent: bool,
}

/// An operation without an answer yet.
#[derive(Clone, Debug)]
pub struct Pending {
    /// Its number, unique in the run.
    pub operation: u64,
    /// The request.
    pub asked: Invocation,
    /// The attempt's number.
    pub attempt: u64,
    /// The node asked.
    pub seat: usize,
}

impl Pending {
    /// Whether it carries a request id, and so may be repeated.
    #[must_use]
    pub fn is_named(&self) -> bool {
        matches!(&self.asked, Invocation::Write(command) if command.client.is_some())
    }
}

/// One attempt of an operation, in transit to a node or back. It travels on even if its client has
/// given up.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The client that sent it.
    pub client: usize,
    /// The number of the operation.
    pub operation: u64,
    /// The attempt's number.
    pub attempt: u64,
    /// The node asked.
    pub seat: usize,
    /// The request.
    pub asked: Invocation,
    /// Whether this is a duplicate whose response the client does not await.
    pub is_needless: bool,
}

impl Pending {
    /// The current attempt of this operation by `client`.
    #[must_use]
    pub fn letter(&self, client: usize, is_needless: bool) -> Attempt {
        Attempt {
            client,
            operation: self.operation,
            attempt: self.attempt,
            seat: self.seat,
            asked: self.asked.clone(),
            is_needless,
        }
    }
}

/// One stream of events, over any number of watches.
#[derive(Clone, Debug)]
pub struct Stream {
    /// The keys watched.
    pub filter: Filter,
    /// The index at which to resume, or `None` to start from now.
    pub next: Option<V2Index>,
    /// Whether it ends after one event.
    pub once: bool,
    /// How often it was opened.
    pub opened: u64,
    /// The watch that is open now, and where.
    pub open: Option<(WatchId, usize)>,
    /// The remaining credit in events.
    pub credit: u32,
    /// The credit granted at a time, and the time taken to read it.
    pub pace: (u32, Duration),
    /// More credit is requested when this much remains.
    pub early: u32,
}

/// What a client does next.
#[derive(Clone, Debug)]
pub enum Step {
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
    pub fn new(number: usize, options: &Options) -> Self {
        Self {
            number,
            begun: 0,
            pending: None,
            streams: BTreeMap::new(),
            memory: Memory::default(),
            v3: v3::Memory::default(),
            sequence: 0,
            lives: 0,
            favourite: number % options.members,
            is_persistent: number == options.clients,
        }
    }

    /// Generates the client's next operation.
    pub fn wants(
        &mut self,
        seed: Seed,
        options: &Options,
        intensities: &Intensities,
        paths: &[Path],
    ) -> Wanted {
        let number = self.begun + 1;
        let client = self.number as u64;
        let mut draw = seed.draw(Purpose::Workload, client, number);
        let name = self.name(options, number, &mut draw);
        let mut apart = seed.draw(Purpose::Wish, client, number);
        let padding = apart
            .percent(intensities.scale(Fault::K8, 20))
            .then(|| apart.place(4_000));
        let tag = format!("{client}.{number}");
        let wish = if options.speaks_v3(self.number) {
            let mut generator = v3::Generator {
                paths,
                memory: &mut self.v3,
                tag,
                padding: padding.unwrap_or(0),
                keeps_history: options.keeps_history(),
                purges: options.purges(),
                draw: &mut draw,
            };
            generator.wish(
                &mut seed.draw(Purpose::Workload, u64::MAX, 0),
                name,
                self.memory.authorized,
            )
        } else if options.run.has_v3() && apart.percent(15) {
            contend(&self.memory, &tag, name, &mut draw)
        } else {
            let mut wish = wish(
                &options.mix,
                paths,
                client,
                number,
                &self.memory,
                name,
                &mut draw,
            );
            if let Some(bytes) = padding {
                wish.swell(bytes);
            }
            wish.vary(&self.memory, &tag, &options.settings, &mut apart);
            if apart.one_in(30) {
                super::boundaries::apply(&mut wish, &mut apart);
            }
            // The black-box checker of v2 runs does not know this operation.
            if options.run.has_v3()
                && apart.one_in(300)
                && let PlannedRequest::Write(command) = &mut wish
            {
                let to = self.memory.revision.plus(apart.below(30));
                Arc::make_mut(command).operation = Operation::advance_index(to);
            }
            if options.keeps_history()
                && let PlannedRequest::Write(command) = &mut wish
                && let Operation::Configure(settings) = &mut Arc::make_mut(command).operation
            {
                settings.clone_from(&options.settings);
            }
            wish
        };
        let (mut node_index, mut pace) = (self.favourite, (1_000, Duration::ZERO));
        let mut early = 0;
        match &wish {
            PlannedRequest::Watch { .. } => {
                let take = *draw.pick(&[1, 2, 10, 1_000]);
                let slow = *draw.pick(&[0, 1, 20, SLOWEST_MILLIS]);
                pace = (take, Duration::from_millis(slow));
                if slow == SLOWEST_MILLIS && !intensities.on(Fault::K5) {
                    pace.1 = Duration::ZERO;
                }
                // Some watchers renew their credit before it runs out.
                if apart.percent(50) {
                    early =
                        u32::try_from(apart.below(u64::from(take))).expect("less than it takes");
                }
            }
            PlannedRequest::Write(_) | PlannedRequest::Read(_) => {
                let is_local = matches!(&wish, PlannedRequest::Read(query)
                    if matches!(query.consistency, Consistency::Local { .. }));
                let strays = is_local || draw.one_in(10);
                if strays || draw.percent(intensities.scale(Fault::K9, 95)) {
                    node_index = draw.place(options.members);
                }
            }
        }
        Wanted {
            number,
            seat: node_index,
            pace,
            early,
            wish,
        }
    }

    /// Begins `wanted`, as a pending operation or as a stream to open.
    pub fn begin(&mut self, wanted: Wanted) -> Begun {
        self.begun = wanted.number;
        let operation = ((self.number as u64) << 32) | self.begun;
        let node_index = wanted.seat;
        let asked = match wanted.wish {
            PlannedRequest::Watch {
                filter,
                since,
                once,
            } => {
                let stream = Stream {
                    filter,
                    next: since,
                    once,
                    opened: 0,
                    open: None,
                    credit: 0,
                    pace: wanted.pace,
                    early: wanted.early,
                };
                self.streams.insert(operation, stream);
                let oldest = self.streams.first_key_value().map(|(&oldest, _)| oldest);
                let closed = oldest
                    .filter(|_| self.streams.len() > STREAMS_MAX)
                    .and_then(|oldest| Some((oldest, self.streams.remove(&oldest)?)));
                return Begun::Stream {
                    opened: operation,
                    closed,
                };
            }
            PlannedRequest::Write(command) => Invocation::Write(command),
            PlannedRequest::Read(query) => Invocation::Read(query),
        };
        self.pending = Some(Pending {
            operation,
            asked,
            attempt: 1,
            seat: node_index,
        });
        Begun::Operation { seat: node_index }
    }

    /// Creates a stream for the first event from `since` on, at any key, and returns its number.
    pub fn looks_back(&mut self, since: V2Index) -> u64 {
        self.begun += 1;
        let number = ((self.number as u64) << 32) | self.begun;
        let stream = Stream {
            filter: Filter {
                path: Path::root(),
                recursive: true,
            },
            next: Some(since),
            once: true,
            opened: 0,
            open: None,
            credit: 0,
            pace: (1, Duration::ZERO),
            early: 0,
        };
        self.streams.insert(number, stream);
        number
    }

    /// Handles the response to the current attempt, and returns the next step.
    pub fn answered(
        &mut self,
        result: &Result<Response, RequestError>,
        node_index_of: impl Fn(NodeId) -> Option<usize>,
        options: &Options,
        here: FaultSite<'_>,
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
                    None => draw.place(options.members),
                };
                self.again(options.config.heartbeat_interval, draw)
            }
            Err(RequestError::Busy | RequestError::DiskFull | RequestError::Stopping) => {
                self.again(options.config.heartbeat_interval * 2, draw)
            }
            Err(RequestError::Dropped) => self.lost(options, here, draw),
        }
    }

    /// Handles an attempt that ended without a response, so that its outcome is unknown.
    pub fn lost(&mut self, options: &Options, mut here: FaultSite<'_>, draw: &mut Draw) -> Step {
        let Some(pending) = &self.pending else {
            return Step::Over;
        };
        self.favourite = draw.place(options.members);
        let persists = self.is_persistent;
        let repeatable = match &pending.asked {
            Invocation::Write(command) if Access::of(&pending.asked) == Access::Write => {
                command.client.is_some() && (persists || draw.percent(80))
            }
            Invocation::Write(_) | Invocation::Read(_) => draw.percent(50),
        };
        let is_elsewhere = |draw: &mut Draw| draw.percent(here.dials().scale(Fault::K2, 100));
        if pending.is_named() && options.members > 1 {
            let is_elsewhere = is_elsewhere(draw);
            if here.strikes(Fault::K2, is_elsewhere) {
                let others = draw.place(options.members - 1);
                self.favourite = (pending.seat + 1 + others) % options.members;
            }
        }
        if repeatable {
            self.again(options.config.heartbeat_interval, draw)
        } else {
            Step::Over
        }
    }

    /// Handles an attempt that the node did not accept.
    pub fn refused(&mut self, options: &Options, draw: &mut Draw) -> Step {
        self.favourite = draw.place(options.members);
        self.again(options.config.heartbeat_interval, draw)
    }

    /// Kills the client (K4). It loses its state and continues as a new client.
    pub fn dies(&mut self) {
        self.pending = None;
        self.memory = Memory::default();
        self.v3 = v3::Memory::default();
        self.sequence = 0;
        self.lives += 1;
    }

    /// Handles an event for `stream`, and returns what the watcher does next.
    pub fn notified(&mut self, stream: u64, event: &Event) -> Read {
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
            Read::Pause(state.pace.1)
        } else {
            Read::On
        }
    }

    /// Handles the end of a watch of `stream`, and returns whether to reopen it.
    pub fn ended(&mut self, stream: u64, reason: EndReason, resume: V2Index) -> bool {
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

    fn again(&mut self, after: Duration, draw: &mut Draw) -> Step {
        let Some(pending) = &mut self.pending else {
            return Step::Over;
        };
        // The heal phase resends its own probes, to the member that it chooses.
        let is_over = match self.is_persistent {
            true => !pending.is_named(),
            false => pending.attempt >= ATTEMPTS_MAX,
        };
        if is_over {
            return Step::Over;
        }
        pending.attempt += 1;
        pending.seat = self.favourite;
        Step::Ask {
            after: after * u32::try_from(draw.between(1, 3)).expect("small"),
        }
    }

    fn name(&mut self, options: &Options, number: u64, draw: &mut Draw) -> Option<ClientRequest> {
        if !draw.percent(options.mix.named) {
            return None;
        }
        let client = self.number as u64 + (self.lives << 16);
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
        let mut saw = |path, node: &quorate_core::store::NodeState| {
            if let Some(value) = &node.value {
                self.memory.saw(path, value, node.modified.index());
            }
        };
        match &response.body {
            Body::Done => {}
            Body::Changed(event) => saw(&event.path, &event.node),
            Body::Found(tree) => {
                saw(&tree.path, &tree.node);
                for child in &tree.children {
                    saw(&child.path, &child.node);
                }
            }
        }
    }
}

/// A generated client operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Wanted {
    /// Its sequence number at the client.
    pub number: u64,
    /// The node to ask first. A watch is opened anywhere.
    pub seat: usize,
    /// For a watch: the credit granted at a time, and the time taken to read it.
    pub pace: (u32, Duration),
    /// For a watch: more credit is requested when this much remains.
    #[serde(default)]
    pub early: u32,
    /// The operation.
    pub wish: PlannedRequest,
}

impl Wanted {
    /// Whether this is a slow watcher (K5).
    #[must_use]
    pub fn is_slow(&self) -> bool {
        let slowest = Duration::from_millis(SLOWEST_MILLIS);
        matches!(self.wish, PlannedRequest::Watch { .. }) && self.pace.1 >= slowest
    }
}

/// What a client begins.
#[derive(Clone, Debug)]
pub enum Begun {
    /// An operation at this node.
    Operation {
        /// The node's index.
        seat: usize,
    },
    /// A stream; perhaps another is closed for it.
    Stream {
        /// The new one.
        opened: u64,
        /// The old one.
        closed: Option<(u64, Stream)>,
    },
}

/// What a watcher does after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// Waits for the next.
    On,
    /// Has what it wanted.
    Enough,
    /// Reads for that long before it asks for more.
    Pause(Duration),
}

/// A hash of a response, for the trace.
#[must_use]
pub fn digest(result: &Result<Response, RequestError>) -> u64 {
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
