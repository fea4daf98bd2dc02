//! The file in which a forced survivor remembers the clusters that it has replaced, and their other
//! members. It stops the former, and looks for a second survivor among the latter.

use quorate_core::membership::{Membership, Roster};
use quorate_core::start::Standing;
use quorate_core::{BootstrapRecord, MemberIdentity};
use serde::{Deserialize, Serialize};

use super::directory::{DataDir, FORMER};
use crate::config::Options;
use crate::error::StartError;
use crate::origin::Origin;

/// The newest clusters are kept. Every hello of the survivor lists them.
const CLUSTERS_MAX: usize = 32;

#[derive(Serialize, Deserialize)]
pub(crate) struct Former {
    /// The cluster that this file is about. A copy or an older release forces without updating it.
    cluster_id: u64,
    pub(crate) standing: Standing,
    /// The newest first.
    pub(crate) members: Vec<MemberIdentity>,
}

impl Former {
    /// Describes the step from the cluster `old`, which has `membership`, to the cluster `new`.
    pub(super) fn new(
        data_dir: &DataDir,
        old: &BootstrapRecord,
        membership: &Membership,
        new: &BootstrapRecord,
        options: &Options,
    ) -> Self {
        let (origin, mut standing) = (Origin::of_token(&new.token), Standing::default());
        standing.index = origin.map_or(0, |it| it.index);
        // These two differ when a replaced member goes back.
        standing.replaced.extend(origin.map(|it| it.cluster));
        standing.replaced.push(old.cluster_id());
        standing
            .replaced
            .extend(Origin::of_token(&old.token).map(|it| it.cluster));

        let mut members = Vec::new();
        for member in membership.members().values() {
            let Some(identity) = &member.identity else {
                continue;
            };
            let mut peer_urls = member.peer_urls.clone();
            if let Some(me) = new
                .node_of(identity.disk)
                .and_then(|it| new.initial_member(it))
            {
                standing.has_moved = !me.peer_urls.iter().any(|it| peer_urls.contains(it));
                continue;
            }
            // If all addresses have changed, only the flags have the new ones.
            let listed = options.cluster.get(&identity.name).into_iter().flatten();
            peer_urls.extend(listed.filter(|it| !member.peer_urls.contains(it)).cloned());
            members.push(MemberIdentity {
                name: identity.name.clone(),
                peer_urls,
                disk: identity.disk,
                key: identity.key,
            });
        }
        if let Some(earlier) = Self::load(data_dir, old) {
            standing.replaced.extend(earlier.standing.replaced);
            members.extend(earlier.members);
        }
        standing.replaced.dedup();
        standing.replaced.truncate(CLUSTERS_MAX);
        members.truncate(Roster::PEERS_MAX);
        Self {
            cluster_id: new.cluster_id(),
            standing,
            members,
        }
    }

    /// The file of the cluster `record`. A missing or corrupt one must not prevent a start.
    pub(crate) fn load(data_dir: &DataDir, record: &BootstrapRecord) -> Option<Self> {
        let former = data_dir.load::<Self>(FORMER).ok();
        former.filter(|it| it.cluster_id == record.cluster_id())
    }

    pub(super) fn store(&self, data_dir: &DataDir) -> Result<(), StartError> {
        data_dir.store(FORMER, self)
    }
}
