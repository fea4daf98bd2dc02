//! Collects the status of all members at once, for `status` and `doctor`.

use http::StatusCode;
use quorate::admin::status::{MemberStatus, PeerLink};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::client::{Client, Member, Request};
use crate::error::{Error, Result, exit};

/// A member that lacks more log entries than this has not caught up.
pub(crate) const LAG_MAX: u64 = 5_000;

/// A disk with less free space counts as full. The member itself notices only when it has used up
/// its preallocated WAL segment.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// One report per member, ordered by name.
pub(crate) struct Survey(pub(crate) Vec<Report>);

#[derive(Serialize)]
pub(crate) struct Report {
    #[serde(flatten)]
    pub(crate) member: Member,
    #[serde(flatten)]
    pub(crate) state: State,
}

#[derive(Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub(crate) enum State {
    Running {
        status: Box<MemberStatus>,
        /// The checks of `/readyz` that fail. They are not run on a member without a leader.
        #[serde(rename = "notReady", skip_serializing_if = "Option::is_none")]
        not_ready: Option<String>,
    },
    Unstarted,
    /// The member runs etcd, or a version without the status route.
    Unsupported,
    Unreachable {
        error: String,
    },
}

impl Survey {
    pub(crate) async fn take(client: &Client, members: Vec<Member>) -> Result<Self> {
        let mut tasks = JoinSet::new();
        for member in members {
            tasks.spawn(report(client.clone(), member));
        }
        let mut reports = tasks
            .join_all()
            .await
            .into_iter()
            .collect::<Result<Vec<_>>>()?;
        reports.sort_by(|a, b| a.member.label().cmp(b.member.label()));
        Ok(Self(reports))
    }

    /// The members that reported their status.
    pub(crate) fn running(&self) -> impl Iterator<Item = (&Member, &MemberStatus)> {
        self.0
            .iter()
            .filter_map(|report| Some((&report.member, report.status()?)))
    }

    /// The leader of the highest term that any member has seen a leader in.
    pub(crate) fn leader(&self) -> Option<&Report> {
        let known = self
            .running()
            .filter_map(|(_, status)| Some((status.term, status.leader.as_ref()?)));
        let (_, id) = known.max()?;
        self.0.iter().find(|report| report.member.id == *id)
    }

    /// Each running member's connection to `target`.
    pub(crate) fn links_to(&self, target: &Member) -> Vec<(&Member, &PeerLink)> {
        let links = self.running().filter_map(|(member, status)| {
            Some((
                member,
                status.peers.iter().find(|link| link.id == target.id)?,
            ))
        });
        links.collect()
    }

    /// How many of the leader's log entries a member lacks.
    pub(crate) fn lag(&self, member: &Member) -> Option<u64> {
        let links = &self.leader()?.status()?.peers;
        links.iter().find(|link| link.id == member.id)?.lag
    }

    /// Whether a member is ready for clients, has caught up, and has space for more writes.
    pub(crate) fn is_healthy(&self, report: &Report) -> bool {
        let has_space = |status: &MemberStatus| {
            !status.disk_full && status.disk_free_bytes.is_none_or(|it| it >= FREE_BYTES_MIN)
        };
        report.is_ready()
            && report.status().is_some_and(has_space)
            && self.lag(&report.member).is_none_or(|lag| lag <= LAG_MAX)
    }

    /// Whether a majority of the voters is running. A ready member proves that, even if the others
    /// do not respond to this client.
    pub(crate) fn has_majority(&self) -> bool {
        let voters = || self.0.iter().filter(|report| !report.member.is_learner);
        let responding =
            voters().filter(|it| matches!(it.state, State::Running { .. } | State::Unsupported));
        2 * responding.count() > voters().count() || self.0.iter().any(Report::is_ready)
    }
}

impl Report {
    fn is_ready(&self) -> bool {
        matches!(&self.state, State::Running { status, not_ready: None } if status.leader.is_some())
    }

    pub(crate) fn status(&self) -> Option<&MemberStatus> {
        match &self.state {
            State::Running { status, .. } => Some(status),
            State::Unstarted | State::Unsupported | State::Unreachable { .. } => None,
        }
    }
}

async fn report(client: Client, mut member: Member) -> Result<Report> {
    let mut state = State::Unstarted;
    for url in &member.client_urls {
        state = probe(&client, url, &member.id).await?;
        if !matches!(state, State::Unreachable { .. }) {
            return Ok(Report { member, state });
        }
    }
    // Behind NAT or a port mapping, only the URL that the user gave may work.
    for url in client.seeds() {
        if !member.client_urls.contains(url)
            && let running @ State::Running { .. } = probe(&client, url, &member.id).await?
        {
            member.client_urls = vec![url.clone()];
            state = running;
            break;
        }
    }
    Ok(Report { member, state })
}

async fn probe(client: &Client, url: &str, id: &str) -> Result<State> {
    let response = client.send_to(url, Request::get("/admin/status")).await;
    match response.as_ref().map(|response| response.status) {
        Ok(StatusCode::NOT_FOUND) => return Ok(State::Unsupported),
        Ok(StatusCode::UNAUTHORIZED) => {
            let message =
                "Insufficient credentials: use --username with a user who has the root role";
            return Err(Error::new(message).with_exit(exit::REQUEST_FAILED));
        }
        _ => {}
    }
    let error = match response.and_then(|response| response.json::<Box<MemberStatus>>()) {
        Ok(status) if status.id == id => {
            let not_ready = match status.leader {
                Some(_) => failed_checks(client, url).await,
                None => None,
            };
            return Ok(State::Running { status, not_ready });
        }
        Ok(status) => format!("{url} leads to a different member, {}", status.id),
        Err(error) => format!("{url}: {error}"),
    };
    Ok(State::Unreachable { error })
}

/// Why the member is not ready, unless it is.
async fn failed_checks(client: &Client, url: &str) -> Option<String> {
    match client.send_to(url, Request::get("/readyz")).await {
        Ok(response) if response.status == StatusCode::SERVICE_UNAVAILABLE => {
            let text = String::from_utf8_lossy(&response.body);
            let failed = text.lines().filter_map(|line| line.strip_prefix("[-]"));
            Some(failed.collect::<Vec<_>>().join("; "))
        }
        Ok(_) => None,
        Err(error) => Some(format!("{url}/readyz: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn running(id: &str, status: Value, not_ready: Option<&str>) -> Report {
        Report {
            member: Member {
                id: id.into(),
                is_learner: id != "a",
                ..Member::default()
            },
            state: State::Running {
                status: from_value(status).expect("a status"),
                not_ready: not_ready.map(Into::into),
            },
        }
    }

    #[test]
    fn a_healthy_member_is_ready_has_caught_up_and_has_disk_space() {
        for (lag, free, not_ready, expected) in [
            (LAG_MAX, FREE_BYTES_MIN, None, true),
            (LAG_MAX + 1, FREE_BYTES_MIN, None, false),
            (0, 0, None, false),
            (10, FREE_BYTES_MIN, Some("read failed: timed out"), false),
        ] {
            let leader = json!({ "leader": "a", "peers": [{ "id": "b", "lag": lag }] });
            let learner = json!({ "leader": "a", "diskFreeBytes": free });
            let survey = Survey(vec![
                running("a", leader, None),
                running("b", learner, not_ready),
            ]);
            let found: Vec<_> = survey.0.iter().map(|it| survey.is_healthy(it)).collect();
            assert_eq!(found, [true, expected], "{lag} {free} {not_ready:?}");
        }
    }
}
