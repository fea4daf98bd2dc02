//! Pending requests that wait for a log entry. Each gets exactly one response.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use super::reads::Read;
use crate::ids::{Index, LogId, RequestId, V2Index};
use crate::protocol::Failover;
use crate::queue_map::QueueMap;
use crate::store::Command;
use crate::store::Size;
use crate::time::{Duration, Instant};

/// What a driver knows about the client behind a request or a watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestOptions {
    /// How soon an [`Impairment`](super::Impairment) ends the request or watch.
    pub failover: Failover,
    /// When the client gives up. From then on, this member neither appends nor forwards the write.
    /// A copy that it has already sent can still commit.
    pub deadline: Option<Instant>,
    /// The stream of a keepalive.
    pub stream: KeepaliveStream,
}

/// The state of a keepalive's stream, which limits how long the member may delay the keepalive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeepaliveStream {
    /// The time since its last response. The delay is at most half of that, and at most 250 ms.
    pub idle: Duration,
    /// Whether it has renewed several leases, each after the response to the last.
    pub is_in_turn: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Proposal {
    pub(super) request: RequestId,
    pub(super) command: Arc<Command>,
}

/// A record of each unanswered request, and the queues of proposals and reads, keyed by what they
/// wait for.
///
/// Invariants: a request is in only one queue, which its record names, and leaves it before it gets
/// its reply.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    records: QueueMap<RequestId, Record>,
    proposals: QueueMap<LogId, Proposal>,
    indexes: QueueMap<(Index, RequestId), Read>,
    /// Reads that wait for the store to finish its backlog.
    parked: QueueMap<RequestId, Read>,
    /// Reads that wait for a v2 index. Clients choose it, so these arrive in any order.
    v2_indexes: BTreeMap<(V2Index, RequestId), Read>,
    /// The quota that unanswered writes have reserved.
    reserved: Size,
}

#[derive(Clone, Debug, Default)]
struct Record {
    options: RequestOptions,
    reserved: Size,
    /// Where the request was last queued. It may have left that queue since.
    place: Option<Place>,
}

#[derive(Clone, Copy, Debug)]
enum Place {
    Proposal(LogId),
    Index(Index),
    V2Index(V2Index),
}

impl Requests {
    pub(super) fn open(&mut self, request: RequestId, options: RequestOptions) {
        self.record(request).options = options;
    }

    /// Drops the record of a request that gets its reply, and releases its quota.
    pub(super) fn close(&mut self, request: RequestId) {
        let record = self.records.remove(request);
        self.reserved = self.reserved - record.map(|it| it.reserved).unwrap_or_default();
    }

    pub(super) fn failover(&self, request: RequestId) -> Failover {
        let record = self.records.get(request);
        record.map(|it| it.options.failover).unwrap_or_default()
    }

    pub(super) fn stream(&self, request: RequestId) -> KeepaliveStream {
        let record = self.records.get(request);
        record.map(|it| it.options.stream).unwrap_or_default()
    }

    pub(super) fn is_overdue(&self, now: Instant, request: RequestId) -> bool {
        let record = self.records.get(request);
        record.is_some_and(|it| it.options.deadline.is_some_and(|deadline| deadline <= now))
    }

    pub(super) fn proposed(&mut self, at: LogId, request: RequestId, command: Arc<Command>) {
        self.proposals.insert(at, Proposal { request, command });
        self.record(request).place = Some(Place::Proposal(at));
    }

    /// Removes and returns the proposal for the committed entry `at`, if this member made it.
    pub(super) fn committed(&mut self, at: LogId) -> Option<Proposal> {
        self.proposals.remove(at)
    }

    /// Removes and returns the proposals that can never commit now that `at` has: those at the same
    /// index, and those of earlier terms, because terms never decrease along a log (Raft §5.3).
    ///
    /// Call this after [`committed`](Self::committed).
    pub(super) fn superseded(&mut self, at: LogId) -> Vec<Proposal> {
        let (Some(first), Some(last)) = (self.first(), self.proposals.keys().next_back()) else {
            return Vec::new();
        };
        // Fast path: all proposals are of this term and come after `at`.
        if first.term == at.term && last.term == at.term && first.index > at.index {
            return Vec::new();
        }
        self.take_proposals(|position| position.index == at.index || position.term < at.term)
    }

    pub(super) fn first(&self) -> Option<LogId> {
        self.proposals.keys().next()
    }

    /// Removes and returns the proposals through `at`, whose outcome a snapshot has made unknown.
    pub(super) fn take_covered_by_snapshot(&mut self, at: Index) -> Vec<Proposal> {
        self.take_proposals(|position| position.index <= at)
    }

    pub(super) fn awaits_entry_through(&self, applied: Index) -> bool {
        self.proposals.keys().any(|it| it.index <= applied)
    }

    pub(super) fn drop_proposals(&mut self) -> Vec<RequestId> {
        let proposals = mem::take(&mut self.proposals).into_entries();
        proposals.map(|(_, proposal)| proposal.request).collect()
    }

    pub(super) fn wait_for_index(&mut self, at: Index, request: RequestId, read: Read) {
        self.indexes.insert((at, request), read);
        self.record(request).place = Some(Place::Index(at));
    }

    pub(super) fn last_read_index(&self) -> Option<Index> {
        self.indexes.keys().next_back().map(|(index, _)| index)
    }

    /// Removes and returns the reads that wait for a log index after `index`. The newest comes
    /// first, so that each can be put at the front of another queue.
    pub(super) fn take_reads_after(&mut self, index: Index) -> Vec<(RequestId, Read)> {
        let taken = self.indexes.take_if(|(at, _)| at > index).into_iter().rev();
        taken.map(|((_, request), read)| (request, read)).collect()
    }

    pub(super) fn park(&mut self, request: RequestId, read: Read) {
        self.parked.insert(request, read);
    }

    pub(super) fn unpark(&mut self) -> Option<(RequestId, Read)> {
        // Oldest first, or new reads could keep an old one waiting.
        let request = self.parked.keys().next()?;
        Some((request, self.parked.remove(request)?))
    }

    pub(super) fn wait_for_revision(&mut self, at: V2Index, request: RequestId, read: Read) {
        self.v2_indexes.insert((at, request), read);
        self.record(request).place = Some(Place::V2Index(at));
    }

    /// Returns whether the proposal was pending.
    pub(super) fn cancel_proposal(&mut self, request: RequestId) -> bool {
        matches!(self.place(request),
            Some(Place::Proposal(at)) if self.proposals.remove(at).is_some())
    }

    /// Returns whether the read was pending.
    pub(super) fn cancel_read(&mut self, request: RequestId) -> bool {
        let read = match self.place(request) {
            Some(Place::Index(at)) => self.indexes.remove((at, request)),
            Some(Place::V2Index(at)) => self.v2_indexes.remove(&(at, request)),
            Some(Place::Proposal(_)) | None => None,
        };
        read.or_else(|| self.parked.remove(request)).is_some()
    }

    pub(super) fn pop_ready_read(
        &mut self,
        applied: Index,
        v2_index: V2Index,
    ) -> Option<(RequestId, Read)> {
        let first = self.indexes.keys().next();
        if let Some((at, request)) = first.filter(|&(at, _)| at <= applied) {
            return Some((request, self.indexes.remove((at, request))?));
        }
        let first = self.v2_indexes.first_entry();
        let ((_, request), read) = first.filter(|it| it.key().0 <= v2_index)?.remove_entry();
        Some((request, read))
    }

    pub(super) fn read_requests(&self) -> Vec<RequestId> {
        let indexes = self.indexes.keys().map(|(_, request)| request);
        let v2_indexes = self.v2_indexes.keys().map(|&(_, request)| request);
        let reads = indexes.chain(self.parked.keys()).chain(v2_indexes);
        reads.collect()
    }

    pub(super) fn drop_reads(&mut self) -> Vec<RequestId> {
        let requests = self.read_requests();
        (self.indexes, self.parked, self.v2_indexes) = Default::default();
        requests
    }

    pub(super) fn proposals(&self) -> usize {
        self.proposals.len()
    }

    pub(super) fn reads(&self) -> usize {
        self.indexes.len() + self.parked.len() + self.v2_indexes.len()
    }

    pub(super) fn reserve(&mut self, request: RequestId, growth: Size) {
        if growth != Size::default() {
            let record = self.record(request);
            record.reserved = record.reserved + growth;
            self.reserved = self.reserved + growth;
        }
    }

    pub(super) const fn reserved(&self) -> Size {
        self.reserved
    }

    fn record(&mut self, request: RequestId) -> &mut Record {
        self.records.get_or_insert_with(request, Record::default)
    }

    fn place(&self, request: RequestId) -> Option<Place> {
        self.records.get(request)?.place
    }

    fn take_proposals(&mut self, predicate: impl Fn(LogId) -> bool) -> Vec<Proposal> {
        let taken = self.proposals.take_if(predicate).into_iter();
        taken.map(|(_, proposal)| proposal).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::id;
    use crate::store::{Delete, Operation, Path, Scope};

    /// Creates requests 1, 2, … as proposals at these entries.
    fn requests(positions: &[LogId]) -> Requests {
        let mut requests = Requests::default();
        let command = Arc::new(Command {
            client: None,
            admitted: None,
            operation: Operation::Delete(Delete {
                path: Path::root().child(b"a"),
                scope: Scope::Key,
            }),
        });
        for (position, number) in positions.iter().zip(1..) {
            requests.proposed(*position, RequestId(number), command.clone());
        }
        requests
    }

    fn request_ids(proposals: Vec<Proposal>) -> Vec<u64> {
        proposals
            .iter()
            .map(|proposal| proposal.request.0)
            .collect()
    }

    #[test]
    fn proposals_overtaken_by_a_later_term_are_dropped() {
        let positions = [id(2, 5), id(2, 6), id(4, 6), id(4, 9)];
        let mut waiting = requests(&positions);
        assert_eq!(request_ids(waiting.superseded(id(2, 4))), [] as [u64; 0]);
        assert_eq!(
            waiting.committed(id(2, 5)).map(|p| p.request),
            Some(RequestId(1))
        );
        assert_eq!(request_ids(waiting.superseded(id(2, 5))), [] as [u64; 0]);
        assert_eq!(request_ids(waiting.superseded(id(3, 6))), [2, 3]);
        assert_eq!(request_ids(waiting.superseded(id(5, 7))), [4]);
        assert_eq!(waiting.proposals(), 0);
    }

    #[test]
    fn a_snapshot_hides_the_outcomes_of_its_entries() {
        let mut waiting = requests(&[id(2, 5), id(2, 6), id(2, 7)]);
        assert_eq!(
            request_ids(waiting.take_covered_by_snapshot(Index(6))),
            [1, 2]
        );
        assert!(waiting.cancel_proposal(RequestId(3)));
        assert!(!waiting.cancel_proposal(RequestId(3)));
    }
}
