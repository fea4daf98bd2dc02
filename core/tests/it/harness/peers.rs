//! A member whose peers are scripted by the test.
//!
//! The member under test is number 1, and its peers are numbered from 2. They do not exist: the
//! test constructs their messages, and inspects what the member sends.

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::{Entry, Message, MessageBody, Payload};
use quorate_core::replica::Input;
use quorate_core::{ClusterTime, Config, Index, LogId, NodeId, RecoveredState, Term};

use super::member::{Member, START, Setup, bootstrap_record};
use crate::fixtures::{PRE_VOTE_GRANTED, VOTE_GRANTED, append, id, identity, matched, set};

impl Member {
    /// Member 1 of a new cluster with `size` members, before any election. It stays at cluster
    /// format 1, so a leader's log starts with a single empty entry.
    pub(crate) fn first_of(size: u64) -> Self {
        Self::first_of_recovered(size, |_| {})
    }

    /// Like [`first_of`](Self::first_of), but `edit` changes what the member finds on its disk.
    pub(crate) fn first_of_recovered(size: u64, edit: impl FnOnce(&mut RecoveredState)) -> Self {
        Self::first_of_configured(size, Config::default(), edit)
    }

    pub(crate) fn first_of_configured(
        size: u64,
        config: Config,
        edit: impl FnOnce(&mut RecoveredState),
    ) -> Self {
        let setup = Setup {
            config,
            ..Setup::with_format(ClusterFormat::V1)
        };
        let bootstrap = bootstrap_record(size);
        let node = bootstrap.node_of(identity(1).disk).unwrap();
        let mut recovered = setup.recovered_state(&bootstrap, node);
        edit(&mut recovered);
        Self::start(setup.config.clone(), recovered, setup.options(node), START)
    }

    /// Member 1 of `size`, which leads term 1 and has committed its first entry.
    pub(crate) fn leader_of(size: u64) -> Self {
        let mut member = Self::first_of(size);
        member.poll();
        let voters: Vec<_> = (2..=size / 2 + 1).collect();
        member.win_election(&voters, 1);
        for voter in voters {
            member.deliver(voter, 1, matched(1));
        }
        assert_eq!(member.replica.status().committed, Index(1));
        member
    }

    /// Makes this member follow member 2 in term 1, and apply `count` entries from it. Clears the
    /// outputs.
    pub(crate) fn into_follower(mut self, count: u64) -> Self {
        let entries: Vec<_> = (1..=count).map(|index| entry(index, 1)).collect();
        self.deliver(2, 1, append(LogId::ZERO, &entries, count));
        self.outputs.clear();
        self
    }

    /// Waits for the longest election timeout, so that the member requests pre-votes.
    pub(crate) fn start_campaign(&mut self) {
        self.advance_clock(2 * Config::default().election_timeout);
        self.poll();
    }

    /// Campaigns for `term`, and gets the pre-votes and the votes of `voters`.
    pub(crate) fn win_election(&mut self, voters: &[u64], term: u64) {
        self.start_campaign();
        for grant in [PRE_VOTE_GRANTED, VOTE_GRANTED] {
            for &voter in voters {
                self.receive(voter, term, grant.clone());
            }
            self.poll();
        }
        assert!(self.replica.raft().is_leader());
    }

    pub(crate) fn node_id(&self, number: u64) -> NodeId {
        let node = self.bootstrap.node_of(identity(number).disk);
        node.expect("the member is in the bootstrap record")
    }

    /// Passes a message that member `from` has sent in `term`, without polling.
    pub(crate) fn receive(&mut self, from: u64, term: u64, body: MessageBody) {
        let message = Message {
            bootstrap: self.bootstrap.hash(),
            from_disk: identity(from).disk,
            to_disk: identity(1).disk,
            term: Term(term),
            body,
        };
        self.input(Input::Receive {
            from: self.node_id(from),
            message: message.into(),
        });
    }

    /// Passes a message that member `from` has sent in `term`, and polls.
    pub(crate) fn deliver(&mut self, from: u64, term: u64, body: MessageBody) {
        self.receive(from, term, body);
        self.poll();
    }

    /// Has member `from` acknowledge this leader's whole log.
    pub(crate) fn acknowledge_all(&mut self, from: u64) {
        let status = self.replica.status();
        self.deliver(from, status.term.0, matched(status.last.index.0));
    }
}

/// A log entry that sets `/a`. Consecutive entries are stamped about 18 minutes apart.
pub(crate) fn entry(index: u64, term: u64) -> Entry {
    Entry {
        id: id(index, term),
        stamp: ClusterTime(index << 40),
        payload: Payload::Command(set("/a").into()),
    }
}
