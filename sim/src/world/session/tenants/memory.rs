//! Checks the outer bounds of the client budget against what the clients hold and do (B12).
//!
//! The budget counts what clients hold, and keeps that within its total. While half of it is free,
//! no client waits or is evicted for memory, and neither guests nor stalled clients can take that
//! half from those with a login.

use quorate_core::Duration;
use quorate_core::session::{BODY_COPIES, Cause, ChargeKind};

use super::crowd::{Budget, Charge, Client, Connection, GRACE, TOTAL};
use crate::check::{Verdict, ensure};

/// No request of up to this size is worth an eviction.
const SMALL: usize = TOTAL / 32;
/// A client is stalled after this time.
const STALL: Duration = Duration::from_secs(2);
/// The part of a body that HTTP/2 accepts before the request has its memory.
const BUFFERED_MAX: usize = 64 << 10;
/// The most ticks that the budget may take to end an overdraft, or to free memory for a waiter.
const TICKS_MAX: u32 = 30;

impl Connection {
    fn request_bytes(&self) -> usize {
        self.request.as_ref().map_or(0, |it| it.granted + it.unread)
    }

    fn bytes(&self) -> usize {
        self.base + self.request_bytes()
    }

    fn is_large(&self) -> bool {
        self.request_bytes() > SMALL && self.request.as_ref().is_some_and(|it| !it.is_finished)
    }
}

impl Budget {
    pub(super) fn check_grant(&self, position: usize, charge: Charge) -> Verdict {
        let fits = self.held() + charge.bytes <= TOTAL;
        self.ensure(fits, position, "gets memory beyond the budget")
    }

    /// A charge has been queued or refused.
    pub(super) fn check_not_granted(&self, position: usize, charge: Charge) -> Verdict {
        // Uploads take turns earlier.
        let share = if charge.kind == ChargeKind::Upload {
            4
        } else {
            2
        };
        let is_scarce = self.wanted() + charge.bytes > TOTAL / share;
        self.ensure(is_scarce, position, "is denied free memory")?;
        let buffered = self.sum(|it| match it.connection.waiting {
            Some((_, charge)) if charge.kind == ChargeKind::Upload && it.role.is_multiplexed => {
                (charge.bytes / BODY_COPIES).min(BUFFERED_MAX)
                    * usize::from(!it.connection.is_leaving)
            }
            Some(_) | None => 0,
        });
        self.ensure(
            buffered <= TOTAL / 4 * 3,
            position,
            "waits beyond the budget",
        )
    }

    pub(super) fn check_eviction(&self, position: usize, cause: Cause) -> Verdict {
        let connection = &self.clients[position].connection;
        let is_expendable =
            !connection.is_trusted || self.is_idle(connection) || self.is_stalled(connection);
        let has_reason = match cause {
            Cause::Connections => self.newcomer.is_some(),
            Cause::Backstop => {
                connection.leaked > 0 || is_expendable && self.resident() > self.needed_max
            }
            Cause::Memory => is_expendable && self.wanted() > TOTAL / 2 || self.held() > TOTAL,
        };
        self.ensure(has_reason, position, "is evicted without a reason")
    }

    pub(super) fn check_no_vacancy(&self) -> Verdict {
        let is_spare = |it: &Connection| it.is_trusted && self.is_idle(it);
        self.ensure_none(is_spare, "keeps out a newcomer")
    }

    /// Checks the first poll of a tick.
    pub(super) fn check_progress(&mut self) -> Verdict {
        self.admission.check_invariants();
        let (used, held) = (self.admission.used(), self.held());
        ensure(used == held, "B12", &[], || {
            format!("the budget counts {used} bytes, but clients hold {held}")
        })?;
        let staying = |bytes: &dyn Fn(&Connection) -> usize| {
            self.sum(|it| bytes(&it.connection) * usize::from(!it.connection.is_leaving))
        };
        if staying(&|it| it.leaked) > 2 * TOTAL {
            self.ensure_none(|it| it.leaked > SMALL, "escapes the backstop")?;
        }
        // What clients with a login hold or wait for, unless they have stalled.
        let needed = staying(&|it| match it.waiting {
            _ if !it.is_trusted => it.bytes().min(SMALL),
            Some((_, charge)) => it.bytes() + charge.bytes,
            None if self.is_stalled(it) && it.is_large() => it.base,
            None => it.bytes(),
        });
        let is_waiting = |it: &Connection| it.is_trusted && it.waiting.is_some();
        let is_owed = needed <= TOTAL / 2 && staying(&|it| usize::from(is_waiting(it))) > 0;
        let is_overdrawn = staying(&Connection::bytes) > TOTAL;
        self.owed_ticks = (self.owed_ticks + 1) * u32::from(is_owed);
        self.overdrawn_ticks = (self.overdrawn_ticks + 1) * u32::from(is_overdrawn);
        if self.owed_ticks > TICKS_MAX {
            self.ensure_none(is_waiting, "waits for memory that is free, or could be")?;
        }
        if self.overdrawn_ticks > TICKS_MAX {
            self.ensure_none(Connection::is_large, "keeps an overdraft")?;
        }
        Ok(())
    }

    pub(super) fn resident(&self) -> usize {
        self.admission.used() + self.sum(|it| it.connection.leaked)
    }

    pub(super) fn connections(&self) -> usize {
        self.sum(|it| usize::from(it.connection.account.is_some()))
    }

    fn held(&self) -> usize {
        self.sum(|it| it.connection.bytes())
    }

    /// The bytes that the clients hold or wait for.
    fn wanted(&self) -> usize {
        self.held() + self.sum(|it| it.connection.waiting.map_or(0, |(_, charge)| charge.bytes))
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
