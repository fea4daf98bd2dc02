//! Queries all members at once, for `status`, `doctor`, `purge` and the leader priorities.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::{join, join_all};
use http::StatusCode;
use quorate_health::findings::samples;
pub(crate) use quorate_health::findings::{Report, State, Survey};
use quorate_health::status::MemberStatus;
use serde::Deserialize;

use crate::client::{Client, Member, MemberList, Request, Response};
use crate::error::{Error, Result, exit};
use crate::locate::{Responders, UNLOCATED, converted, known_members};
use crate::options::Options;

/// The priorities are an extra, for which a member that is down must not delay a command for long.
const PRIORITY_TIMEOUT: Duration = Duration::from_secs(1);

/// Longer than the 3 s that a member waits for the others.
pub(crate) const COLLECTION_TIMEOUT: Duration = Duration::from_secs(4);

/// Like [`Client::members`], but also for etcd, which may lack v2 and cannot tell of a move.
pub(crate) async fn members(client: &Client) -> Result<Vec<Member>> {
    let mut members = match client.members().await {
        Err(_) if client.is_v3_only() => {
            converted(&known_members(&client.options().v3_client().await?).await?)
        }
        listed => listed?,
    };
    if !client.is_quorate() {
        let responders = Responders::ask(client.seeds(), &members, client.options()).await;
        if responders.are_diverted(&members) {
            responders.locate(&mut members);
        }
    }
    Ok(members)
}

pub(crate) async fn complete(client: &Client, members: Vec<Member>) -> Result<Survey> {
    let advertised = members.iter().flat_map(|member| &member.client_urls);
    let advertised: BTreeSet<String> = advertised.cloned().collect();
    let urls: BTreeSet<&String> = client.seeds().iter().chain(&advertised).collect();
    let lists = join_all(urls.iter().map(|url| member_list(client, url)));
    let (survey, lists) = join(query_members(client, members, Depth::Health), lists).await;
    let mut survey = survey?;
    survey.is_etcd = !client.is_quorate();
    query_through_peers(client, &mut survey).await;
    // The default endpoints are two guesses at one member's port.
    let are_guessed = client.options().uses_default_endpoints();
    for (&url, list) in urls.iter().zip(&lists) {
        match list {
            Some((id, _)) => (survey.clusters.entry(id.clone()).or_default()).push(url.clone()),
            None if are_guessed || advertised.contains(url) => {}
            None => survey.silent_endpoints.push(url.clone()),
        }
    }
    // The endpoints serve several clusters. Find those that a forced new cluster has replaced.
    if survey.clusters.len() > 1 {
        for url in survey.clusters.values().flatten() {
            let origin = status(client, url).await.and_then(|it| it.forced_from);
            (survey.replaced_clusters).extend(origin.map(|(cluster_id, _)| cluster_id));
        }
    }
    if survey.leader().is_none() && survey.cluster_id().is_some() {
        // Without a leader, the member list may be out of date: a member that has restarted without
        // a quorum lists the members of its last checkpoint. A running member that the list omits
        // may have the most complete log, which matters for a recovery. So also query the members
        // that any endpoint lists, and the endpoints themselves.
        let listed = lists.into_iter().flatten().flat_map(|(_, list)| list);
        let mut omitted: Vec<Member> = listed.collect();
        for url in client.seeds() {
            if let Some(status) = status(client, url).await {
                omitted.push(Member {
                    id: status.id,
                    client_urls: vec![url.clone()],
                    ..Member::default()
                });
            }
        }
        let mut known = BTreeSet::from_iter(survey.reports.iter().map(|it| it.member.id.clone()));
        omitted.retain(|member| known.insert(member.id.clone()));
        let more = query_members(client, omitted, Depth::Health).await?.reports;
        (survey.reports).extend(more.into_iter().filter(|it| it.status().is_some()));
    }
    Ok(survey)
}

/// A member's entry in `/admin/status?members=all`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Collected {
    status: Box<MemberStatus>,
    not_ready: Option<String>,
    metrics: std::result::Result<String, String>,
}

/// Requests to a URL that several members share reach any of them, so one member has to collect
/// their reports. So it does in a move, where no known URL may lead to a member. A member that it
/// cannot reach keeps its direct result.
async fn query_through_peers(client: &Client, survey: &mut Survey) {
    let members = Vec::from_iter(survey.reports.iter().map(|it| it.member.clone()));
    let is_hidden =
        |it: &Report| it.member.shares_url(&members) || client.is_moving() && it.status().is_none();
    if !survey.reports.iter().any(is_hidden) {
        return;
    }
    let request = status_request().query("members", "all");
    let response = client.send(request.timeout(COLLECTION_TIMEOUT)).await;
    let collected = response.and_then(|it| it.json::<Vec<Collected>>());
    for it in collected.unwrap_or_default() {
        let mut reports = survey.reports.iter_mut();
        if let Some(report) = reports.find(|report| report.member.id == it.status.id)
            && is_hidden(report)
        {
            report.state = State::Running {
                status: it.status,
                not_ready: it.not_ready,
                metrics: it.metrics.map(Into::into),
            };
        }
    }
}

pub(crate) async fn statuses(client: &Client, members: Vec<Member>) -> Result<Survey> {
    query_members(client, members, Depth::Status).await
}

/// The leader priorities above zero, by member ID, of the voters that respond. They come from the
/// metrics, because the status would need the root role.
pub(crate) async fn priorities(options: &Options, members: &[Member]) -> BTreeMap<String, u64> {
    let Ok(client) = &Client::new(&options.anonymous()).await else {
        return BTreeMap::new();
    };
    let advertised = members.iter().flat_map(|member| &member.client_urls);
    let urls = advertised
        .filter(|_| !options.no_sync)
        .chain(client.seeds());
    let found = BTreeSet::from_iter(urls).into_iter().map(|url| async move {
        let request = Request::get("/metrics").timeout(PRIORITY_TIMEOUT);
        let response = client.send_to(url, request).await.ok()?;
        let text = String::from_utf8_lossy(&response.body);
        let (id, _) = samples(&text, "etcd_server_id").next()?;
        let (_, priority) = samples(&text, "quorate_leader_priority").next()?;
        let is_voter = members.iter().any(|it| it.id == id && !it.is_learner);
        (is_voter && priority > 0).then(|| (id.to_owned(), priority))
    });
    join_all(found).await.into_iter().flatten().collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Status,
    /// Also readiness and metrics.
    Health,
}

async fn query_members(client: &Client, members: Vec<Member>, depth: Depth) -> Result<Survey> {
    let reports = join_all(members.into_iter().map(|it| report(client, it, depth))).await;
    let mut reports = reports.into_iter().collect::<Result<Vec<_>>>()?;
    reports.sort_by(|a, b| a.member.label().cmp(b.member.label()));
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    Ok(Survey {
        reports,
        now: now.unwrap_or_default().as_secs(),
        ..Survey::default()
    })
}

pub(crate) async fn member_list(client: &Client, url: &str) -> Option<(String, Vec<Member>)> {
    let request = client.members_request(http::Method::GET, "");
    let mut response = client.send_to(url, request).await.ok()?;
    if response.status == StatusCode::NOT_FOUND {
        let request = Request::get("/admin/members");
        response = client.send_to(url, request).await.ok()?;
    }
    let id = response.headers.get("x-etcd-cluster-id")?.to_str().ok()?;
    let members = response.json::<MemberList>().map(|list| list.members);
    Some((id.to_owned(), members.unwrap_or_default()))
}

async fn report(client: &Client, mut member: Member, depth: Depth) -> Result<Report> {
    let mut state = State::Unstarted;
    // A member publishes its name together with its URLs.
    if member.client_urls.is_empty() && !member.name.is_empty() {
        let (error, tls_fix) = (UNLOCATED.to_owned(), None);
        state = State::Unreachable { error, tls_fix };
    }
    for url in &member.client_urls {
        state = probe(client, url, &member.id, depth).await?;
        if !matches!(state, State::Unreachable { .. }) {
            break;
        }
    }
    // Behind NAT or a port mapping, only the URL that the user gave may work.
    for url in client.seeds() {
        if matches!(state, State::Unstarted | State::Unreachable { .. })
            && !member.client_urls.contains(url)
            && let running @ State::Running { .. } = probe(client, url, &member.id, depth).await?
        {
            member.client_urls = vec![url.clone()];
            state = running;
        }
    }
    if let State::Running { status, .. } = &state
        && member.name.is_empty()
    {
        member.name.clone_from(&status.name);
    }
    Ok(Report { member, state })
}

async fn status(client: &Client, url: &str) -> Option<MemberStatus> {
    client
        .send_to(url, status_request())
        .await
        .ok()?
        .json()
        .ok()
}

fn status_request() -> Request {
    Request::get("/admin/status")
}

async fn probe(client: &Client, url: &str, id: &str, depth: Depth) -> Result<State> {
    let response = client.send_to(url, status_request()).await;
    match response.as_ref().map(|response| response.status) {
        Ok(StatusCode::NOT_FOUND) => return Ok(State::Unsupported),
        Ok(StatusCode::UNAUTHORIZED) => {
            let message =
                "Insufficient credentials: use --username with a user who has the root role";
            return Err(Error::new(message).with_exit(exit::REQUEST_FAILED));
        }
        _ => {}
    }
    let failed = |error: Error| State::Unreachable {
        error: format!("{url}: {error}"),
        tls_fix: error.tls_fix(),
    };
    Ok(
        match response.and_then(|response| response.json::<Box<MemberStatus>>()) {
            Ok(status) if status.id != id => State::Unreachable {
                error: format!("{url} leads to a different member, {}", status.id),
                tls_fix: None,
            },
            // The defaults of its missing fields would look healthy.
            Ok(status) if status.roles.is_none() => State::Unsupported,
            Ok(status) if depth == Depth::Status => State::Running {
                status,
                not_ready: None,
                metrics: Err("not requested".to_owned()),
            },
            Ok(status) => examine(client, url, status).await.unwrap_or_else(failed),
            Err(error) => failed(error),
        },
    )
}

async fn examine(client: &Client, url: &str, mut status: Box<MemberStatus>) -> Result<State> {
    let mut not_ready = None;
    if status.leader.is_some() {
        not_ready = failed_checks(client, url).await;
        // The readiness check may have waited for an election, so read the status again.
        status = client.send_to(url, status_request()).await?.json()?;
    }
    let metrics = client.send_to(url, Request::get("/metrics")).await;
    let metrics = metrics
        .and_then(Response::success)
        .map(|response| String::from_utf8_lossy(&response.body).into_owned().into())
        .map_err(|error| error.to_string());
    Ok(State::Running {
        status,
        not_ready,
        metrics,
    })
}

async fn failed_checks(client: &Client, url: &str) -> Option<String> {
    let error = match client.send_to(url, Request::get("/readyz")).await {
        Ok(response) if response.status.is_success() => return None,
        Ok(response) => {
            let text = String::from_utf8_lossy(&response.body);
            let failed = text.lines().filter_map(|line| line.strip_prefix("[-]"));
            let failed = failed.collect::<Vec<_>>();
            if !failed.is_empty() {
                return Some(failed.join("; "));
            }
            response.error()
        }
        Err(error) => error,
    };
    Some(format!("read failed: {url}/readyz: {error}"))
}
