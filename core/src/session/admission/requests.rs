//! Decides what a request is charged for its head, its handler and its body, and when.

use super::{AccountId, Admission, BODY_COPIES, ChargeKind};
use crate::time::Instant;

/// The fixed memory of a request: what its transport has allocated before anything can refuse it,
/// and what its handler needs.
const TRANSPORT_BYTES: usize = 4 << 10;
const HANDLER_BYTES: usize = 12 << 10;
pub(super) const REQUEST_BYTES: usize = TRANSPORT_BYTES + HANDLER_BYTES;

/// While memory is short, a request whose body has no known length gets this much of its handler's
/// memory only with that body. Some clients send all heads of a burst first, and those requests
/// would otherwise leave no memory for their bodies.
const DEFERRED_BYTES: usize = 10 << 10;

/// A body of up to this length is part of its request's first charge. A larger one is an upload.
const SMALL_BODY_BYTES_MAX: usize = 8 << 10;

/// The parts of a request, besides its head, that its first charge has covered.
#[derive(Clone, Copy, Debug, Default)]
pub struct Prepaid {
    has_handler: bool,
    body_bytes: usize,
}

impl Prepaid {
    /// Whether a handler of this kind needs no [charge](Admission::handler_charge).
    #[must_use]
    pub fn covers_handler(self, kind: ChargeKind) -> bool {
        self.has_handler && kind == ChargeKind::Brief
    }

    /// The bytes of the body that need no [charge](Admission::body_charge).
    #[must_use]
    pub const fn body_bytes(self) -> usize {
        self.body_bytes
    }
}

impl<H: Clone, W> Admission<H, W> {
    /// Makes the first charge of a request. If memory is plentiful, that covers its head, its
    /// handler and, if that has a known and small length, its body.
    pub fn charge_head(
        &mut self,
        now: Instant,
        id: AccountId,
        head_bytes: usize,
        body_bytes: Option<u64>,
    ) -> Prepaid {
        let body = body_bytes.and_then(|it| usize::try_from(it).ok());
        let body = body.filter(|&it| it <= SMALL_BODY_BYTES_MAX).unwrap_or(0);
        let all = REQUEST_BYTES + head_bytes + BODY_COPIES * body;
        // Otherwise a burst could use up the budget before its last heads are charged, which closes
        // a guest's connection.
        let may_prepay = self.is_plentiful() && !self.connection(id).is_guest;
        if may_prepay && self.take(now, id, ChargeKind::Brief, all) {
            return Prepaid {
                has_handler: true,
                body_bytes: body,
            };
        }
        self.force_input(now, id, TRANSPORT_BYTES + head_bytes);
        if body_bytes.is_none() {
            self.accounts[id.0].deferred_bytes = DEFERRED_BYTES;
        }
        Prepaid::default()
    }

    /// The bytes that a request must get for a handler that its first charge does not cover.
    pub fn handler_charge(&mut self, id: AccountId, prepaid: Prepaid, kind: ChargeKind) -> usize {
        // A prepaid handler was granted at the level for brief charges.
        if prepaid.has_handler {
            self.release(id, HANDLER_BYTES);
        }
        let deferred_bytes = &mut self.accounts[id.0].deferred_bytes;
        if kind != ChargeKind::Brief {
            *deferred_bytes = 0;
        }
        HANDLER_BYTES - *deferred_bytes
    }

    /// The charge that a request must get for `bytes` more of its body.
    pub fn body_charge(&mut self, id: AccountId, bytes: usize) -> (ChargeKind, usize) {
        let deferred_bytes = core::mem::take(&mut self.accounts[id.0].deferred_bytes);
        let kind = if bytes <= SMALL_BODY_BYTES_MAX {
            ChargeKind::Brief
        } else {
            ChargeKind::Upload
        };
        (kind, BODY_COPIES * bytes + deferred_bytes)
    }
}
