//! Injects membership changes (M1 to M7).

use quorate_core::membership::{Identity, MembershipChange};
use quorate_core::{DiskId, NodeId};

use super::Simulation;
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
        let leader = self.leader().unwrap_or(node_index);
        let change = match fault {
            Fault::ADD_MEMBER => {
                if draw.percent(60) {
                    let change = self.likely_invalid_change(draw);
                    self.submit(change, draw)?;
                }
                self.non_removal(draw)
            }
            Fault::CONCURRENT_CHANGES => {
                let change = self.any_change(draw);
                self.submit_to(leader, change)?;
                if draw.percent(50) {
                    self.operator.interrupt_after = Some(0);
                }
                self.any_change(draw)
            }
            Fault::INTERRUPTED_CHANGE => {
                if draw.one_in(5) && self.is_unpaused(leader) {
                    self.transfer_leadership(leader, self.nodes[node_index].id)?;
                }
                self.operator.interrupt_after = Some(draw.below(2));
                self.any_change(draw)
            }
            _ if !self.may_shrink(draw) => self.non_removal(draw),
            Fault::REMOVE_FOLLOWER => {
                let others = self.nodes_where(|it| it != leader && self.is_member(it));
                self.removal(pick(&others, draw).unwrap_or(node_index))
            }
            Fault::REMOVE_LEADER => self.removal(leader),
            Fault::REPLACE_MEMBER => {
                // The operator's periodic work removes the lost member.
                if self.can_progress_without(&[node_index]) {
                    self.decommission(node_index);
                }
                self.non_removal(draw)
            }
            Fault::IGNORED_REMOVAL => {
                self.roster.machines[node_index].ignores_removal = true;
                self.removal(node_index)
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
        let node_index = pick(&self.in_service(), &mut draw).unwrap_or(leader);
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

    /// The next machine to add. The last one is reserved for the heal phase.
    fn next_spare(&self) -> Option<usize> {
        (0..self.nodes.len() - 1)
            .find(|&node_index| !self.is_member(node_index) && !self.is_removed(node_index))
    }

    /// Whether to remove a member. Keeps most clusters from spending the run with a single voter.
    fn may_shrink(&self, draw: &mut Draw) -> bool {
        self.voters().len() > 3 || draw.percent(if self.next_spare().is_some() { 60 } else { 10 })
    }

    /// A random removal or other change.
    fn any_change(&mut self, draw: &mut Draw) -> MembershipChange {
        if draw.percent(60) && self.may_shrink(draw) {
            self.removal(*draw.pick(&self.voters()))
        } else {
            self.non_removal(draw)
        }
    }

    /// A request that is probably invalid, and must then be refused for the right reason.
    fn likely_invalid_change(&mut self, draw: &mut Draw) -> MembershipChange {
        // The last machine is reserved for the heal phase.
        let machine = draw.index(self.nodes.len() - 1);
        let (id, committed) = (self.nodes[machine].id, self.roster.committed.clone());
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
            (2, ..) if !self.is_member(machine) => self.removal(machine),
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
    fn non_removal(&mut self, draw: &mut Draw) -> MembershipChange {
        let members = self.nodes_where(|node_index| self.is_member(node_index));
        let learners = self.nodes_where(|it| self.roster.committed.is_learner(self.nodes[it].id));
        if let Some(node_index) = pick(&learners, draw).filter(|_| draw.percent(50)) {
            self.roster.machines[node_index].is_held_back = false;
            return MembershipChange::Promote {
                id: self.nodes[node_index].id,
            };
        }
        if let Some(node_index) = self.next_spare()
            && members.len() < MEMBERS_MAX
            && draw.percent(75)
        {
            self.roster.machines[node_index].is_held_back = draw.percent(15);
            return self.addition(node_index, draw.percent(30));
        }
        let node_index = *draw.pick(&self.nodes_where(|node_index| self.has_joined(node_index)));
        match draw.below(4) {
            // A wiped disk claims the ID of its predecessor.
            0 => self.claim(node_index, DiskId(draw.next_u64().into())),
            1 => self.addition(node_index, true),
            _ => MembershipChange::UpdateUrls {
                id: self.nodes[node_index].id,
                peer_urls: self.unique_urls(),
            },
        }
    }
}

fn pick(node_indexes: &[usize], draw: &mut Draw) -> Option<usize> {
    (!node_indexes.is_empty()).then(|| *draw.pick(node_indexes))
}
