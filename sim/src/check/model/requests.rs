//! The model's cache of responses for retried requests.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::store::{ClientRequest, Settings};
use quorate_core::{ClusterTime, Index};

use super::{Answer, weight};

/// A cached response.
#[derive(Clone, Debug)]
pub(super) struct Kept {
    /// The entry that created it or, for an opaque request ID, last retried it.
    pub(super) at: Index,
    /// That entry's timestamp.
    pub(super) since: ClusterTime,
    pub(super) request: ClientRequest,
    pub(super) answer: Answer,
    /// The entry that carried the request out.
    pub(super) origin: Index,
    /// The encoded size in bytes.
    pub(super) weight: u64,
}

/// The response cache.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    /// In order of arrival.
    pub(super) kept: Vec<Kept>,
    /// Per session: the highest sequence number whose response was evicted.
    gone: BTreeMap<u64, u64>,
    /// The latest entry whose response to an opaque request ID was evicted.
    gone_of_texts: Index,
}

impl Requests {
    /// The entry whose response is kept for `request`.
    pub(super) fn origin(&self, request: &ClientRequest) -> Option<Index> {
        self.kept
            .iter()
            .find(|kept| same_request(request, &kept.request))
            .map(|kept| kept.origin)
    }

    /// Looks up the cached response to `request` for the entry at `at`, stamped `now`. Returns
    /// `Some(None)` if the response has been evicted.
    pub(super) fn earlier(
        &mut self,
        request: &ClientRequest,
        at: Index,
        now: ClusterTime,
        age: Duration,
    ) -> Option<Option<Answer>> {
        let mut gone = 0;
        if let ClientRequest::Numbered {
            client,
            sequence,
            acked,
        } = request
        {
            // A request cannot acknowledge its own response or later ones.
            gone = self.drop_through(*client, (*acked).min(sequence.saturating_sub(1)));
        }
        let mut kept = self.kept.iter();
        let mut found = kept.position(|kept| same_request(request, &kept.request));
        // Eviction runs only when entries are applied, so an idle cluster keeps expired responses.
        let is_over = |&mut position: &mut usize| now.since(self.kept[position].since) > age;
        if !is_numbered(request)
            && let Some(position) = found.take_if(is_over)
        {
            self.gone_of_texts = self.gone_of_texts.max(self.kept.remove(position).at);
        }
        if let Some(position) = found {
            let answer = self.kept[position].answer.clone();
            if !is_numbered(request) {
                // A retry makes it the newest response.
                let mut kept = self.kept.remove(position);
                kept.weight -= weight::of_arrival(kept.at, kept.since);
                kept.weight += weight::of_arrival(at, now);
                (kept.at, kept.since) = (at, now);
                self.kept.push(kept);
            }
            return Some(Some(answer));
        }
        let is_late = match request {
            ClientRequest::Numbered { sequence, .. } => *sequence <= gone,
            ClientRequest::Passed { since, .. } => self.gone_of_texts > *since,
            ClientRequest::Opaque(_) => false,
        };
        is_late.then_some(None)
    }

    /// Evicts responses over the age, count or size limit, oldest first and a bounded number per
    /// entry. The limits apply separately to numbered and opaque requests.
    pub(super) fn forget(&mut self, now: ClusterTime, settings: &Settings) {
        self.forget_of(false, now, settings);
        self.forget_of(true, now, settings);
    }

    fn forget_of(&mut self, numbered: bool, now: ClusterTime, settings: &Settings) {
        let is_of = |kept: &Kept| numbered == is_numbered(&kept.request);
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some(first) = self.kept.iter().position(is_of) else {
                return;
            };
            let alike = self.kept.iter().filter(|kept| is_of(kept));
            let (many, bytes) = alike.fold((0, 0), |(many, bytes), kept| {
                (many + 1, bytes + kept.weight)
            });
            let Kept {
                at, since, request, ..
            } = &self.kept[first];
            let too_old = now.since(*since) > settings.request_age;
            let too_many = many > settings.requests_max;
            let too_much = bytes > settings.request_bytes_max;
            if !(too_old || too_many || too_much) {
                return;
            }
            if let ClientRequest::Numbered {
                client, sequence, ..
            } = request
            {
                let gone = self.gone.entry(*client).or_default();
                *gone = (*gone).max(*sequence);
            } else {
                self.gone_of_texts = self.gone_of_texts.max(*at);
            }
            self.kept.remove(first);
        }
    }

    /// Drops the session's responses through `acked`, and returns its highest dropped number.
    fn drop_through(&mut self, session: u64, acked: u64) -> u64 {
        self.kept.retain(|kept| match &kept.request {
            ClientRequest::Numbered {
                client, sequence, ..
            } => *client != session || *sequence > acked,
            ClientRequest::Opaque(_) | ClientRequest::Passed { .. } => true,
        });
        let gone = self.gone.entry(session).or_default();
        *gone = (*gone).max(acked);
        *gone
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
