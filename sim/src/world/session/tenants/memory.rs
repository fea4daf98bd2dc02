//! Checks the decisions of the client budget against what the clients hold and do (B12). The rules
//! are those of `docs/limits.md`, and the levels those of the table in core's `session::admission`.

use std::collections::BTreeMap;

use quorate_core::Duration;
use quorate_core::session::{BODY_COPIES, Cause, ChargeKind};

use super::crowd::{Budget, Charge, Client, Connection, GRACE, TOTAL};
use crate::check::{Verdict, ensure};

const SIXTEENTH: usize = TOTAL / 16;
const SMALL: usize = TOTAL / 32;
const TINY: usize = 96 << 10;
/// A client is stalled, or its charge is overdue, after this time.
const STALL: Duration = Duration::from_secs(2);
/// The budget may be overdrawn by a quarter for this long.
const OVERDRAFT_PERIOD: Duration = Duration::from_millis(500);

impl Charge {
    pub(super) const fn is_stream(self) -> bool {
        matches!(self.kind, ChargeKind::Keepalive | ChargeKind::Lasting)
    }
}

impl Connection {
    fn request_bytes(&self) -> usize {
        self.request.as_ref().map_or(0, |it| it.granted + it.unread)
    }

    fn bytes(&self) -> usize {
        self.base + self.request_bytes()
    }

    fn is_large(&self) -> bool {
        self.request_bytes() > TINY && self.request.as_ref().is_some_and(|it| !it.is_finished)
    }

    /// The bytes that it will still hold at the next tick.
    fn staying(&self) -> usize {
        if self.is_leaving { 0 } else { self.bytes() }
    }
}

impl Budget {
    pub(super) fn check_grant(&self, position: usize, charge: Charge) -> Verdict {
        let (_, may_fit) = self.fits(position, charge, Connection::bytes);
        self.ensure(may_fit, position, "gets memory beyond its level")
    }

    pub(super) fn check_order(&self, position: usize, charge: Charge) -> Verdict {
        let overtakes = self.is_behind(position, charge);
        self.ensure(!overtakes, position, "overtakes a waiting upload")
    }

    pub(super) fn check_not_granted(
        &self,
        position: usize,
        charge: Charge,
        is_queued: bool,
    ) -> Verdict {
        let Client { connection, .. } = &self.clients[position];
        let (must_fit, _) = self.fits(position, charge, Connection::bytes);
        let has_reason = !must_fit || self.is_behind(position, charge);
        self.ensure(has_reason, position, "is denied free memory")?;
        // A waiting request costs what it holds, and the part of its body that arrives meanwhile.
        // HTTP/1 buffers no body, and a large result that waits to be sent counts as a request.
        let cost = |(position, charge): (usize, Charge)| {
            let Client {
                role, connection, ..
            } = &self.clients[position];
            let is_buffered = charge.kind == ChargeKind::Upload && role.is_multiplexed;
            let body = usize::from(is_buffered) * charge.bytes / BODY_COPIES;
            connection.request_bytes().min(SMALL) + body.min(64 << 10)
        };
        let least_cost = |waiter @ (position, charge): (usize, Charge)| {
            let may_be_result = charge.kind == ChargeKind::Brief
                && charge.bytes <= SMALL
                && self.clients[position].connection.is_trusted
                && cost(waiter) > TINY;
            if may_be_result {
                16 << 10
            } else {
                cost(waiter)
            }
        };
        let staying = self
            .waiters()
            .filter(|&(it, _)| !self.clients[it].connection.is_leaving);
        let least: usize = staying.chain([(position, charge)]).map(least_cost).sum();
        let needed = connection.request_bytes() + charge.bytes;
        if is_queued {
            let has_room = least <= 11 * SIXTEENTH || self.clients[position].uploaded() > 0;
            let can_fit = needed <= TOTAL || charge.kind == ChargeKind::Keepalive;
            return self.ensure(has_room && can_fit, position, "waits beyond the budget");
        }
        let most: usize = self.waiters().chain([(position, charge)]).map(cost).sum();
        let are_too_many = most > 10 * SIXTEENTH || most > SIXTEENTH && self.is_overdrawn();
        let is_guest_stream =
            charge.is_stream() && connection.request.is_some() && !connection.is_trusted;
        let has_reason = needed > 12 * SIXTEENTH || are_too_many || is_guest_stream;
        self.ensure(has_reason, position, "may not wait")
    }

    /// A waiting charge is refused to free memory, or to end a deadlock.
    pub(super) fn check_revocation(&self, position: usize) -> Verdict {
        let connection = &self.clients[position].connection;
        let is_overdue = |(_, it): (_, Charge)| self.now.since(it.since) >= STALL;
        let has_reason = !connection.is_trusted
            || self.is_idle(connection)
            || self.is_overdrawn()
            || self.waiters().any(is_overdue);
        self.ensure(has_reason, position, "is refused while it waits")
    }

    pub(super) fn check_eviction(&self, position: usize, is_drain: bool, cause: Cause) -> Verdict {
        let client = &self.clients[position];
        let (connection, is_guest) = (&client.connection, client.is_guest());
        let is_expendable = if is_drain {
            self.is_idle(connection)
        } else {
            is_guest || self.is_stalled(connection)
        };
        let has_reason = match cause {
            Cause::Connections => is_expendable && (is_drain || is_guest) || self.has_more(client),
            Cause::Backstop => {
                // A group is evicted only if that frees enough. A stalled guest is in both.
                let is_in_large_group = |has: &dyn Fn(&Connection) -> bool| {
                    let bytes = |it: &Connection| it.bytes() * usize::from(has(it));
                    has(connection) && self.sum(|it| bytes(&it.connection)) >= SIXTEENTH
                };
                let is_useful = connection.bytes() > TINY
                    && (is_guest && is_in_large_group(&|it| !it.is_trusted)
                        || is_in_large_group(&|it| self.is_stalled(it)));
                connection.leaked >= 100 << 10
                    || is_expendable && is_useful && self.resident() > self.needed_max
            }
            Cause::Memory => {
                // Memory is freed for a waiting charge, and for a sixteenth behind it.
                let wanted = self.waiters().map(|(_, it)| it.bytes + SIXTEENTH).max();
                let rest = |it: &Connection| it.rest.unwrap_or_else(|| it.bytes());
                let all =
                    self.sum(|it| rest(&it.connection)) + connection.bytes() - rest(connection);
                let guests = self.sum(|it| it.connection.bytes() * usize::from(it.is_guest()));
                let is_short = |held, level| held + wanted.unwrap_or(0) > level * SIXTEENTH;
                let has_lasted = self.now.since(self.overdraft.0) >= OVERDRAFT_PERIOD;
                let level = if has_lasted { 16 } else { 20 };
                let overdraws = self.admission.used() > level * SIXTEENTH && all > 15 * SIXTEENTH;
                if is_drain && !is_guest && !self.is_overdrawn() {
                    let is_first = |it: &Connection| it.has_had_stream && self.is_stuck(it);
                    self.ensure_none(is_first, "stalls, but an idle one is evicted")?;
                }
                is_expendable && (is_short(all, 12) || is_guest && is_short(guests, 10))
                    || overdraws && !is_drain && connection.bytes() > TINY
            }
        };
        self.ensure(has_reason, position, "is evicted without a reason")
    }

    pub(super) fn check_no_vacancy(&self) -> Verdict {
        let is_spare = |it: &Client| {
            let connection = &it.connection;
            connection.is_trusted
                && !connection.is_leaving
                && (self.is_idle(connection) || self.has_more(it))
        };
        let position = self.clients.iter().position(is_spare);
        position.map_or(Ok(()), |it| self.ensure(false, it, "keeps out a newcomer"))
    }

    pub(super) fn track_overdraft(&mut self) {
        if self.is_overdrawn() {
            let (first, last) = self.overdraft;
            let continues = self.now.since(last) < OVERDRAFT_PERIOD;
            self.overdraft = (if continues { first } else { self.now }, self.now);
        }
    }

    /// Checks the first poll of a tick, which must have granted and evicted all that was due.
    pub(super) fn check_progress(&mut self, resident: usize) -> Verdict {
        self.admission.check_invariants();
        let (used, held) = (self.admission.used(), self.sum(|it| it.connection.bytes()));
        ensure(used == held, "B12", &[], || {
            format!("the budget counts {used} bytes, but clients hold {held}")
        })?;
        let guests = self.sum(|it| it.connection.staying() * usize::from(it.is_guest()));
        let all = self.sum(|it| it.connection.staying());
        if all - guests > 13 * SIXTEENTH {
            self.ensure_none(|it| self.is_stuck(it), "stalls while memory is scarce")?;
        }
        if guests > 11 * SIXTEENTH {
            self.ensure_none(|it| !it.is_trusted && it.base > 0, "is one guest too many")?;
        }
        self.overdrawn_ticks = (self.overdrawn_ticks + 1) * u32::from(all > TOTAL);
        if self.overdrawn_ticks > 10 || self.overdrawn_ticks > 2 && all > 20 * SIXTEENTH {
            self.ensure_none(Connection::is_large, "keeps an overdraft")?;
        }
        if self.sum(|it| it.connection.leaked * usize::from(!it.connection.is_leaving)) > 2 * TOTAL
        {
            self.ensure_none(|it| it.leaked > SMALL, "escapes the backstop")?;
        } else if self.resident() == used
            && resident > self.needed_max
            && self.count(Client::is_guest) == 0
            && self.sum(|it| self.stuck_bytes(&it.connection)) >= SIXTEENTH
        {
            self.ensure_none(|it| self.is_stuck(it), "escapes the backstop")?;
        }
        self.check_waiters()
    }

    fn check_waiters(&mut self) -> Verdict {
        // The first charge of a queue may hold up the others, but not for long.
        let mut lanes = BTreeMap::new();
        for (position, charge) in self.waiters() {
            let Client { connection, .. } = &self.clients[position];
            let fits = |bytes: &dyn Fn(&Connection) -> usize| self.fits(position, charge, bytes).0;
            let has_waited = !connection.is_leaving && self.now.since(charge.since) >= STALL;
            let is_blocked = !has_waited || !fits(&Connection::bytes);
            self.ensure(is_blocked, position, "waits for free memory")?;
            // Only a small charge displaces guests and idle connections.
            let is_modest = connection.bytes() + charge.bytes <= SMALL;
            let needed = |it: &Connection| match &it.request {
                _ if std::ptr::eq(it, connection) => it.bytes(),
                _ if is_modest && !it.is_trusted && it.base > 0 && it.waiting.is_none() => 0,
                None if is_modest && self.is_idle(it) => 0,
                Some(request) if self.is_stalled(it) && !request.is_finished => it.base,
                Some(_) if it.is_trusted && self.is_stalled(it) && it.request_bytes() > SMALL => 0,
                Some(_) | None => it.bytes(),
            };
            let lane = (charge.kind, connection.is_trusted);
            let (is_owed, overdue) = lanes.entry(lane).or_insert((true, None));
            *is_owed = *is_owed && fits(&needed);
            *overdue = overdue.or(has_waited.then_some(position));
        }
        let earlier = std::mem::take(&mut self.owed_ticks);
        for (lane, state) in lanes {
            if let (true, Some(position)) = state {
                let ticks = earlier.get(&lane).map_or(0, |it| it + 1);
                self.ensure(
                    ticks < 8,
                    position,
                    "waits for memory that eviction could free",
                )?;
                self.owed_ticks.insert(lane, ticks);
            }
        }
        Ok(())
    }

    pub(super) fn resident(&self) -> usize {
        self.admission.used() + self.sum(|it| it.connection.leaked)
    }

    pub(super) fn count(&self, counts: impl Fn(&Client) -> bool) -> usize {
        self.sum(|it| usize::from(it.connection.account.is_some() && counts(it)))
    }

    /// Whether a charge must be granted, and whether it may be, if each connection holds `bytes`.
    fn fits(
        &self,
        position: usize,
        charge: Charge,
        bytes: impl Fn(&Connection) -> usize,
    ) -> (bool, bool) {
        let client = &self.clients[position];
        let with_charge = |counts: &dyn Fn(&Client) -> bool| {
            charge.bytes + self.sum(|it| if counts(it) { bytes(&it.connection) } else { 0 })
        };
        let (connection, all) = (&client.connection, with_charge(&|_| true));
        let is_within = |level| all <= level * SIXTEENTH;
        let is_modest = connection.bytes() + charge.bytes <= SMALL;
        let is_brief = !charge.is_stream() && charge.bytes <= SMALL;
        if client.is_guest() {
            let (level, guests_level) = match (is_modest, is_brief) {
                (false, _) => (12, 10),
                (true, false) => (14, 10),
                (true, true) => (15, 11),
            };
            let fits =
                is_within(level) && with_charge(&Client::is_guest) <= guests_level * SIXTEENTH;
            return (fits, fits);
        }
        let is_upload = charge.kind == ChargeKind::Upload;
        let uploads = if is_upload {
            self.sum(Client::uploaded)
        } else {
            0
        };
        let (must, may) = if is_within(12) || is_brief && is_modest && charge.bytes <= TINY {
            (16, 16)
        } else if is_upload && (uploads == 0 || client.uploaded() > 0) {
            (15, 15)
        } else if is_brief && !is_upload && charge.bytes > TINY {
            (13, 15)
        } else if is_brief {
            (14, 14)
        } else {
            let is_keepalive = charge.kind == ChargeKind::Keepalive;
            let owned = with_charge(&|it| it.owner() == client.owner());
            let (level, has_half_more) = if is_keepalive || owned <= TOTAL / 2 {
                (13, is_keepalive && connection.has_kept_alive)
            } else {
                (12, is_modest)
            };
            let held = with_charge(&|it| {
                let is_established = it.connection.has_had_stream || std::ptr::eq(it, client);
                !it.is_guest() && (is_established || !charge.is_stream())
            });
            if held > level * SIXTEENTH + SMALL * usize::from(has_half_more) {
                return (false, false);
            }
            if is_keepalive { (15, 15) } else { (14, 14) }
        };
        // Beyond a quarter of the budget, new uploads take turns.
        let needs_turn =
            uploads > 0 && client.uploaded() == 0 && uploads + charge.bytes > TOTAL / 4;
        let since_turn = self.now.since(self.last_upload);
        (
            is_within(must) && (!needs_turn || since_turn >= Duration::from_millis(250)),
            is_within(may) && (!needs_turn || !since_turn.is_zero()),
        )
    }

    fn waiters(&self) -> impl Iterator<Item = (usize, Charge)> {
        let clients = self.clients.iter().enumerate();
        clients.filter_map(|(position, it)| Some((position, it.connection.waiting?.1)))
    }

    fn is_behind(&self, position: usize, charge: Charge) -> bool {
        let is_upload = |(it, charge): (usize, Charge)| {
            let connection = &self.clients[it].connection;
            charge.kind == ChargeKind::Upload && connection.is_trusted && !connection.is_leaving
        };
        is_upload((position, charge))
            && self.clients[position].uploaded() == 0
            && self.waiters().any(is_upload)
    }

    /// Whether a client's owner has more connections than the newcomer's address will have.
    fn has_more(&self, client: &Client) -> bool {
        let count = |client: &Client| self.count(|it| it.owner() == client.owner());
        (self.newcomer).is_some_and(|(it, _)| count(client) > count(&self.clients[it]) + 1)
    }

    /// Whether it is the first to go among the clients with a login.
    fn is_stuck(&self, connection: &Connection) -> bool {
        connection.is_trusted && connection.is_large() && self.is_stalled(connection)
    }

    fn stuck_bytes(&self, connection: &Connection) -> usize {
        connection.request_bytes()
            * usize::from(self.is_stuck(connection) && !connection.is_leaving)
    }

    fn is_overdrawn(&self) -> bool {
        self.admission.used() > TOTAL
    }

    fn is_stalled(&self, connection: &Connection) -> bool {
        let since = connection.request.as_ref().and_then(|it| it.stalled_since);
        since.is_some_and(|it| self.now.since(it) >= STALL)
    }

    /// A connection that still waits for its first stream is idle too.
    fn is_idle(&self, connection: &Connection) -> bool {
        let awaits_stream = connection.waiting.is_some_and(|(_, it)| it.is_stream());
        (connection.request.is_none() || awaits_stream && !connection.has_had_stream)
            && self.now.since(connection.idle_since) >= GRACE
    }

    fn sum(&self, amount: impl Fn(&Client) -> usize) -> usize {
        self.clients.iter().map(amount).sum()
    }

    fn ensure_none(&self, is_wrong: impl Fn(&Connection) -> bool, what: &str) -> Verdict {
        let is_wrong = |it: &Client| !it.connection.is_leaving && is_wrong(&it.connection);
        let position = self.clients.iter().position(is_wrong);
        position.map_or(Ok(()), |it| self.ensure(false, it, what))
    }

    fn ensure(&self, holds: bool, position: usize, what: &str) -> Verdict {
        ensure(holds, "B12", &[], || {
            let (now, used, client) = (self.now, self.admission.used(), &self.clients[position]);
            format!("at {now}, with {used} of {TOTAL} bytes in use, a client {what}: {client:?}")
        })
    }
}

impl Client {
    const fn is_guest(&self) -> bool {
        !self.connection.is_trusted
    }

    const fn owner(&self) -> (usize, bool) {
        (self.role.owner, self.role.has_user && !self.is_guest())
    }

    fn uploaded(&self) -> usize {
        let request = self.connection.request.as_ref();
        let counts = self.role.kind == ChargeKind::Upload && !self.is_guest();
        request.filter(|_| counts).map_or(0, |it| it.granted)
    }
}
