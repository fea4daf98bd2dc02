//! Chooses the membership changes that the operator requests (M1 to M7).

use quorate_core::membership::{Identity, MembershipChange};
use quorate_core::{DiskId, NodeId};

use crate::rng::Draw;
use crate::world::cluster::operator::Operator;
use crate::world::cluster::roster::Roster;

const MEMBERS_MAX: usize = 7;

impl Roster {
    /// The next machine to add. The last one is reserved for the heal phase.
    fn next_spare(&self) -> Option<usize> {
        (0..self.ids.len() - 1)
            .find(|&node_index| !self.is_member(node_index) && !self.is_removed(node_index))
    }

    /// Whether to remove a member. Keeps most clusters from spending the run with a single voter.
    pub(in crate::world) fn may_shrink(&self, draw: &mut Draw) -> bool {
        self.voters().len() > 3 || draw.percent(if self.next_spare().is_some() { 60 } else { 10 })
    }
}

impl Operator {
    pub(in crate::world) fn any_change(
        &mut self,
        roster: &mut Roster,
        draw: &mut Draw,
    ) -> MembershipChange {
        if draw.percent(60) && roster.may_shrink(draw) {
            roster.removal_or_demotion(*draw.pick(&roster.voters()), draw)
        } else {
            self.non_removal(roster, draw)
        }
    }

    /// A request that is probably invalid, and must then be refused for the right reason.
    pub(in crate::world) fn likely_invalid_change(
        &mut self,
        roster: &Roster,
        draw: &mut Draw,
    ) -> MembershipChange {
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
            // A claim with the name or the disk of another member.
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
            // These four arms name an ID that may be in use, unknown or removed.
            (0 | 4, ..) => MembershipChange::Add {
                id,
                peer_urls,
                learner: draw.percent(30),
            },
            (1 | 5, ..) => MembershipChange::Promote {
                id: *draw.pick(&[id, member]),
            },
            (2, ..) if !roster.is_member(machine) => roster.removal_or_demotion(machine, draw),
            (2 | 6, ..) => MembershipChange::UpdateUrls { id, peer_urls },
            // A peer URL that a member already has.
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
            // No URLs, an overlong one, or too many.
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
                // Give `other` a URL of `member`, which is invalid unless they are the same.
                peer_urls.extend(info.peer_urls.first().cloned());
                MembershipChange::UpdateUrls {
                    id: other,
                    peer_urls,
                }
            }
        }
    }

    /// A change that removes no member. Some of these are invalid and must be refused.
    pub(in crate::world) fn non_removal(
        &mut self,
        roster: &mut Roster,
        draw: &mut Draw,
    ) -> MembershipChange {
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
            // Some added machines stay off until the random faults end.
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

    pub(in crate::world) fn addition(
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
    pub(in crate::world) fn unique_urls(&mut self) -> Vec<String> {
        self.urls_issued += 1;
        vec![format!("http://host{}:2380", self.urls_issued)]
    }
}

pub(in crate::world) fn pick(node_indexes: &[usize], draw: &mut Draw) -> Option<usize> {
    (!node_indexes.is_empty()).then(|| *draw.pick(node_indexes))
}
