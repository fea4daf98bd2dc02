//! Answers small v3 reads at once. For the others it captures a [`Source`], for another thread to
//! evaluate.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::lease::LeaseListing;
use super::outcome::{Outcome, Part, Read};
use super::source::{Source, check_revision, is_unchanged};
use super::{Call, Error, Op, Range, Reply, Request, View, ViewCache};
use crate::ids::V3Revision;
use crate::store::Store;
use crate::time::{ClusterTime, Instant};

impl Store {
    /// Reads from this store alone. A write gets [`Error::NotCapable`].
    ///
    /// # Panics
    /// If it reads a past revision while the store [has a backlog](Self::has_backlog).
    #[must_use]
    pub fn read_v3(&self, call: &Call) -> Outcome {
        self.read_cached(
            call,
            self.clock,
            &mut ViewCache::default(),
            Instant::default(),
        )
    }

    /// Whether a read of a past revision must wait, because recent events are not yet in history.
    pub(crate) fn awaits_history(&self, request: &Request) -> bool {
        self.has_backlog()
            && request
                .oldest_read()
                .is_some_and(|it| it < self.v3.revision)
    }

    /// Like `read_v3`, but reuses the views in `cache`. Remaining TTLs are counted from `clock`.
    pub(crate) fn read_cached(
        &self,
        call: &Call,
        clock: ClusterTime,
        cache: &mut ViewCache,
        now: Instant,
    ) -> Outcome {
        assert!(!self.awaits_history(&call.request), "history is incomplete");
        let ready = |reply| Outcome::ready(self.v3.revision, reply);
        let read = match call.request {
            _ if !self.has_v3() => return ready(Err(Error::NotCapable)),
            Request::Kv(Op::Range(ref range)) => return self.read_range(range, cache, now),
            Request::Kv(ref op) if !call.request.is_write() => {
                Read::Txn(op.clone(), self.source_for(&call.request))
            }
            Request::HashKv(revision) => Read::Hash {
                source: self.source_for(&call.request),
                revision,
                compact_revision: self.v3_compacted(),
            },
            Request::Leases => return self.list_leases(LeaseListing::Leases, call),
            Request::TimeToLive { id, keys } => {
                // As in etcd, an unknown lease has a TTL of -1.
                let (ttl, granted) = self.keyspace.leases.get(id).map_or((-1, 0), |lease| {
                    (
                        lease.deadline.since(clock).as_secs().cast_signed(),
                        lease.ttl,
                    )
                });
                if !keys {
                    return ready(Ok(Reply::TimeToLive {
                        ttl,
                        granted,
                        keys: Vec::new(),
                    }));
                }
                return self.list_leases(LeaseListing::Keys { id, ttl, granted }, call);
            }
            Request::Kv(_)
            | Request::Compact(_)
            | Request::Purge(_)
            | Request::Move(_)
            | Request::Grant { .. }
            | Request::Revoke(_)
            | Request::KeepAlive(_)
            | Request::Renew(_)
            | Request::Import { .. } => return ready(Err(Error::NotCapable)),
        };
        Outcome::of_read(self.v3.revision, read)
    }

    fn list_leases(&self, listing: LeaseListing, call: &Call) -> Outcome {
        let cost = listing.cost(&self.keyspace);
        if cost <= self.thresholds.inline_read_keys {
            let reply = listing.evaluate(&self.keyspace, &self.auth, call.user.as_deref());
            return Outcome::ready(self.v3.revision, reply);
        }
        let read = Read::Leases {
            listing,
            keyspace: self.keyspace.clone(),
            auth: self.auth.clone(),
            user: call.user.clone(),
            is_cheap: cost <= self.thresholds.cheap_read_keys,
        };
        Outcome::of_read(self.v3.revision, read)
    }

    fn read_range(&self, range: &Range, cache: &mut ViewCache, now: Instant) -> Outcome {
        let (current, live) = (self.v3.revision, self.keyspace.all());
        if let Err(error) = check_revision(range.revision, self.v3_floor(), current) {
            return Outcome::ready(current, Err(error));
        }
        let is_past = (1..current).contains(&range.revision)
            && !is_unchanged(live, &range.keys, range.revision);
        let source = if is_past {
            self.source_from(
                cache.nearest(now, &range.keys, range.revision),
                range.revision,
            )
        } else {
            // If this read is cut off by its limit, the client will ask for the next page at the
            // same revision. Cache a view, so that later writes need not be undone for that page.
            if range.is_page(live) {
                let view = View::new(live, current).within(range.keys.clone());
                cache.insert(now, view, self);
            }
            if self.reads_inline(range) {
                return match range.evaluate(live, current).complete() {
                    Ok(result) => Outcome::ready(current, Ok(Reply::Kv(result))),
                    Err(cold) => Outcome::of_read(current, Read::Cold(cold, live.source.clone())),
                };
            }
            self.source_from(None, current)
        };
        Outcome::of_read(current, Read::Range(range.clone(), source))
    }

    pub(super) fn read_current(&self, range: &Range) -> Part {
        let (current, live) = (self.v3.revision, self.keyspace.all());
        if self.reads_inline(range) {
            return range.evaluate(live, current).into();
        }
        Part::deferred(
            current,
            range.clone(),
            Arc::new(self.source_from(None, current)),
        )
    }

    fn reads_inline(&self, range: &Range) -> bool {
        let live = self.keyspace.all();
        range.cost(live) <= self.thresholds.inline_read_keys
            && !(range.sorts_by_value() && range.cold_bytes(live) > 0)
    }

    pub(super) fn source_for(&self, request: &Request) -> Source {
        let oldest = request.oldest_read_from(self.v3_floor());
        self.source_from(None, oldest.unwrap_or(self.v3.revision))
    }

    /// A source that leads back to `oldest` from `view`, or else from the live keys.
    fn source_from(&self, view: Option<&View>, oldest: V3Revision) -> Source {
        let live = || View::new(self.keyspace.all(), self.v3.revision);
        let start = view.cloned().unwrap_or_else(live);
        Source {
            floor: self.v3_floor(),
            cheap_keys: self.thresholds.cheap_read_keys,
            absent_bytes_max: self.thresholds.absent_key_bytes_max,
            loaded_bytes_max: self.thresholds.loaded_bytes_max,
            history: self.history.segments(oldest, start.revision),
            start,
        }
    }
}
