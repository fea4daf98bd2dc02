//! Collects the reports of all members through any one of them, and adds them up.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_health::usage::{Report, Row, RuleUse, Summary};
use serde::{Deserialize, Serialize};

use crate::client::{Client, Request};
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

#[derive(Deserialize)]
struct Reports {
    members: Vec<MemberReport>,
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
        let reports: Reports = client.send(for_all).await?.admin_json()?;
        let cluster = Self::of(reports.members);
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
