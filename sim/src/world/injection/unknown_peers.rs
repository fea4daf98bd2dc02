//! Injects messages from another cluster or a replaced disk (P7).

use quorate_core::raft::{Forwarded, Message, MessageBody};
use quorate_core::replica::Input;
use quorate_core::store::ClientRequest;
use quorate_core::{Index, LogId, Term};

use crate::check::{Checks, Verdict};
use crate::make;
use crate::rng::Draw;
use crate::world::event_loop::context::Context;
use crate::world::member::node::disk_id;
use crate::world::member::nodes::Nodes;

impl Nodes {
    /// The message must have no effect.
    pub(in crate::world) fn inject_unknown_peer_message(
        &mut self,
        ctx: &Context,
        checks: &Checks,
        node_index: usize,
        draw: &mut Draw,
    ) -> Verdict {
        let from = draw.index(self.len());
        let from_id = self[from].id;
        self.allow_activation(ctx, node_index);
        let local = self[node_index].clock.read(ctx.now);
        let (mut from_disk, mut to_disk) = (disk_id(from), disk_id(node_index));
        let mut cluster_hash = ctx.bootstrap.hash();
        match draw.below(3) {
            0 => cluster_hash ^= 1,
            1 => from_disk.0 ^= 1 << 64,
            _ => to_disk.0 ^= 1 << 64,
        }
        let Some(process) = self[node_index].process_mut() else {
            return Ok(());
        };
        let raft = process.replica.raft();
        // Each of these would have an effect if the replica accepted it.
        let last = LogId {
            term: raft.hard_state().term.next(),
            index: Index(raft.last().index.0 + 9),
        };
        let (transfer, entries) = (true, [].into());
        let append = MessageBody::Append {
            previous: raft.last(),
            entries,
            committed: raft.last().index,
            round: 0,
        };
        let vote = MessageBody::Vote { last, transfer };
        let client_request_id = ClientRequest::Numbered {
            client: 1,
            sequence: 1 << 40,
            acked: 1 << 39,
        };
        let put = make::set(make::path("/stranger"), "strange".into());
        let command = make::command_with(Some(client_request_id), put);
        let requests = vec![Forwarded {
            ticket: 1,
            command: command.into(),
        }];
        let nonce = process.nonce;
        let index = Index(draw.below(1 + raft.committed().0));
        let bodies = [
            vote,
            append,
            MessageBody::TimeoutNow,
            MessageBody::PreVote { last },
            MessageBody::Propose { requests },
            MessageBody::ProposeRefused {
                tickets: (1..=process.last_request_id().0).collect(),
            },
            MessageBody::ReadIndex {
                nonce,
                counts: true,
            },
            MessageBody::ReadIndexReply { nonce, index },
        ];
        let message = Message {
            bootstrap: cluster_hash,
            from_disk,
            to_disk,
            term: Term(raft.hard_state().term.0 + draw.below(3)),
            body: draw.pick(&bodies).clone(),
        };
        let before = checks.capture_state(local, &process.replica);
        process.expect_unknown_peer();
        let input = Input::Receive {
            from: from_id,
            message: message.into(),
        };
        process.replica.handle_input(local, input);
        checks.check_unknown_peer_ignored(node_index, before, &process.replica)
    }
}
