//! What was observed of a cluster: the input of [`assess`](super::assess).

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::replica::Impairment;
use serde::{Deserialize, Serialize};

use super::recovery::Archive;
use super::series::MetricsText;
use crate::status::{MemberStatus, PeerLink};

#[derive(Debug, Default)]
pub struct Survey {
    /// One report per member, ordered by name.
    pub reports: Vec<Report>,
    /// Whether etcd has listed the members.
    pub is_etcd: bool,
    /// The endpoints and client URLs that responded, by the ID of their cluster.
    pub clusters: BTreeMap<String, Vec<String>>,
    /// If there are several clusters: those that a forced recovery has replaced with another.
    pub replaced_clusters: BTreeSet<String>,
    /// The endpoints that belong to no member and did not name their cluster.
    pub silent_endpoints: Vec<String>,
    /// The endpoints whose member was starting when the survey began, or failed the TLS handshake.
    pub closed_endpoints: Vec<String>,
    /// The continuous backup, if the operator named one.
    pub archive: Option<Archive>,
    /// Replaces the default threshold for free disk space.
    pub free_bytes_min: Option<u64>,
    /// The Unix time in seconds.
    pub now: u64,
}

/// An entry of `/v2/members`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Member {
    pub id: String,
    /// Empty until the member has started.
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
}

/// One member, and the result of querying it.
#[derive(Debug, Serialize)]
pub struct Report {
    #[serde(flatten)]
    pub member: Member,
    #[serde(flatten)]
    pub state: State,
}

#[derive(Debug, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum State {
    Running {
        status: Box<MemberStatus>,
        /// The checks of `/readyz` that fail. They are not run on a member without a leader.
        #[serde(rename = "notReady", skip_serializing_if = "Option::is_none")]
        not_ready: Option<String>,
        /// The text of `/metrics`, or why it could not be read.
        #[serde(skip)]
        metrics: Result<MetricsText, String>,
    },
    Unstarted,
    /// The member runs etcd, or an unsupported release whose status lacks what the checks read.
    Unsupported,
    Unreachable {
        error: String,
        /// The fix, if the error is about certificates.
        #[serde(skip)]
        tls_fix: Option<&'static str>,
    },
    /// A peer of a member that surveys only itself.
    NotQueried,
}

impl Survey {
    /// The members that reported their status.
    pub fn running(&self) -> impl Iterator<Item = (&Member, &MemberStatus)> {
        let reports = self.reports.iter();
        reports.filter_map(|report| Some((&report.member, report.status()?)))
    }

    /// The leader of the highest term in which a member has completed a linearizable read. A
    /// member's status is not enough, because it names a dead leader until its election timeout.
    /// If no read has succeeded, the status of a member that is unable to read has to do.
    #[must_use]
    pub fn leader(&self) -> Option<&Report> {
        let named_by = |is_witness: fn(&Report) -> bool| {
            let witnesses = self.reports.iter().filter(|report| is_witness(report));
            let statuses = witnesses.filter_map(Report::status);
            (statuses.filter_map(|it| Some((it.term, it.leader.as_ref()?)))).max()
        };
        let (_, id) = named_by(Report::has_read).or_else(|| named_by(Report::is_held_back))?;
        self.reports.iter().find(|report| report.member.id == *id)
    }

    /// The ID of the members' cluster, unless the endpoints serve several.
    #[must_use]
    pub fn cluster_id(&self) -> Option<&str> {
        let mut ids = self.clusters.keys();
        match (ids.next(), ids.next()) {
            (Some(only), None) => Some(only.as_str()),
            _ => None,
        }
    }

    /// If there are several clusters: the one that responds at a member's client URL.
    #[must_use]
    pub fn cluster_at(&self, member: &Member) -> Option<&str> {
        let mut clusters = self.clusters.iter().filter(|_| self.clusters.len() > 1);
        let found =
            clusters.find(|(_, urls)| urls.iter().any(|it| member.client_urls.contains(it)));
        found.map(|(id, _)| &**id)
    }

    /// Each running member's connection to `target`.
    #[must_use]
    pub fn links_to(&self, target: &Member) -> Vec<(&Member, &PeerLink)> {
        let links = self.running().filter_map(|(member, status)| {
            let link = status.peers.iter().find(|link| link.id == target.id)?;
            Some((member, link))
        });
        links.collect()
    }

    /// How many of the leader's log entries a member lacks.
    #[must_use]
    pub fn lag(&self, member: &Member) -> Option<u64> {
        self.link_from_leader(member)?.lag
    }

    pub(super) fn link_from_leader(&self, member: &Member) -> Option<&PeerLink> {
        let links = &self.leader()?.status()?.peers;
        links.iter().find(|link| link.id == member.id)
    }

    /// The status of the running member with the most up-to-date log.
    pub(super) fn newest_log(&self) -> Option<&MemberStatus> {
        let statuses = self.running().map(|(_, status)| status);
        statuses.max_by_key(|status| (status.last_term, status.last_index))
    }

    /// Whether a silent member is listed only because the list is from an old checkpoint, as it may
    /// be after a restart without a leader.
    pub(super) fn is_removed(&self, report: &Report) -> bool {
        let members = self.newest_log().map(|it| &it.last_members);
        matches!(report.state, State::Unreachable { .. } | State::Unstarted)
            && members.is_some_and(|it| !it.is_empty() && !it.contains(&report.member.id))
            && self.clusters.len() <= 1
            && self.leader().is_none()
    }

    /// Whether a majority of the voters is running and may vote. A leader proves that, even if the
    /// others do not respond to this client.
    pub(super) fn has_majority(&self) -> bool {
        // After a crash, a member lists the members of its last checkpoint, which may be outdated.
        // Take the voters from the most up-to-date log instead, if a member reports them.
        let newest = self.newest_log();
        let voters: Vec<&String> = match newest.map(|status| &status.last_voters[..]) {
            None | Some([]) => {
                let members = self.reports.iter().map(|report| &report.member);
                members
                    .filter(|it| !it.is_learner)
                    .map(|it| &it.id)
                    .collect()
            }
            Some(voters) => voters.iter().collect(),
        };
        let reports = self.reports.iter();
        // A repairing member may have lost synced entries, and does not count toward a quorum.
        let may_vote = reports.filter(|report| match &report.state {
            State::Running { status, .. } => !status.repairing && !status.directory_lost,
            State::Unsupported | State::NotQueried => true,
            State::Unstarted | State::Unreachable { .. } => false,
        });
        let present = may_vote.filter(|report| voters.contains(&&report.member.id));
        2 * present.count() > voters.len() || self.leader().is_some()
    }
}

impl Member {
    /// Whether another of `members` has one of its client URLs, as behind a load balancer.
    #[must_use]
    pub fn shares_url(&self, members: &[Self]) -> bool {
        let others = members.iter().filter(|it| it.id != self.id);
        let mut urls = others.flat_map(|it| &it.client_urls);
        urls.any(|url| self.client_urls.contains(url))
    }

    /// The name, or the ID of a member that has none yet.
    #[must_use]
    pub fn label(&self) -> &str {
        if self.name.is_empty() {
            &self.id
        } else {
            &self.name
        }
    }
}

impl Report {
    #[must_use]
    pub fn status(&self) -> Option<&MemberStatus> {
        let State::Running { status, .. } = &self.state else {
            return None;
        };
        Some(status)
    }

    pub(super) fn metrics(&self) -> Option<&MetricsText> {
        let State::Running { metrics, .. } = &self.state else {
            return None;
        };
        metrics.as_ref().ok()
    }

    /// Whether the member's own disk, lag or diverged state fails its reads, whatever the state of
    /// the leader. Such a member still takes part in Raft, so it knows the leader.
    pub(super) fn is_held_back(&self) -> bool {
        const CAUSES: [Impairment; 3] = [
            Impairment::Lagging,
            Impairment::StalledByFullDisk,
            Impairment::Corrupt,
        ];
        let names_cause = |checks: &str| CAUSES.iter().any(|it| checks.contains(&it.to_string()));
        matches!(&self.state, State::Running { status, not_ready, .. }
        if status.disk_wait_seconds().is_some() || not_ready.as_deref().is_some_and(names_cause))
    }

    /// Whether the member runs, and neither the check `read` (a linearizable read) nor the check
    /// `member` of `/readyz` is listed as failed.
    pub(super) fn has_read(&self) -> bool {
        matches!(&self.state, State::Running { not_ready, .. }
        if not_ready.as_ref().is_none_or(|checks| {
            !checks.contains("read failed") && !checks.contains("member failed")
        }))
    }
}

#[cfg(test)]
impl Report {
    /// A running member, from its entry in the member list and its status.
    pub(super) fn of(
        member: serde_json::Value,
        status: serde_json::Value,
        not_ready: Option<&str>,
    ) -> Self {
        Self {
            member: serde_json::from_value(member).expect("a member"),
            state: State::Running {
                status: serde_json::from_value(status).expect("a status"),
                not_ready: not_ready.map(Into::into),
                metrics: Ok(MetricsText::default()),
            },
        }
    }
}
