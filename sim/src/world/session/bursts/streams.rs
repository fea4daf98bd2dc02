//! Takes each call of a drill through the stages that it has in the server.

use quorate_core::session::{
    AccountId, AdmissionOutput, ChargeKind, Claim, Direction, QueuePlace, RATE_MIN, SILENCE_MAX,
    WAIT_MAX, WriteWeight,
};
use quorate_core::{Config, Duration, Instant};

use super::clients::{Call, Connection, FAST};
use super::{BYSTANDER, Drill};
use crate::check::{Verdict, ensure};

const HEAD_BYTES: usize = 800;
const FRAME_BYTES: usize = 16 << 10;
/// The bytes that commit in one tick, unless one write is larger.
const COMMIT_BYTES: usize = 2 * FAST;
/// The server's grace period for a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest that the bystander may wait at one stage while commits go on. The first few uploads
/// of each burst take turns with its own, which overtakes them after two seconds.
const BYSTANDER_WAIT_MAX: Duration = Duration::from_millis(2_500);
/// Clients renew a lease of 30 s after a third of that time.
const KEEPALIVE_WAIT_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Stream {
    pub client: usize,
    pub call: Call,
    stage: Stage,
    /// When the stage began, or was last given more time.
    since: Instant,
    /// The bytes of its body or response that have crossed the link.
    moved: usize,
    /// The part of its body that has arrived while its handler did not read.
    buffered: usize,
    is_window_shut: bool,
    place: Option<QueuePlace>,
    claim: Option<Claim<usize>>,
}

/// The stage at which a call waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    HandlerMemory,
    /// The first frame of its body, which has the length.
    Length,
    BodyMemory,
    Body,
    /// The copies that a body on a blocked connection gets once it has arrived.
    CopyMemory,
    WriteWindow,
    Commit,
    ResponseMemory,
    Response,
    Nothing,
}

impl Call {
    const fn bytes(self) -> usize {
        match self {
            Self::Put(bytes) | Self::Get(bytes) => bytes,
            Self::Lasting => 0,
        }
    }
}

impl Drill {
    pub(super) fn open(
        &mut self,
        client: usize,
        (connection, window): (AccountId, usize),
        call: Call,
        arrived: usize,
    ) -> Verdict {
        // A stream that has used up its window in the backlog has no place on the link.
        let is_window_shut =
            (window..call.bytes()).contains(&arrived) && !self.clients[client].is_proxy;
        let id = (self.admission).open_request(connection, Some(self.opened.len()));
        self.opened.push(id);
        let length = matches!(call, Call::Get(_)).then_some(0);
        let prepaid = self.admission.charge_head(self.now, id, HEAD_BYTES, length);
        self.admission.trust(id, None);
        self.admission.force_input(self.now, id, arrived);
        let stream = Stream {
            client,
            call,
            stage: Stage::HandlerMemory,
            since: self.now,
            moved: arrived,
            buffered: arrived,
            is_window_shut,
            place: None,
            claim: None,
        };
        self.streams.insert(id, stream);
        let mut kind = ChargeKind::Brief;
        match call {
            Call::Put(bytes) if arrived < bytes && !is_window_shut => {
                self.join_link(id, Direction::Input);
            }
            Call::Put(_) | Call::Get(_) => {}
            Call::Lasting => {
                // Every other client renews leases.
                kind = [ChargeKind::Lasting, ChargeKind::Keepalive][client % 2];
                self.admission.set_lasting(id);
            }
        }
        if prepaid.covers_handler(kind) {
            return self.on_granted(id);
        }
        let bytes = self.admission.handler_charge(id, prepaid, kind);
        self.charge(id, Stage::HandlerMemory, (kind, bytes))
    }

    /// Moves one tick's worth of frames over a client's link.
    pub(super) fn move_frames(&mut self, client: usize, direction: Direction) -> Verdict {
        let mut left = self.clients[client].link_bytes;
        let is_proxy = self.clients[client].is_proxy;
        let allowance = self.connection(client).allowance;
        if direction == Direction::Input {
            left = left.min(allowance.connection_bytes) - self.connection(client).early_bytes;
        }
        while left > 0
            && let Some(id) = self.clients[client].turns[direction as usize].pop_front()
        {
            if id == self.connection(client).account {
                self.connection(client).keepalive_since = None;
                continue;
            }
            let stream = self.stream(id);
            let is_wide = matches!(stream.stage, Stage::Body | Stage::Response);
            let room = match is_wide {
                true => FRAME_BYTES,
                false => allowance.stream_bytes.saturating_sub(stream.moved),
            };
            if room == 0 && is_proxy {
                self.clients[client].turns[direction as usize].push_front(id);
                break;
            } else if room == 0 {
                stream.is_window_shut = true;
                continue;
            }
            let bytes = FRAME_BYTES
                .min(room)
                .min(stream.call.bytes() - stream.moved);
            stream.moved += bytes;
            let (stage, is_complete) = (stream.stage, stream.moved == stream.call.bytes());
            // A stream loses its place on the link while it waits for a wider window.
            stream.is_window_shut = !is_complete && !is_wide && bytes == room && !is_proxy;
            let goes_on = !is_complete && !stream.is_window_shut;
            left = left.saturating_sub(bytes);
            self.admission
                .record_flow(self.now, id, direction, bytes as u64);
            let client = &mut self.clients[client];
            let turns = &mut client.turns[direction as usize];
            if goes_on && client.is_sequential && direction == Direction::Input {
                turns.push_front(id);
            } else if goes_on {
                turns.push_back(id);
            }
            if matches!(stage, Stage::Length | Stage::Body) {
                self.admission.record_progress(self.now, id);
                self.read_body(id)?;
            } else if direction == Direction::Input {
                self.stream(id).buffered += bytes;
                self.admission.force_input(self.now, id, bytes);
            } else if is_complete {
                self.close(id);
            }
        }
        Ok(())
    }

    /// Sends a keepalive, unless the last one still waits behind the client's own bodies.
    pub(super) fn keep_alive(&mut self, client: usize) -> Verdict {
        let (now, connection) = (self.now, self.connection(client));
        let (id, since) = (
            connection.account,
            *connection.keepalive_since.get_or_insert(now),
        );
        if since == now {
            self.clients[client].turns[Direction::Input as usize].push_back(id);
        }
        let is_in_time = self.is_overloaded || now.since(since) <= KEEPALIVE_WAIT_MAX;
        ensure(is_in_time, "B15", &[], || {
            format!("a keepalive of client {client} has waited behind its burst since {since:?}")
        })
    }

    pub(super) fn reopen_windows(&mut self, client: usize) {
        for (&id, stream) in &mut self.streams {
            if stream.client == client && std::mem::take(&mut stream.is_window_shut) {
                self.clients[client].turns[Direction::Input as usize].push_back(id);
            }
        }
    }

    pub(super) fn commit(&mut self) {
        let mut left = COMMIT_BYTES;
        while left > 0
            && let Some((id, bytes)) = self.log.pop_front()
        {
            left = left.saturating_sub(bytes);
            self.close(id);
        }
        self.propose_granted();
    }

    pub(super) fn deliver_verdicts(&mut self) -> Verdict {
        for output in self.admission.poll(self.now) {
            if let AdmissionOutput::Granted(id) = output {
                self.on_granted(id)?;
            } else if let AdmissionOutput::Refused(id) = output
                && self.clients[self.streams[&id].client].repeats_calls
            {
                self.refused.push(id);
            } else if let AdmissionOutput::Evict(eviction) = &output
                && let Some(id) = eviction.handle.map(|it| self.opened[it])
                && let Some(stream) = self.streams.get(&id)
                && matches!(stream.stage, Stage::Length | Stage::Body)
                && self.clients[stream.client].may_be_evicted
            {
                self.refused.push(id);
            } else {
                let used = self.admission.used();
                return ensure(false, "B15", &[], || {
                    format!("with {used} bytes in use, a burst causes {output:?}")
                });
            }
        }
        for id in std::mem::take(&mut self.refused) {
            self.repeat(id);
        }
        // The leader's limit is for the writes of all members, and keepalives need room too.
        let limits = Config::default();
        let (count, bytes) = (
            self.log.len(),
            self.log.iter().map(|it| it.1).sum::<usize>(),
        );
        let fits =
            count < limits.proposals_max && bytes * self.members < limits.uncommitted_bytes_max;
        ensure(fits, "B15", &[], || {
            format!(
                "one of {} members has {count} writes of {bytes} bytes in flight",
                self.members
            )
        })
    }

    pub(super) fn check_timeouts(&mut self) -> Verdict {
        let (now, admission) = (self.now, &mut self.admission);
        for (&id, stream) in &mut self.streams {
            let waited = now.since(stream.since);
            let body_time = BODY_TIMEOUT + Duration::from_secs(stream.moved as u64 / RATE_MIN);
            if matches!(stream.stage, Stage::Length | Stage::Body) && waited >= SILENCE_MAX {
                admission.on_no_input(now, id);
            }
            let may_go_on = if stream.client == BYSTANDER && !self.is_overloaded {
                matches!(stream.stage, Stage::Commit | Stage::Nothing)
                    || waited.min(now.since(self.paused_at)) <= BYSTANDER_WAIT_MAX
            } else if let Some(place) = stream.place.filter(|_| waited >= WAIT_MAX) {
                stream.since = now;
                admission.may_keep_waiting(now, place)
            } else if matches!(stream.stage, Stage::Length | Stage::Body) && waited >= body_time {
                stream.since = now;
                admission.extend_transfer(now, id)
            } else {
                true
            };
            ensure(may_go_on, "B15", &[], || {
                format!("during a burst, a call times out after {waited:?}: {stream:?}")
            })?;
        }
        Ok(())
    }

    fn charge(
        &mut self,
        id: AccountId,
        stage: Stage,
        (kind, bytes): (ChargeKind, usize),
    ) -> Verdict {
        self.enter(id, stage);
        if self.admission.take(self.now, id, kind, bytes) {
            return self.on_granted(id);
        }
        let place = self.admission.wait(self.now, id, kind, bytes, id).ok();
        if place.is_none() && self.clients[self.streams[&id].client].repeats_calls {
            self.refused.push(id);
            return Ok(());
        }
        let (used, stream) = (self.admission.used(), self.stream(id));
        stream.place = place;
        ensure(place.is_some(), "B15", &[], || {
            format!("with {used} bytes in use, a call of a burst may not wait: {stream:?}")
        })
    }

    fn on_granted(&mut self, id: AccountId) -> Verdict {
        let stream = self.stream(id);
        stream.place = None;
        match (stream.call, stream.stage) {
            (Call::Lasting, _) => self.enter(id, Stage::Nothing),
            (Call::Get(bytes), Stage::HandlerMemory) => {
                self.charge(id, Stage::ResponseMemory, (ChargeKind::Brief, bytes))?;
            }
            (Call::Get(_), _) => {
                self.enter(id, Stage::Response);
                self.admission.finish(self.now, id);
                self.join_link(id, Direction::Output);
            }
            (Call::Put(_), Stage::HandlerMemory) => {
                self.enter(id, Stage::Length);
                self.read_body(id)?;
            }
            (Call::Put(bytes), Stage::CopyMemory) => self.write(id, bytes),
            (Call::Put(_), _) => {
                self.enter(id, Stage::Body);
                self.read_body(id)?;
            }
        }
        Ok(())
    }

    /// The handler takes what has arrived, which opens the stream's window.
    fn read_body(&mut self, id: AccountId) -> Verdict {
        let stream = self.stream(id);
        let (stage, moved, bytes) = (stream.stage, stream.moved, stream.call.bytes());
        let buffered = std::mem::take(&mut stream.buffered);
        if stage == Stage::Body && std::mem::take(&mut stream.is_window_shut) {
            self.join_link(id, Direction::Input);
        }
        self.admission.release(id, buffered);
        if stage == Stage::Length && moved > 0 {
            let charge = self.admission.body_charge(id, bytes);
            self.charge(id, Stage::BodyMemory, charge)?;
        } else if moved < bytes {
            self.admission
                .await_transfer(self.now, id, Direction::Input);
        } else if let owed @ 1.. = self.admission.take_owed_bytes(id) {
            self.charge(id, Stage::CopyMemory, (ChargeKind::Brief, owed))?;
        } else {
            self.write(id, bytes);
        }
        Ok(())
    }

    fn write(&mut self, id: AccountId, bytes: usize) {
        let permits = WriteWeight::single(bytes).permits(self.members);
        let client = self.stream(id).client;
        self.enter(id, Stage::WriteWindow);
        let claim = if bytes <= FRAME_BYTES
            && let Some(claim) = self.window.take_uncontended(permits)
        {
            self.propose(id);
            claim
        } else {
            self.window.request(client, permits, id)
        };
        self.stream(id).claim = Some(claim);
        self.propose_granted();
    }

    fn propose_granted(&mut self) {
        while let Some(id) = self.window.grant_next() {
            self.propose(id);
        }
    }

    fn propose(&mut self, id: AccountId) {
        self.enter(id, Stage::Commit);
        self.log.push_back((id, self.streams[&id].call.bytes()));
    }

    /// Ends a call that was refused. Its client starts it again in the next tick.
    fn repeat(&mut self, id: AccountId) {
        let Stream { client, call, .. } = self.streams[&id];
        self.clients[client].turns[Direction::Input as usize].retain(|&it| it != id);
        self.clients[client].queued.push_back(call);
        self.close(id);
    }

    fn close(&mut self, id: AccountId) {
        let stream = self.streams.remove(&id).expect("it is open");
        if let Some(claim) = &stream.claim {
            self.window.release(claim);
        }
        self.admission.close(self.now, id);
        self.connection(stream.client).open -= 1;
    }

    fn connection(&mut self, client: usize) -> &mut Connection {
        let connection = self.clients[client].connection.as_mut();
        connection.expect("a client connects in its first tick")
    }

    fn join_link(&mut self, id: AccountId, direction: Direction) {
        let client = &mut self.clients[self.streams[&id].client];
        match client.is_reversed {
            true => client.turns[direction as usize].push_front(id),
            false => client.turns[direction as usize].push_back(id),
        }
    }

    fn enter(&mut self, id: AccountId, stage: Stage) {
        let (now, stream) = (self.now, self.stream(id));
        stream.stage = stage;
        stream.since = now;
    }

    fn stream(&mut self, id: AccountId) -> &mut Stream {
        self.streams.get_mut(&id).expect("it is open")
    }
}
