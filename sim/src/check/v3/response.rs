//! Checks that a v3 response equals the model's, at the index at which it was produced (A1).

use quorate_core::raft::Payload;
use quorate_core::store::Header;
use quorate_core::store::v3::{Call, Error, Reply, Request};
use quorate_core::{ClusterTime, Index};

use super::request::{Access, call_in, reads_below};
use crate::check::model::{V3Response, returns_keys};
use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

impl Checks {
    pub(crate) fn check_v3_response(
        &mut self,
        node_index: usize,
        call: &Call,
        header: Header,
        response: &V3Response,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let (at, request) = (header.index(), &call.request);
        let (response_revision, reply) = response;
        let revision = self.model.v3.revision_at(at);
        // The model computes no hashes, so the first one reported for a revision is expected.
        if let (&Request::HashKv(requested), &Ok(Reply::Hash { hash, .. })) = (request, reply) {
            self.v3
                .hashes
                .entry(if requested > 0 { requested } else { revision })
                .or_insert(hash);
        }
        // Revision 0 means that v3 is not active, for which `expected_read` returns an error.
        let is_write = revision > 0 && !Access::of_v3(request).is_read();
        let expected = if !is_write {
            let result = if self.model.forbids_read(at, call) {
                Err(Error::PermissionDenied)
            } else {
                self.expected_read(at, header.now, request)
            };
            Some((revision, result))
        } else if matches!(request, Request::Purge(_)) && !self.model.can_purge(at) {
            Some((revision, Err(Error::NotCapable)))
        } else {
            self.expected_write(at, request)
        };

        let member = &self.records[node_index];
        let is_retry = is_write && !self.model.was_executed(at);
        // The model has no history limits, so it has revisions below a member's floor (A3).
        let reads_evicted = reads_below(request, member.v3.floor.min(revision));
        // A committed write may get `ResultLost` in place of a response that returns keys, if the
        // member cannot produce those keys: they were evicted, the cached response for a retry
        // omits them, or a snapshot skipped the entry.
        let may_lose_keys =
            is_write && (reads_evicted || is_retry || member.has_installed_snapshot);
        let is_expected = expected.as_ref().is_some_and(|(revision, expected)| {
            let is_allowed_error = match reply {
                Err(Error::Compacted) => reads_evicted,
                Err(Error::ResultLost) => may_lose_keys && returns_keys(expected),
                Ok(_) | Err(_) => false,
            };
            response_revision == revision && (reply == expected || is_allowed_error)
        });

        let marks = &mut self.model.marks;
        marks.add_if(revision == 0, Mark::NotCapable);
        marks.add_if(is_retry && reply.is_ok(), Mark::Replayed);
        marks.add_if(
            is_write && member.is_disk_full && reply.is_ok(),
            Mark::WriteOnFullDisk,
        );
        marks.add_if(
            !is_write && *reply == Err(Error::Compacted),
            Mark::ReadCompacted,
        );
        ensure(is_expected, "A1", &[node_index], || {
            format!("{request:?} at index {at} returned {response:?}; expected {expected:?}")
        })
    }

    /// The model's response, or `None` if the entry `at` holds a different request.
    fn expected_write(&self, at: Index, request: &Request) -> Option<V3Response> {
        let Payload::Command(command) = &self.ledger.get(at)?.payload else {
            return None;
        };
        let (revision, reply) = self.model.v3_response(at)?;
        let is_same_request = match (request, &call_in(command)?.request, reply) {
            // The entry renews a batch of leases, from which each keepalive gets its own result.
            (&Request::KeepAlive(id), Request::Renew(ids), Ok(Reply::Renewed(ttls))) => {
                let ttl = ttls[ids.iter().position(|&other| other == id)?];
                return Some((*revision, ttl.map(|ttl| Reply::Lease { id, ttl })));
            }
            (Request::Renew(own), Request::Renew(ids), Ok(Reply::Renewed(ttls))) => {
                let ttl_of = |id| Some(ttls[ids.iter().position(|other| other == id)?]);
                let ttls = own.iter().map(ttl_of).collect::<Option<_>>()?;
                return Some((*revision, Ok(Reply::Renewed(ttls))));
            }
            (
                &Request::Grant { id, ttl },
                &Request::Grant {
                    id: chosen,
                    ttl: granted,
                },
                _,
            ) => {
                // As in etcd, the member chooses an ID in place of 0, and raises the TTL to 1.5
                // election timeouts, rounded up to seconds.
                let ttl_min = (self.config.election_timeout * 3 / 2)
                    .as_nanos()
                    .div_ceil(1_000_000_000);
                let has_id = if id == 0 { chosen > 0 } else { chosen == id };
                has_id && granted == ttl.max(ttl_min.try_into().ok()?)
            }
            (request, committed, _) => request == committed,
        };
        is_same_request.then(|| (*revision, reply.clone()))
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other requests are writes"
    )]
    pub(in crate::check) fn expected_read(
        &self,
        at: Index,
        now: ClusterTime,
        request: &Request,
    ) -> Result<Reply, Error> {
        let model = &self.model.v3;
        let revision = model.revision_at(at);
        Ok(match *request {
            _ if revision == 0 => return Err(Error::NotCapable),
            Request::Kv(ref op) => Reply::Kv(model.read(at, op)?),
            Request::Leases => {
                let mut leases: Vec<_> = model.leases(at).collect();
                leases.sort_by_key(|&(id, lease)| (lease.deadline, id));
                Reply::Leases(leases.into_iter().map(|(id, _)| id).collect())
            }
            Request::TimeToLive { id, keys } => {
                let lease = model.lease(at, id);
                Reply::TimeToLive {
                    ttl: lease.map_or(-1, |it| it.deadline.since(now).as_secs().cast_signed()),
                    granted: lease.map_or(0, |it| it.granted.as_secs().cast_signed()),
                    keys: if keys {
                        model.attached(revision, id)
                    } else {
                        Vec::new()
                    },
                }
            }
            Request::HashKv(requested) => {
                model.check_revision(at, requested)?;
                let first = self
                    .v3
                    .hashes
                    .get(if requested > 0 { &requested } else { &revision });
                Reply::Hash {
                    hash: first.copied().unwrap_or(0),
                    compact_revision: model.compacted(at),
                }
            }
            _ => unreachable!("{request:?} is a write"),
        })
    }
}
