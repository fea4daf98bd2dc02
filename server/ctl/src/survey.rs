//! Collects the status of all members at once, for `status` and `doctor`.

use http::StatusCode;
use quorate::admin::status::{MemberStatus, PeerLink};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::client::{Client, Member, Request};
use crate::error::{Error, Result, exit};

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
}

impl Report {
    pub(crate) fn status(&self) -> Option<&MemberStatus> {
        match &self.state {
            State::Running { status } => Some(status),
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
        Ok(status) if status.id == id => return Ok(State::Running { status }),
        Ok(status) => format!("{url} leads to a different member, {}", status.id),
        Err(error) => format!("{url}: {error}"),
    };
    Ok(State::Unreachable { error })
}
