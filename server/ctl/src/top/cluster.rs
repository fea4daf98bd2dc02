//! Collects the reports of all members through any one of them, and adds them up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;
use quorate_health::usage::{Report, Row, RuleUse, Summary};
use serde::{Deserialize, Serialize};

use crate::client::{Client, Member, Request};
use crate::error::{Error, Result, exit};
use crate::limit;

/// How long a member waits for the reports of its peers.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default, Serialize)]
pub(super) struct Cluster {
    pub(super) members: Vec<MemberLoad>,
    pub(super) clients: Vec<Row>,
    pub(super) prefixes: Vec<Row>,
    pub(super) methods: Vec<Row>,
    pub(super) requests: Vec<Row>,
    pub(super) refusals: BTreeMap<String, u64>,
    pub(super) limits: Vec<RuleUse>,
}

#[derive(Serialize)]
pub(super) struct MemberLoad {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) summary: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

#[derive(Default, Deserialize)]
struct Reports {
    /// `None` from 0.3.0, which ignores `members=all`.
    members: Option<Vec<MemberReport>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MemberReport {
    id: String,
    name: String,
    report: Option<Report>,
    error: Option<String>,
}

impl Cluster {
    /// Fails if no member reports.
    pub(super) async fn collect(client: &Client, request: &Request) -> Result<Self> {
        // Each member gets a quarter of this, which must outlast its wait for a hung peer.
        let options = client.options();
        let timeout = (4 * (options.timeout + PEER_TIMEOUT)).max(options.total_timeout);
        let for_all = request.clone().query("members", "all").timeout(timeout);
        let response = client.send(for_all).await?;
        let reports = match response.status {
            // Other members may be newer than this one.
            StatusCode::NOT_FOUND => Reports::default(),
            _ => response.json()?,
        };
        let cluster = Self::of(match reports.members {
            Some(members) => members,
            None => request_from_each(client, request).await?,
        });
        if let Some(error) = cluster.members.first().and_then(|it| it.error.as_ref())
            && cluster.members.iter().all(|it| it.error.is_some())
        {
            return Err(Error::new(error).with_exit(exit::REQUEST_FAILED));
        }
        Ok(cluster)
    }

    pub(super) fn of(members: Vec<MemberReport>) -> Self {
        let mut cluster = Self::default();
        for MemberReport {
            id,
            name,
            report,
            error,
        } in members
        {
            let summary = report.map(|report| {
                cluster.clients.extend(report.clients);
                cluster.prefixes.extend(report.prefixes);
                cluster.methods.extend(report.methods);
                cluster.requests.extend(report.requests);
                limit::merge(&mut cluster.limits, report.limits);
                for (limit, count) in report.refusals {
                    *cluster.refusals.entry(limit).or_default() += count;
                }
                report.summary
            });
            cluster.members.push(MemberLoad {
                name: if name.is_empty() { id } else { name },
                summary,
                error,
            });
        }
        cluster.members.sort_by(|a, b| a.name.cmp(&b.name));
        cluster.tables_mut().into_iter().for_each(merge);
        cluster
    }

    pub(super) const fn tables_mut(&mut self) -> [&mut Vec<Row>; 4] {
        [
            &mut self.clients,
            &mut self.prefixes,
            &mut self.methods,
            &mut self.requests,
        ]
    }
}

fn merge(rows: &mut Vec<Row>) {
    let mut merged = BTreeMap::<_, Row>::new();
    for row in rows.drain(..) {
        let entry = merged.entry((row.client(), row.method.clone(), row.key.clone()));
        entry.and_modify(|sum| sum.add(&row)).or_insert(row);
    }
    rows.extend(merged.into_values());
}

/// Requests each report at the URL that its member advertises.
async fn request_from_each(client: &Client, request: &Request) -> Result<Vec<MemberReport>> {
    let members = &client.members().await?[..];
    let responses = join_all(members.iter().map(|member| async move {
        let response = match (members, client.seeds()) {
            // Behind a port mapping, only the URL that the user gave may work.
            ([_], [url]) => client.send_to(url, request.clone()).await,
            _ => client.send_to_member(member, request.clone()).await,
        };
        response?.admin_json()
    }));
    Ok(attribute(members, responses.await))
}

/// Finds the member that each response came from, so that none counts twice where several advertise
/// one URL. A report does not name its member, but it names the peers in its round trips. If those
/// leave several candidates, it gets a name such as `a or b`.
fn attribute(members: &[Member], responses: Vec<Result<Report>>) -> Vec<MemberReport> {
    let unknown = |member: &Member| MemberReport {
        name: member.label().to_owned(),
        error: Some("it runs 0.3.0, and its client URL also leads to another member".into()),
        ..MemberReport::default()
    };
    let mut reports = Vec::from_iter(members.iter().map(unknown));
    let mut counted = BTreeSet::new();
    for (target, response) in responses.into_iter().enumerate() {
        let report = match response {
            Ok(report) => report,
            Err(error) => {
                let own = &mut reports[target];
                own.error = own.report.is_none().then(|| error.to_string());
                continue;
            }
        };
        let is_candidate = |&index: &usize| {
            let Member {
                name, client_urls, ..
            } = &members[index];
            let is_at_url = client_urls
                .iter()
                .any(|it| members[target].client_urls.contains(it));
            (index == target || is_at_url) && !report.summary.round_trips_ms.contains_key(name)
        };
        let candidates = Vec::from_iter((0..members.len()).filter(is_candidate));
        if candidates.is_empty() || candidates.iter().any(|it| counted.contains(it)) {
            continue;
        }
        counted.extend(candidates.iter().copied());
        let known = MemberReport {
            name: Vec::from_iter(candidates.iter().map(|&it| members[it].label())).join(" or "),
            report: Some(report),
            ..MemberReport::default()
        };
        match candidates[..] {
            [index] => reports[index] = known,
            _ => reports.push(known),
        }
    }
    reports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_old_member_counts_twice() {
        // The URLs of a, b and c, the peers that each response names, and the members counted.
        for (urls, peers, expected) in [
            ("123", ["", "", ""], &["a", "b", "c"][..]),
            ("111", ["ac", "ac", "ac"], &["b"]),
            ("111", ["ab", "bc", "ac"], &["a", "b", "c"]),
            ("111", ["b", "b", "b"], &["a or c"]),
            ("113", ["", "", ""], &["c", "a or b"]),
            ("123", ["bc", "bc", "ab"], &["a", "c"]),
        ] {
            let members = "abc".chars().zip(urls.chars()).map(|(name, url)| Member {
                name: name.into(),
                client_urls: vec![url.into()],
                ..Member::default()
            });
            let responses = peers.map(|peers| {
                let mut report = Report::default();
                report.summary.round_trips_ms = peers.chars().map(|it| (it.into(), 1.0)).collect();
                Ok(report)
            });
            let reports = attribute(&Vec::from_iter(members), responses.into());
            let counted = reports.iter().filter(|it| it.error.is_none());
            assert_eq!(Vec::from_iter(counted.map(|it| &it.name[..])), expected);
        }
    }
}
