//! Grants charges, and keeps those that do not fit in the lanes of the queue.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Bound;

use super::bursts::BURST_REQUESTS;
use super::requests::REQUEST_BYTES;
use super::{
    AccountId, Admission, AdmissionOutput, BODY_COPIES, ChargeKind, Lane, OVERDUE, QueuePlace,
    REFUSAL_PERIOD, UPLOAD_TURN, Waiter, eviction,
};
use crate::time::Instant;

impl<H: Clone, W> Admission<H, W> {
    /// Adds `bytes` to an account if they fit now, and returns whether they did. A new upload also
    /// may not overtake those that wait.
    #[must_use]
    pub fn take(&mut self, now: Instant, id: AccountId, kind: ChargeKind, bytes: usize) -> bool {
        if kind == ChargeKind::Upload && self.connection(id).is_proxy {
            return self.grant_one_copy(id, bytes);
        }
        let lane = self.lane(id, kind);
        let is_behind = self.needs_turn(id, kind) && self.lane_heads().any(|it| it.lane == lane);
        !is_behind && self.grant(now, id, lane, bytes)
    }

    /// Queues a charge that [`take`](Self::take) did not grant.
    ///
    /// # Errors
    /// Returns `handle` if the charge can never fit, or if waiting itself would exceed the budget.
    pub fn wait(
        &mut self,
        now: Instant,
        id: AccountId,
        kind: ChargeKind,
        bytes: usize,
        handle: W,
    ) -> Result<QueuePlace, W> {
        let (account, connection) = (&self.accounts[id.0], self.connection(id));
        let is_upload = kind == ChargeKind::Upload;
        // Waiting costs the memory that the request holds, and the body that arrives meanwhile.
        // HTTP/1 leaves that body in the socket, and a narrow window leaves it in the client.
        let can_narrow = connection.has_allowance && connection.is_bursting();
        let is_buffered = is_upload && connection.is_multiplexed && !can_narrow;
        let buffered = (bytes / BODY_COPIES).min(self.stream_window()) * usize::from(is_buffered);
        // A large result that only needs a little more to be sent is about to free its memory.
        let is_finishing = kind == ChargeKind::Brief
            && !account.is_lasting
            && !connection.is_guest
            && account.bytes > eviction::LARGE_BYTES
            && bytes <= self.small_bytes();
        let held_max = if is_finishing {
            REQUEST_BYTES
        } else {
            self.small_bytes()
        };
        let cost = account.bytes.min(held_max) + buffered;
        // A charge may wait only within two limits: `waiting_max` on the cost of all waiters, and
        // `used_max` on the memory in use. An upload that has begun is exempt from the first. Once
        // waiters cost over a sixteenth, uploads and costly waiters get lower limits than the rest.
        // The rest may wait even if the budget is overdrawn by a quarter (level 20), because
        // eviction is already ending that overdraft.
        let (waiting_max, used_max) = if account.upload_bytes > 0 {
            (usize::MAX, self.level(20))
        } else if (is_upload || cost > eviction::LARGE_BYTES) && self.waiting_bytes > self.level(1)
        {
            (self.level(10), self.total)
        } else if kind == ChargeKind::Lasting && connection.lasting >= BURST_REQUESTS {
            // Each waiting stream invites another. Together they would overdraw the budget, which
            // closes their connection with the streams that did fit.
            (self.level(11), self.level(14))
        } else {
            (self.level(11), self.level(20))
        };
        // Refuse at once what is unlikely to be granted: an account that would alone exceed the
        // level for any charge, a guest's stream, or a stream in its `REFUSAL_PERIOD`. An upload
        // that keeps the others from ending would never get their memory.
        let is_hopeless = match kind {
            ChargeKind::Upload if self.would_block(id) => true,
            ChargeKind::Brief | ChargeKind::Upload => {
                bytes > self.small_bytes() && account.bytes + bytes > self.level(12)
            }
            ChargeKind::Lasting => {
                let is_recent = |at| now.since(at) < REFUSAL_PERIOD;
                let is_guest_stream = connection.is_guest && connection.account != id;
                is_guest_stream
                    || account.refused_at.is_some_and(is_recent)
                    || account.bytes + bytes > self.level(12)
            }
            ChargeKind::Keepalive => false,
        };
        // Guests' memory counts only against guests: for any other client, they can be evicted.
        let used = self.usage.trusted + self.usage.guests * usize::from(connection.is_guest);
        // One large response can overdraw the budget by any amount, until its stream has ended.
        // That must not refuse all other clients, so waiters may always cost up to a sixteenth.
        let is_overdrawn = used > used_max && self.waiting_bytes + cost > self.level(1);
        if is_hopeless || self.waiting_bytes + cost > waiting_max || is_overdrawn {
            return Err(handle);
        }
        let held = connection.bytes + self.owners[connection.owner].bytes;
        // A lane is ordered by `rank`. An upload that has begun, and a finishing request, get time
        // zero and so go first, because they hold memory already. Other charges rank as if they had
        // arrived later, the more their connection and its owner hold: by half of `OVERDUE` if both
        // hold half of the budget, for example.
        let rank = if account.upload_bytes > 0 || is_finishing {
            Instant::default()
        } else {
            now + OVERDUE * percent(held / 2, self.total) / 100
        };
        let place = QueuePlace {
            lane: self.lane(id, kind),
            rank: (rank, self.sequence),
        };
        self.sequence += 1;
        self.waiting_bytes += cost;
        self.connection_mut(id).waiting += 1;
        self.accounts[id.0].stalled_since = None;
        self.accounts[id.0].transfer = None;
        let waiter = Waiter {
            handle,
            account: id,
            bytes,
            cost,
            since: now,
        };
        self.queue.insert(place, waiter);
        Ok(place)
    }

    /// Removes a charge from the queue. Returns its handle unless it has left the queue already.
    pub fn cancel(&mut self, now: Instant, place: QueuePlace) -> Option<W> {
        let waiter = self.dequeue(place)?;
        if place.lane.kind == ChargeKind::Lasting && now.since(waiter.since) >= OVERDUE {
            self.accounts[waiter.account.0].refused_at = Some(now);
        }
        Some(waiter.handle)
    }

    /// Grants the waiting charges that fit, and evicts for those that do not.
    pub fn poll(&mut self, now: Instant) -> VecDeque<AdmissionOutput<H, W>> {
        loop {
            let heads: Vec<_> = self.lane_heads().collect();
            let Some(granted) = heads.into_iter().find(|&it| self.grant_waiting(now, it)) else {
                break;
            };
            self.lanes_moved_at.insert(granted.lane, now);
        }
        if self.is_search_due(now) {
            // The head of a lane must not block smaller charges for long.
            let is_overdue = |it: &Waiter<W>| now.since(it.since) >= OVERDUE;
            let overdue = self.queue.iter().filter(|(_, it)| is_overdue(it));
            for place in overdue.map(|(&place, _)| place).collect::<Vec<_>>() {
                self.grant_waiting(now, place);
            }
            self.reclaim(now);
        }
        core::mem::take(&mut self.outputs)
    }

    fn grant(&mut self, now: Instant, id: AccountId, lane: Lane, bytes: usize) -> bool {
        let kind = lane.kind;
        let takes_turn = self.needs_turn(id, kind)
            && self.upload_bytes > 0
            && self.upload_bytes + bytes > self.level(4);
        let lacks_turn = takes_turn && !self.is_turn_due(now, id, lane, bytes);
        let lacks_link = self.needs_turn(id, kind) && self.connection(id).fills_link();
        if lacks_turn || lacks_link || self.shortfall(now, self.usage, id, kind, bytes) > 0 {
            return false;
        }
        if kind == ChargeKind::Brief && bytes > eviction::LARGE_BYTES {
            self.brief_at = now;
        }
        // A guest's upload is not counted as one, so that it cannot delay other clients' turns.
        if kind == ChargeKind::Upload && !self.connection(id).is_guest {
            self.count_upload(id, bytes);
            if !lane.is_burst {
                self.upload_at = now;
            } else if takes_turn {
                self.burst_turn_at = now;
            }
        }
        self.force(id, bytes);
        if kind.is_lasting() {
            self.set_lasting(id);
        }
        let connection = &mut self.connections[self.accounts[id.0].connection];
        if connection.account == id {
            connection.since = now;
        } else if kind.is_lasting() && !connection.is_guest {
            self.usage.established += connection.bytes * usize::from(!connection.is_established);
            connection.is_established = true;
            connection.has_kept_alive |= kind == ChargeKind::Keepalive;
        }
        true
    }

    pub(super) fn count_upload(&mut self, id: AccountId, bytes: usize) {
        self.accounts[id.0].upload_bytes += bytes;
        self.connection_mut(id).upload_bytes += bytes;
        self.upload_bytes += bytes;
    }

    /// See [`UPLOAD_TURN`].
    fn is_turn_due(&self, now: Instant, id: AccountId, lane: Lane, bytes: usize) -> bool {
        let pause = UPLOAD_TURN * percent(bytes, self.small_bytes()) / 100;
        if !lane.is_burst {
            return now.since(self.upload_at) >= pause;
        }
        // More uploads do not make a full link faster. They would take the memory for the bodies
        // that the waiting ones are yet to receive.
        now.since(self.burst_turn_at) >= pause
            && self.connection(id).upload_bytes < self.small_bytes()
            && self.used().max(self.upload_bytes + self.waiting_bytes) + bytes <= self.level(12)
    }

    fn lane(&self, id: AccountId, kind: ChargeKind) -> Lane {
        let connection = self.connection(id);
        Lane {
            kind,
            is_guest: connection.is_guest,
            is_burst: self.needs_turn(id, kind) && connection.is_bursting(),
            has_full_link: self.needs_turn(id, kind) && connection.full_link.is_some(),
        }
    }

    pub(super) fn needs_turn(&self, id: AccountId, kind: ChargeKind) -> bool {
        let is_new = self.accounts[id.0].upload_bytes == 0;
        kind == ChargeKind::Upload && is_new && !self.connection(id).is_guest
    }

    pub(super) fn grant_waiting(&mut self, now: Instant, place: QueuePlace) -> bool {
        let Waiter { account, bytes, .. } = self.queue[&place];
        let is_proxy = self.connection(account).is_proxy;
        let is_granted = match place.lane.kind == ChargeKind::Upload && is_proxy {
            true => self.grant_one_copy(account, bytes),
            false => self.grant(now, account, place.lane, bytes),
        };
        if is_granted && let Some(waiter) = self.dequeue(place) {
            self.granted_at = now;
            self.outputs
                .push_back(AdmissionOutput::Granted(waiter.handle));
        }
        is_granted
    }

    pub(super) fn lane_heads(&self) -> impl Iterator<Item = QueuePlace> {
        core::iter::successors(self.queue.keys().next().copied(), |head| {
            // The last possible place in this lane. The entry after it is the next lane's head.
            let end = QueuePlace {
                lane: head.lane,
                rank: (Instant(u64::MAX), u64::MAX),
            };
            let mut later = self.queue.range((Bound::Excluded(end), Bound::Unbounded));
            later.next().map(|(&place, _)| place)
        })
    }

    pub(super) fn dequeue(&mut self, place: QueuePlace) -> Option<Waiter<W>> {
        let waiter = self.queue.remove(&place)?;
        self.waiting_bytes -= waiter.cost;
        self.connection_mut(waiter.account).waiting -= 1;
        Some(waiter)
    }
}

fn percent(part: usize, whole: usize) -> u32 {
    u32::try_from(part / (whole / 100).max(1)).map_or(100, |it| it.min(100))
}
