//! The model's cache of responses, which makes retried requests idempotent.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::store::{ClientRequest, Settings};
use quorate_core::{ClusterTime, Index};

use super::{CommandResult, weight};

#[derive(Clone, Debug)]
pub(super) struct CachedResponse {
    /// The entry that created it or, for an opaque request ID, last retried it.
    pub(super) last_used: Index,
    pub(super) last_used_at: ClusterTime,
    pub(super) request: ClientRequest,
    pub(super) result: CommandResult,
    pub(super) origin: Index,
    pub(super) bytes: u64,
}

pub(super) enum Lookup {
    New,
    Cached(CommandResult),
    /// The request may have been executed, but its response was evicted.
    Evicted,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ResponseCache {
    /// In order of arrival.
    pub(super) responses: Vec<CachedResponse>,
    /// Per session: the highest sequence number whose response was evicted.
    evicted_through: BTreeMap<u64, u64>,
    last_opaque_evicted: Index,
}

impl ResponseCache {
    pub(super) fn origin(&self, request: &ClientRequest) -> Option<Index> {
        self.responses
            .iter()
            .find(|cached| same_request(request, &cached.request))
            .map(|cached| cached.origin)
    }

    /// Also drops the responses that `request` acknowledges. `age` is how long one may be cached.
    pub(super) fn lookup(
        &mut self,
        request: &ClientRequest,
        at: Index,
        now: ClusterTime,
        age: Duration,
    ) -> Lookup {
        let mut evicted_sequence = 0;
        if let ClientRequest::Numbered {
            client,
            sequence,
            acked,
        } = request
        {
            // A request cannot acknowledge its own response or later ones.
            evicted_sequence = self.drop_through(*client, (*acked).min(sequence.saturating_sub(1)));
        }
        let mut cached = self.responses.iter();
        let mut found = cached.position(|cached| same_request(request, &cached.request));
        // Eviction runs only when entries are applied, so an idle cluster keeps expired responses.
        // One with an opaque ID is evicted here, instead of being returned.
        if !is_numbered(request)
            && let Some(position) = found
            && now.since(self.responses[position].last_used_at) > age
        {
            found = None;
            self.last_opaque_evicted = self
                .last_opaque_evicted
                .max(self.responses.remove(position).last_used);
        }
        if let Some(position) = found {
            let result = self.responses[position].result.clone();
            if !is_numbered(request) {
                // A retry makes it the newest response.
                let mut cached = self.responses.remove(position);
                cached.bytes -= weight::last_use_size(cached.last_used, cached.last_used_at);
                cached.bytes += weight::last_use_size(at, now);
                (cached.last_used, cached.last_used_at) = (at, now);
                self.responses.push(cached);
            }
            return Lookup::Cached(result);
        }
        let was_evicted = match request {
            ClientRequest::Numbered { sequence, .. } => *sequence <= evicted_sequence,
            // The cache does not remember which opaque IDs it evicted. So any evicted response from
            // after the entry `since` may have been this request's.
            ClientRequest::Passed { since, .. } => self.last_opaque_evicted > *since,
            ClientRequest::Opaque(_) => false,
        };
        if was_evicted {
            Lookup::Evicted
        } else {
            Lookup::New
        }
    }

    /// Evicts responses over the age, count or size limit, oldest first and a bounded number per
    /// entry. The limits apply separately to numbered and opaque requests.
    pub(super) fn evict(&mut self, now: ClusterTime, settings: &Settings) {
        for numbered in [false, true] {
            self.evict_kind(numbered, now, settings);
        }
    }

    fn evict_kind(&mut self, numbered: bool, now: ClusterTime, settings: &Settings) {
        let is_of_kind = |cached: &CachedResponse| numbered == is_numbered(&cached.request);
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some(first) = self.responses.iter().position(is_of_kind) else {
                return;
            };
            let same_kind = self.responses.iter().filter(|cached| is_of_kind(cached));
            let (count, bytes) = same_kind.fold((0, 0), |(count, bytes), cached| {
                (count + 1, bytes + cached.bytes)
            });
            let CachedResponse {
                last_used: at,
                last_used_at: since,
                request,
                ..
            } = &self.responses[first];
            let too_old = now.since(*since) > settings.request_age;
            let too_many = count > settings.requests_max;
            let too_large = bytes > settings.request_bytes_max;
            if !(too_old || too_many || too_large) {
                return;
            }
            if let ClientRequest::Numbered {
                client, sequence, ..
            } = request
            {
                let evicted = self.evicted_through.entry(*client).or_default();
                *evicted = (*evicted).max(*sequence);
            } else {
                self.last_opaque_evicted = self.last_opaque_evicted.max(*at);
            }
            self.responses.remove(first);
        }
    }

    /// Drops the session's responses through `acked`, and returns its highest dropped number.
    fn drop_through(&mut self, session: u64, acked: u64) -> u64 {
        self.responses.retain(|cached| match &cached.request {
            ClientRequest::Numbered {
                client, sequence, ..
            } => *client != session || *sequence > acked,
            ClientRequest::Opaque(_) | ClientRequest::Passed { .. } => true,
        });
        let evicted = self.evicted_through.entry(session).or_default();
        *evicted = (*evicted).max(acked);
        *evicted
    }
}

fn is_numbered(request: &ClientRequest) -> bool {
    matches!(request, ClientRequest::Numbered { .. })
}

fn same_request(a: &ClientRequest, b: &ClientRequest) -> bool {
    match (a, b) {
        (
            ClientRequest::Opaque(a) | ClientRequest::Passed { id: a, .. },
            ClientRequest::Opaque(b) | ClientRequest::Passed { id: b, .. },
        ) => a == b,
        (
            ClientRequest::Numbered {
                client, sequence, ..
            },
            ClientRequest::Numbered {
                client: other,
                sequence: number,
                ..
            },
        ) => client == other && sequence == number,
        (ClientRequest::Numbered { .. }, _) | (_, ClientRequest::Numbered { .. }) => false,
    }
}
