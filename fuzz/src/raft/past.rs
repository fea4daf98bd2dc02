//! Gives a cluster a leader, a trimmed log and history on disk. Random actions would seldom get so
//! far that a watch or a range reads a slice, or that a member needs a snapshot.

use quorate_core::replica::Input;
use quorate_core::store::v3::{KeyRange, Op, Put, Range, Request};
use quorate_core::store::{Command, LARGE_VALUE_BYTES, Operation, Settings, Value};
use quorate_core_testing::Member as _;

use super::Run;

const ELECTION_ROUNDS: usize = 25;
const VALUE_BYTES: usize = 200;

impl Run {
    /// With `has_absent_member`, one of three members misses the writes.
    pub(super) fn create_past(&mut self, has_absent_member: bool) {
        (0..ELECTION_ROUNDS).for_each(|_| self.settle(true));
        let members = &mut self.cluster.members;
        let Some(leader) = members
            .iter()
            .position(|it| it.replica().raft().is_leader())
        else {
            return;
        };
        // Small numbers in the data then address the leader first.
        members.swap(0, leader);
        let absent = (has_absent_member && members.len() > 1).then(|| members.remove(1));
        self.write(Operation::Configure(Settings {
            slice_bytes: 2 * VALUE_BYTES as u64,
            ..Settings::default()
        }));
        let small = ["/a", "/b", "a"].repeat(4).into_iter();
        let large = [("/c", LARGE_VALUE_BYTES)].into_iter();
        for (key, bytes) in large.chain(small.map(|key| (key, VALUE_BYTES))) {
            let put = Put {
                key: key.into(),
                value: Value::new(&vec![b'v'; bytes]),
                ..Put::default()
            };
            self.write(Operation::V3(Box::new(Request::Kv(Op::Put(put)).into())));
        }
        self.read_the_past();
        self.cluster.members.extend(absent);
    }

    /// Leaves the leader with a view that it may cache.
    fn read_the_past(&mut self) {
        let leader = &mut self.cluster.members[0];
        let range = Range {
            revision: leader.replica().store().v3_revision() - 1,
            ..KeyRange::all().into()
        };
        let input = Input::Call {
            request: leader.new_request(),
            call: Request::Kv(Op::Range(range)).into(),
            admitted: None,
        };
        leader.handle_input(self.cluster.now, input);
        self.settle(true);
    }

    fn write(&mut self, operation: Operation) {
        let leader = &mut self.cluster.members[0];
        let command = Command {
            client: None,
            admitted: None,
            operation,
        };
        let request = leader.new_request();
        leader.handle_input(self.cluster.now, Input::Propose { request, command });
        self.settle(true);
        self.settle(true);
    }
}
