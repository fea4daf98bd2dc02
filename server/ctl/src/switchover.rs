//! `member switchover`: makes the named members the voters, one change at a time.
//!
//! It keeps no state. Its plan follows from the cluster's, so the same command continues after an
//! interruption.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use http::{Method, StatusCode};
use quorate_health::findings::assess;
use quorate_health::status::Roles;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Member};
use crate::error::{Error, Result};
use crate::options::confirm;
use crate::output::{errln, printable};
use crate::survey;

/// How long an election, a change in progress or a learner's short lag may take to pass.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const TOO_OLD: &str = "a demotion needs a server of quorate 0.6.0 or later";
const OVERTAKEN: &str = "another request has changed the members meanwhile";

/// Member IDs.
type Ids = BTreeSet<String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Promote,
    Demote,
}

/// The cluster, according to a leader that a linearizable read has confirmed.
#[derive(Default)]
struct State {
    members: Vec<Member>,
    leader: String,
    roles: Roles,
    /// The members that run, have caught up and have disk space.
    ready: Ids,
}

pub(crate) async fn run(client: &Client, wanted: &Ids, is_confirmed: bool) -> Result<()> {
    let mut state = State::settled(client, wanted).await?;
    if !state.plan(wanted).is_empty() {
        state.announce(wanted, is_confirmed)?;
        state = match perform(client, &state, wanted).await {
            Ok(state) => state,
            Err(error) => return Err(interrupted(client, &error).await),
        };
    }
    let (voters, leader) = (state.names(wanted), state.names([&state.leader]));
    client.options().print(
        &format!("The voters are {voters}, and {leader} leads"),
        &json!({ "voters": wanted, "leader": state.leader }),
    );
    Ok(())
}

/// Returns the state in which nothing is left to do.
async fn perform(client: &Client, before: &State, wanted: &Ids) -> Result<State> {
    for (step, id) in before.plan(wanted) {
        if step == Step::Demote && !all_vote(client, wanted).await? {
            return Err(Error::new(OVERTAKEN));
        }
        errln!("{} {}", step.verb(), before.names([id]));
        if let Err(error) = step.request(client, id).await {
            // The response may have been lost, or an interrupted run may have got there first.
            let state = State::settled(client, &Ids::new()).await;
            if !state.is_ok_and(|it| !it.plan(wanted).contains(&(step, id))) {
                return Err(error);
            }
        }
    }
    let after = State::settled(client, &Ids::new()).await?;
    if !after.plan(wanted).is_empty() {
        return Err(Error::new(OVERTAKEN));
    }
    Ok(after)
}

/// Without this check, two opposite switchovers would demote each other's voters down to the last.
async fn all_vote(client: &Client, wanted: &Ids) -> Result<bool> {
    let members = client.members().await?;
    let voters = members.into_iter().filter(|it| !it.is_learner);
    if wanted.is_subset(&voters.map(|it| it.id).collect()) {
        return Ok(true);
    }
    // That list may be from a member that lags.
    let state = State::settled(client, &Ids::new()).await?;
    Ok(wanted.is_subset(&state.roles.voters))
}

async fn interrupted(client: &Client, cause: &Error) -> Error {
    let voters = match client.members().await {
        Ok(members) => {
            let voters = members.iter().filter(|it| !it.is_learner);
            printable(&Vec::from_iter(voters.map(Member::label)).join(", "))
        }
        Err(_) => "unknown".to_owned(),
    };
    Error::new(format!(
        "the switchover did not finish: {cause}\nThe voters are now: {voters}. Once a majority of \
         them is connected, run the same command to continue, or name the old voters to go back"
    ))
}

impl Step {
    pub(crate) async fn request(self, client: &Client, id: &str) -> Result<()> {
        let path = match self {
            Self::Promote => format!("/{id}/promote"),
            Self::Demote => format!("/{id}/demote"),
        };
        let response = client
            .send(client.members_request(Method::POST, &path))
            .await?;
        // etcd takes this for an addition that lacks its body.
        if self == Self::Demote && response.status == StatusCode::UNSUPPORTED_MEDIA_TYPE {
            return Err(Error::new(TOO_OLD));
        }
        response.success().map(drop)
    }

    const fn verb(self) -> &'static str {
        match self {
            Self::Promote => "Promoting",
            Self::Demote => "Demoting",
        }
    }
}

impl State {
    /// Waits until there is a leader, no change is in progress, and the `needed` members are ready.
    async fn settled(client: &Client, needed: &Ids) -> Result<Self> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let cause = match Self::observe(client).await? {
                None => "no leader responds at its client URL".to_owned(),
                Some(state) if state.roles.changing => "a change is still in progress".to_owned(),
                Some(state) if needed.is_subset(&state.ready) => return Ok(state),
                Some(state) => {
                    let names = state.names(needed.difference(&state.ready));
                    format!("not reachable, not caught up or out of disk space: {names}")
                }
            };
            if Instant::now() >= deadline {
                return Err(Error::new(format!("{cause}; run `quoratectl doctor`")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// `None` if no leader responds.
    async fn observe(client: &Client) -> Result<Option<Self>> {
        let survey = survey::complete(client, client.members().await?).await?;
        let status = survey.leader().and_then(|it| it.status());
        let Some(status) = status.filter(|it| it.leader.as_ref() == Some(&it.id)) else {
            return Ok(None);
        };
        let caught_up = status.peers.iter().filter(|it| it.ready_to_vote);
        let mut ready: Ids = caught_up
            .map(|it| &it.id)
            .chain([&status.id])
            .cloned()
            .collect();
        // The leader learns of a crash only after a while, and of a full disk once a write fails.
        for finding in assess(&survey) {
            if let (true, "member" | "disk", Some(id)) =
                (finding.unhealthy, finding.check, &finding.member)
            {
                ready.remove(id);
            }
        }
        Ok(Some(Self {
            members: survey.reports.iter().map(|it| it.member.clone()).collect(),
            leader: status.id.clone(),
            roles: status.roles.clone().ok_or_else(|| Error::new(TOO_OLD))?,
            ready,
        }))
    }

    /// Voters that are down go first, because they only weaken the quorum. The leader goes last, so
    /// that it can only hand over to a wanted member.
    fn plan<'a>(&'a self, wanted: &'a Ids) -> Vec<(Step, &'a String)> {
        let voting = self.roles.voters.union(&self.roles.future_voters);
        let mut unwanted = Vec::from_iter(voting.filter(|&id| !wanted.contains(id)));
        unwanted.sort_by_key(|&id| (self.ready.contains(id), *id == self.leader));
        let promotions = wanted
            .difference(&self.roles.voters)
            .map(|id| (Step::Promote, id));
        promotions
            .chain(unwanted.into_iter().map(|id| (Step::Demote, id)))
            .collect()
    }

    /// Prints the plan. Fails if it could not be finished, or if the user does not agree.
    fn announce(&self, wanted: &Ids, is_confirmed: bool) -> Result<()> {
        let (voters, plan) = (&self.roles.voters, self.plan(wanted));
        let has = |wanted: Step| plan.iter().any(|&(step, _)| step == wanted);
        if let (true, Some(obstacle)) = (has(Step::Demote), &self.roles.demotion_obstacle) {
            return Err(Error::new(format!("{obstacle}; nothing was changed")));
        }
        errln!(
            "The voters change from {} to {}.",
            self.names(voters),
            self.names(wanted)
        );
        if has(Step::Promote) && has(Step::Demote) {
            let all = voters.union(wanted).count();
            errln!(
                "Midway, a write needs {} of these {all}, so keep the sites connected.",
                all / 2 + 1
            );
        }
        let (from, to) = (voters.len(), wanted.len());
        let must_ask = self.lowers_voters(wanted) || to < from && io::stdin().is_terminal();
        if is_confirmed || !must_ask {
            return Ok(());
        }
        confirm(
            &format!("Lower the number of voters from {from} to {to}?"),
            "changed",
        )
    }

    /// An interrupted exchange of voters leaves extra ones too, and a script must be able to
    /// continue it without a question. Below three voters no member may fail, so that always asks.
    fn lowers_voters(&self, wanted: &Ids) -> bool {
        let (voters, count) = (&self.roles.voters, wanted.len());
        let may_exchange_one = voters.len() == count + 1 && wanted.is_subset(voters);
        let may_exchange_all =
            self.members.len() >= 2 * count && voters.difference(wanted).count() <= count;
        count < voters.len() && (count < 3 || !may_exchange_one && !may_exchange_all)
    }

    fn names<'a>(&'a self, ids: impl IntoIterator<Item = &'a String>) -> String {
        let name = |id: &'a String| {
            let member = self.members.iter().find(|it| it.id == *id);
            member.map_or(id.as_str(), Member::label)
        };
        let mut names = Vec::from_iter(ids.into_iter().map(name));
        names.sort_unstable();
        printable(&names.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(letters: &str) -> Ids {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn promotions_come_first_then_members_that_are_down_and_the_leader_last() {
        let mut state = State {
            leader: "a".to_owned(),
            ready: ids("abxy"),
            ..State::default()
        };
        state.roles.voters = ids("abcx");
        state.roles.future_voters = ids("d");
        let wanted = ids("xy");
        let plan = state
            .plan(&wanted)
            .into_iter()
            .map(|(step, id)| format!("{step:?} {id}"));
        assert_eq!(
            Vec::from_iter(plan),
            ["Promote y", "Demote c", "Demote d", "Demote b", "Demote a"]
        );
    }

    #[test]
    fn fewer_voters_need_a_confirmation_unless_an_exchange_continues() {
        for (members, voters, wanted, asks) in [
            (6, "abc", "xyz", false),
            (6, "abcx", "xyz", false),
            (6, "abcxyz", "xyz", false),
            (6, "abxyz", "xyz", false),
            (4, "abcx", "abx", false),
            (6, "abc", "xy", true),
            (6, "abc", "ab", true),
            (5, "abcde", "abc", true),
            (8, "abcde", "xyz", true),
        ] {
            let mut state = State {
                members: vec![Member::default(); members],
                ..State::default()
            };
            state.roles.voters = ids(voters);
            assert_eq!(
                state.lowers_voters(&ids(wanted)),
                asks,
                "{voters} to {wanted}"
            );
        }
    }
}
