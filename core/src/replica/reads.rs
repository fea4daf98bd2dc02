//! Admits reads of both APIs, and serves each once the store is recent enough.
//!
//! A local read waits until the store has reached its v2 index `at_least`, which `Store::revision`
//! returns. A linearizable read waits for a read index from the leader. All reads wait while the
//! store is *mid-entry*, that is, applying a large entry in several steps, and when the work budget
//! of the current step is used up.

use alloc::boxed::Box;

use super::{Replica, ReplyBody};
use crate::ids::{Index, RequestId, V2Index};
use crate::protocol::{Refusal, RequestError, StoreError};
use crate::store::v3::Call;
use crate::store::{Consistency, Found, Query, Store};
use crate::time::Instant;
use crate::work;

/// Looking at all timers between two reads would cost more than a small read does.
const READS_PER_PASS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Read {
    V2(Query),
    V3 {
        call: Box<Call>,
        admitted: Option<Index>,
    },
    /// A transaction that is proposed once its leases have been checked.
    LeaseCheck {
        call: Box<Call>,
        admitted: Option<Index>,
    },
}

impl Read {
    fn cost(&self, store: &Store) -> u64 {
        match self {
            Self::V2(_) => work::ROW,
            Self::V3 { call, .. } | Self::LeaseCheck { call, .. } => store.read_cost(call),
        }
    }

    fn consistency(&self) -> Consistency {
        match self {
            Self::V2(query) => query.consistency,
            Self::V3 { call, .. } if call.request.is_local() => Consistency::Local {
                at_least: V2Index::ZERO,
            },
            Self::V3 { .. } | Self::LeaseCheck { .. } => Consistency::Linearizable,
        }
    }
}

impl Replica {
    pub(super) fn on_read(&mut self, now: Instant, request: RequestId, read: Read) {
        if self.stopping {
            return self.reply(request, Err(RequestError::Stopping));
        }
        if self.reads() >= self.config.reads_max {
            return self.reply(request, Err(RequestError::Busy));
        }
        let is_local = matches!(read.consistency(),
            Consistency::Local { at_least } if at_least <= self.store.revision());
        if !is_local && let Some(error) = self.refusal(request) {
            return self.reply(request, Err(error));
        }
        match read.consistency() {
            Consistency::Local { at_least }
                if at_least <= self.store.revision()
                    && !self.store.is_mid_entry()
                    && self.budget.local_reads.has_budget() =>
            {
                self.budget.local_reads.add(read.cost(&self.store));
                self.serve_read(now, request, read);
            }
            Consistency::Local { at_least } => {
                self.requests.wait_for_revision(at_least, request, read);
            }
            Consistency::Linearizable => self.rounds.add(request, read),
        }
    }

    /// Serves some reads whose index has been applied, and returns whether there were any.
    pub(super) fn serve_reads(&mut self, now: Instant) -> bool {
        let served = (0..READS_PER_PASS).take_while(|_| self.serve_next_read(now));
        served.count() > 0
    }

    fn serve_next_read(&mut self, now: Instant) -> bool {
        if self.store.is_mid_entry() || !self.budget.reads.has_budget() {
            return false;
        }
        let (applied, v2_index) = (self.store.applied().index, self.store.revision());
        // A read of a past revision is *parked* while the store has a backlog of changes to record
        // in history. Once that is gone, the parked reads go first.
        let next = if self.store.has_backlog() {
            None
        } else {
            self.requests.unpark()
        };
        let Some((request, read)) =
            next.or_else(|| self.requests.pop_ready_read(applied, v2_index))
        else {
            return false;
        };
        self.budget.reads.add(read.cost(&self.store));
        self.serve_read(now, request, read);
        true
    }

    fn serve_read(&mut self, now: Instant, request: RequestId, read: Read) {
        let result = match &read {
            Read::V2(query) => {
                let found = self.store.find(&query.path, query.recursive);
                found.map(|found| match found {
                    Found::Node(node, children) => ReplyBody::Found { node, children },
                    Found::Cold(key) => ReplyBody::Cold(key),
                })
            }
            Read::V3 {
                admitted: Some(at), ..
            }
            | Read::LeaseCheck {
                admitted: Some(at), ..
            } if *at != self.store.auth().changed() => Err(StoreError {
                reason: Refusal::AuthChanged,
                revision: self.store.revision(),
            }),
            Read::LeaseCheck { call, admitted } => {
                return self.propose_checked(now, request, Call::clone(call), *admitted);
            }
            Read::V3 { call, .. } if self.store.awaits_history(&call.request) => {
                return self.requests.park(request, read);
            }
            Read::V3 { call, .. } => {
                let clock = self.header(now).now;
                let outcome = self.store.read_cached(call, clock, &mut self.v3.views, now);
                Ok(ReplyBody::V3(outcome))
            }
        };
        result.iter().for_each(|body| self.promote(body));
        self.reply_applied(now, request, result);
    }
}
