//! Injects membership changes (M1 to M7).

use quorate_core::membership::{Identity, MembershipChange};
use quorate_core::{DiskId, NodeId};

use super::Simulation;
use super::operator::Operator;
use super::roster::Roster;
use crate::check::Verdict;
use crate::faults::kind::Fault;
use crate::rng::Draw;
use crate::trace::event::Event;

const MEMBERS_MAX: usize = 7;

impl Simulation {
    /// Injects `fault`, at `node_index` unless the fault implies its target.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only membership faults")]
    pub(super) fn inject_membership_change(
        &mut self,
        fault: Fault,
        node_index: usize,
        draw: &mut Draw,
    ) -> Verdict {
        let leader = self.nodes.leader().unwrap_or(node_index);
        let change = match fault {
            Fault::ADD_MEMBER => {
                if draw.percent(60) {
                    let change = self.operator.likely_invalid_change(&self.roster, draw);
                    self.submit(change, draw)?;
                }
                self.operator.non_removal(&mut self.roster, draw)
            }
            Fault::CONCURRENT_CHANGES => {
                let change = self.operator.any_change(&mut self.roster, draw);
                self.submit_to(leader, change)?;
                if draw.percent(50) {
                    self.operator.interrupt_after = Some(0);
                }
                self.operator.any_change(&mut self.roster, draw)
            }
            Fault::INTERRUPTED_CHANGE => {
                if draw.one_in(5) && self.is_unpaused(leader) {
                    self.transfer_leadership(leader, self.nodes[node_index].id)?;
                }
                self.operator.interrupt_after = Some(draw.below(2));
                self.operator.any_change(&mut self.roster, draw)
            }
            _ if !self.roster.may_shrink(draw) => self.operator.non_removal(&mut self.roster, draw),
            Fault::REMOVE_FOLLOWER => {
                let others = self
                    .nodes
                    .indexes_where(|it| it != leader && self.roster.is_member(it));
                self.roster
                    .removal(pick(&others, draw).unwrap_or(node_index))
            }
            Fault::REMOVE_LEADER => self.roster.removal(leader),
            Fault::REPLACE_MEMBER => {
                // The operator's periodic work removes the lost member.
                if self.roster.can_progress_without(&self.nodes, &[node_index]) {
                    self.decommission(node_index);
                }
                self.operator.non_removal(&mut self.roster, draw)
            }
            Fault::IGNORED_REMOVAL => {
                self.roster.machines[node_index].ignores_removal = true;
                self.roster.removal(node_index)
            }
            _ => unreachable!("{fault} is not a membership fault"),
        };
        self.submit(change, draw)
    }

    /// Switches a machine off for good.
    pub(super) fn decommission(&mut self, node_index: usize) {
        self.crash(node_index, None);
        self.nodes[node_index].dead = true;
    }

    /// May interrupt a membership change (M6). Called when `leader` has appended a configuration
    /// that it has not sent yet.
    pub(super) fn interrupt_change(&mut self, leader: usize) {
        let remaining = self.operator.interrupt_after;
        self.operator.interrupt_after = remaining.and_then(|remaining| remaining.checked_sub(1));
        if remaining != Some(0) || !self.is_fault_phase() {
            return;
        }
        let mut draw = self.operator_draw(1);
        let node_index = pick(&self.nodes.in_service(), &mut draw).unwrap_or(leader);
        let timeout_max = self.options.election_timeout_max();
        match draw.below(5) {
            0 | 1 => self.isolate_leader(leader, &mut draw),
            2 => self
                .network
                .cut_off(node_index, self.now, self.now + timeout_max * 3),
            _ => {
                let at = self.now + draw.duration_around(timeout_max / 20);
                let incarnation = self.nodes[node_index].incarnation;
                self.queue.push(at, Event::crash(node_index, incarnation));
            }
        }
    }
}

impl Roster {
    /// The next machine to add. The last one is reserved for the heal phase.
    fn next_spare(&self) -> Option<usize> {
        (0..self.ids.len() - 1)
            .find(|&node_index| !self.is_member(node_index) && !self.is_removed(node_index))
    }

    /// Whether to remove a member. Keeps most clusters from spending the run with a single voter.
    fn may_shrink(&self, draw: &mut Draw) -> bool {
        self.voters().len() > 3 || draw.percent(if self.next_spare().is_some() { 60 } else { 10 })
    }
}

impl Operator {
    /// A random removal or other change.
    fn any_change(&mut self, roster: &mut Roster, draw: &mut Draw) -> MembershipChange {
        if draw.percent(60) && roster.may_shrink(draw) {
            roster.removal(*draw.pick(&roster.voters()))
        } else {
            self.non_removal(roster, draw)
        }
    }

    /// A request that is probably invalid, and must then be refused for the right reason.
    fn likely_invalid_change(&mut self, roster: &Roster, draw: &mut Draw) -> MembershipChange {
        // The last machine is reserved for the heal phase.
        let machine = draw.index(roster.ids.len() - 1);
        let (id, committed) = (roster.ids[machine], roster.committed.clone());
        let members = Vec::from_iter(committed.members().iter());
        let (&member, info) = *draw.pick(&members);
        let (&other, _) = *draw.pick(&members);
        let unstarted = members
            .iter()
            .find(|(_, member)| member.identity.is_none())
            .map(|&(&id, _)| id);
        let mut peer_urls = self.unique_urls();
        match (draw.below(12), unstarted, &info.identity) {
            (0..4, Some(id), Some(existing)) => {
                let (name, disk) = if draw.percent(50) {
                    (existing.name.clone(), DiskId(draw.next_u64().into()))
                } else {
                    (peer_urls.remove(0), existing.disk)
                };
                MembershipChange::Claim {
                    id,
                    identity: Identity::new(name, disk, [0; 32]),
                }
            }
            (0 | 4, ..) => MembershipChange::Add {
                id,
                peer_urls,
                learner: draw.percent(30),
            },
            (1 | 5, ..) => MembershipChange::Promote {
                id: *draw.pick(&[id, member]),
            },
            (2, ..) if !roster.is_member(machine) => roster.removal(machine),
            (2 | 6, ..) => MembershipChange::UpdateUrls { id, peer_urls },
            (7, ..) => {
                let duplicate_urls = info.peer_urls[..1].to_vec();
                MembershipChange::Add {
                    id,
                    peer_urls: [peer_urls, duplicate_urls].concat(),
                    learner: true,
                }
            }
            (8, ..) => MembershipChange::Add {
                id: NodeId::ZERO,
                peer_urls,
                learner: true,
            },
            (9, ..) => {
                match draw.below(3) {
                    0 => peer_urls.clear(),
                    1 => peer_urls[0].push_str(&"/".repeat(1024)),
                    _ => peer_urls.extend((0..16).map(|number| format!("http://extra{number}"))),
                }
                MembershipChange::UpdateUrls {
                    id: member,
                    peer_urls,
                }
            }
            _ => {
                peer_urls.extend(info.peer_urls.first().cloned());
                MembershipChange::UpdateUrls {
                    id: other,
                    peer_urls,
                }
            }
        }
    }

    /// A change that removes no member. Some of these are invalid and must be refused.
    fn non_removal(&mut self, roster: &mut Roster, draw: &mut Draw) -> MembershipChange {
        let members = roster.indexes_where(|node_index| roster.is_member(node_index));
        let learners = roster.indexes_where(|it| roster.committed.is_learner(roster.ids[it]));
        if let Some(node_index) = pick(&learners, draw).filter(|_| draw.percent(50)) {
            roster.machines[node_index].is_held_back = false;
            return MembershipChange::Promote {
                id: roster.ids[node_index],
            };
        }
        if let Some(node_index) = roster.next_spare()
            && members.len() < MEMBERS_MAX
            && draw.percent(75)
        {
            roster.machines[node_index].is_held_back = draw.percent(15);
            return self.addition(roster, node_index, draw.percent(30));
        }
        let node_index =
            *draw.pick(&roster.indexes_where(|node_index| roster.has_joined(node_index)));
        match draw.below(4) {
            // A wiped disk claims the ID of its predecessor.
            0 => roster.claim(node_index, DiskId(draw.next_u64().into())),
            1 => self.addition(roster, node_index, true),
            _ => MembershipChange::UpdateUrls {
                id: roster.ids[node_index],
                peer_urls: self.unique_urls(),
            },
        }
    }

    pub(super) fn addition(
        &mut self,
        roster: &Roster,
        node_index: usize,
        learner: bool,
    ) -> MembershipChange {
        MembershipChange::Add {
            id: roster.ids[node_index],
            peer_urls: self.unique_urls(),
            learner,
        }
    }

    /// Peer URLs that no other request has, so that the request can be recognized in the log.
    pub(super) fn unique_urls(&mut self) -> Vec<String> {
        self.urls_issued += 1;
        vec![format!("http://host{}:2380", self.urls_issued)]
    }
}

fn pick(node_indexes: &[usize], draw: &mut Draw) -> Option<usize> {
    (!node_indexes.is_empty()).then(|| *draw.pick(node_indexes))
}
