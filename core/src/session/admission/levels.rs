//! Decides whether a charge fits: it may raise the total use only to the *level* of its kind, in
//! sixteenths of the budget.
//!
//! A connection "holds little" (is *modest*) if it has at most 1/32 of the budget. A charge is
//! *tiny* up to 96 KiB, and a *probe* is a health check.
//!
//! | Sixteenths | Charge |
//! |---|---|
//! | 12 | Any |
//! | 12.5 | Any charge of a connection that holds little |
//! | 13 | A keepalive stream, or any charge of a user or address with under half of the budget |
//! | 13 | An upload of up to 1/32 of the budget, if its connection bursts and has one in progress |
//! | 13 | One copy of an upload on a [proxy's](super::blocking) connection |
//! | 13.5 | A keepalive stream of a connection that has had one before |
//! | 14 | A new connection; a request or message of up to 1/32 of the budget |
//! | 15 | A login or probe; one upload, and the rest of those that have begun |
//! | 15 | One of a few tiny requests on an HTTP/2 connection with long-lived streams |
//! | 16 | A tiny request of a connection that holds little |
//!
//! For example, if clients hold 55 MiB of a 64 MiB budget (13.75 sixteenths), a charge of 4 MiB for
//! a response must wait, while one of 10 KiB on a connection that holds little is granted.
//!
//! Short-lived charges have the higher levels, so watches cannot starve the writes that feed them.
//! For a long-lived stream, only the memory of *established* connections counts toward the level:
//! those that have been granted a stream. The others can be evicted, so there is always memory for
//! a probe or a login. Guests together hold at most eleven sixteenths.

use super::{AccountId, Admission, ChargeKind, GUESTS_LEVEL, UPLOAD_TURN, Usage, eviction};
use crate::time::Instant;

impl<H: Clone, W> Admission<H, W> {
    /// By how many bytes a charge would exceed its levels at this `usage`. Zero means that it fits.
    /// The numbers are sixteenths of the budget, from the table at the top of this file.
    pub(super) fn shortfall(
        &self,
        now: Instant,
        usage: Usage,
        id: AccountId,
        kind: ChargeKind,
        bytes: usize,
    ) -> usize {
        let above = |used: usize, sixteenths| (used + bytes).saturating_sub(self.level(sixteenths));
        let above_any = above(usage.all(), 12);
        let connection = self.connection(id);
        if above_any == 0 && !connection.is_guest {
            return 0;
        }
        let is_modest = self.is_modest(id, bytes);
        let is_brief =
            matches!(kind, ChargeKind::Brief | ChargeKind::Upload) && bytes <= self.small_bytes();
        let is_tiny = bytes <= eviction::LARGE_BYTES;
        if connection.is_guest {
            let (level, guests_level) = match (is_modest, is_brief) {
                (false, _) => (12, GUESTS_LEVEL - 1),
                (true, false) => (14, GUESTS_LEVEL - 1),
                (true, true) => (15, GUESTS_LEVEL),
            };
            return above(usage.all(), level) + above(usage.guests, guests_level);
        }
        // The excess over the level for this kind of charge, as opposed to the level for any.
        let above_own = if is_brief && is_modest && is_tiny {
            above(usage.all(), 16)
        } else if self.accounts[id.0].upload_bytes > 0
            || kind == ChargeKind::Upload && self.upload_bytes <= usage.freed.upload_bytes
        {
            above(usage.all(), 15)
        } else if is_brief {
            // Large messages for many slow readers must leave memory for the events that follow
            // them, but must never all wait. So the level is higher if none was granted recently.
            let was_granted_recently = now.since(self.brief_at) < UPLOAD_TURN;
            let is_large_message = kind == ChargeKind::Brief && !is_tiny;
            let level = match is_large_message {
                true if !was_granted_recently => 15,
                true if is_modest => 13,
                // The further uploads of a burst must leave memory for other clients' requests.
                false if kind == ChargeKind::Upload && connection.has_burst_upload() => 13,
                // An unlock must get past the locks that wait for its memory.
                false if is_tiny && connection.is_established && connection.has_few_calls() => 15,
                true | false => 14,
            };
            above(usage.all(), level)
        } else {
            // A stream or a large charge must stay within two levels: `total_level` for all memory,
            // and `level` for the memory in `held`, which leaves out guests and, for a stream,
            // other connections that are not established. The table's half levels (12.5 and 13.5)
            // add `small_bytes`, which is half a sixteenth.
            let owned = self.owners[connection.owner].bytes;
            let owner_is_below_half =
                owned.saturating_sub(usage.freed.owner_bytes) + bytes <= self.level(8);
            let is_keepalive = kind == ChargeKind::Keepalive;
            let is_returning = is_keepalive && connection.has_kept_alive;
            let held = match (kind.is_lasting(), connection.is_established) {
                (true, true) => usage.established,
                (true, false) => usage.established + connection.bytes,
                (false, _) => usage.trusted,
            };
            let (level, has_half_more) = match owner_is_below_half || is_keepalive {
                true => (13, is_returning),
                false => (12, is_modest),
            };
            let half = self.small_bytes() * usize::from(has_half_more);
            let total_level = if is_keepalive { 15 } else { 14 };
            above(usage.all(), total_level) + above(held, level).saturating_sub(half)
        };
        above_any.min(above_own)
    }

    pub(super) fn is_modest(&self, id: AccountId, bytes: usize) -> bool {
        self.connection(id).bytes + bytes <= self.small_bytes()
    }

    /// This many sixteenths of the budget, in bytes. Levels above 16 are overdrafts.
    pub(super) const fn level(&self, sixteenths: usize) -> usize {
        self.total / 16 * sixteenths
    }

    /// The most that a connection may hold and still be modest.
    pub(super) const fn small_bytes(&self) -> usize {
        self.total / 32
    }
}
