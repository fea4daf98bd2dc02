//! Checks what etcd's clients do, from two samples of each member's metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_health::findings::{label, series};
use tokio::time::{Instant, sleep};

use crate::error::Result;
use crate::moving::activity::{Activity, started_calls};
use crate::moving::findings::Findings;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Above this many revisions a second, etcd is unlikely to keep up as the copy.
const REVERSIBLE_RATE: f64 = 500.0;

/// Methods, how they differ or what a switch does to them, and the remedy.
const DIFFERENCES: [(&[&str], &str, &str); 5] = [
    (
        &["Lock", "Campaign", "Observe"],
        "a switch ends such a call while it waits",
        "make sure that these clients retry; Go's `concurrency` package is not affected",
    ),
    (
        &["Hash", "HashKV"],
        "quorate computes other hashes",
        "compare hashes only within one cluster",
    ),
    (
        &["Defragment"],
        "quorate needs none, and it does not change the reported size",
        "remove that job after the move",
    ),
    (
        &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"],
        "members are not copied, and quorate's have other IDs",
        "pause any operator that manages the members",
    ),
    (
        &["Downgrade"],
        "quorate lacks it",
        "finish or cancel the downgrade first",
    ),
];

const SWAP: &str = "only v3 moves. Swap in place instead, or move the v2 clients to v3 first, and \
    turn off --enable-v2";

struct Samples {
    first: String,
    second: String,
    seconds: f64,
}

pub(super) async fn check(etcd: &Activity, urls: &[String], found: &mut Findings) {
    let mut members = Vec::new();
    for (url, samples) in urls
        .iter()
        .zip(join_all(urls.iter().map(|it| sample(etcd, it))).await)
    {
        match samples {
            Ok(samples) => members.push(samples),
            Err(error) => found.unknown(
                "clients",
                format!("cannot read the metrics of {url}: {error}"),
                "check that it runs, and that nothing in front of it hides /metrics",
            ),
        }
    }
    if !members.is_empty() {
        check_methods(&members, found);
        check_rate(&members, found);
    }
    // Reads count only during the samples, because each run of this command makes one.
    let uses_v2 = |it: &Samples| {
        let mut methods = series(&it.second, "etcd_http_received_total");
        it.increase("etcd_http_received_total") > 0
            || methods.any(|(labels, count)| count > 0 && label(labels, "method") != "GET")
    };
    if members.iter().any(uses_v2) {
        found.fail(
            "v2",
            "clients have used the v2 API since etcd started",
            SWAP,
        );
    }
    match etcd.v2_keys().await {
        Ok(None) => found.ok("v2", "etcd lists no v2 keys"),
        Ok(Some(names)) => found.fail("v2", format!("etcd has v2 keys: {names}"), SWAP),
        Err(error) => found.unknown("v2", error, "pass credentials that can list the v2 keys"),
    }
}

async fn sample(etcd: &Activity, url: &str) -> Result<Samples> {
    let (first, began) = (etcd.metrics(url).await?, Instant::now());
    sleep(SAMPLE_INTERVAL).await;
    Ok(Samples {
        first,
        second: etcd.metrics(url).await?,
        seconds: began.elapsed().as_secs_f64(),
    })
}

fn check_methods(members: &[Samples], found: &mut Findings) {
    let used = |metric, name| {
        let all = members.iter().flat_map(|it| series(&it.second, metric));
        let values = all
            .filter(|(_, count)| *count > 0)
            .map(|(labels, _)| label(labels, name));
        Vec::from_iter(BTreeSet::from_iter(values)).join(", ")
    };
    let methods = used("grpc_server_started_total", "grpc_method");
    let versions = used("etcd_server_client_requests_total", "client_api_version");
    found.ok(
        "clients",
        format!("methods in use: {methods}. Client versions: {versions}"),
    );
    for (methods, difference, fix) in DIFFERENCES {
        let is_used = |name: &&str| members.iter().any(|it| started_calls(&it.second, name) > 0);
        if let names @ [_, ..] = &*Vec::from_iter(methods.iter().copied().filter(is_used)) {
            found.warn(
                "methods",
                format!("clients call {}: {difference}", names.join(", ")),
                fix,
            );
        }
    }
}

fn check_rate(members: &[Samples], found: &mut Findings) {
    let rate =
        |it: &Samples| it.increase("etcd_debugging_mvcc_current_revision") as f64 / it.seconds;
    let rate = members.iter().map(rate).fold(0.0, f64::max);
    let message = format!("{rate:.0} revisions a second");
    if rate > REVERSIBLE_RATE {
        let fix = "etcd replays more slowly than it serves, so switch at a quieter time";
        found.warn(
            "writes",
            format!("{message}, at which the way back may lag"),
            fix,
        );
    } else {
        found.ok("writes", message);
    }
}

impl Samples {
    fn increase(&self, metric: &str) -> u64 {
        let sum = |text| series(text, metric).map(|(_, it)| it).sum::<u64>();
        sum(&self.second).saturating_sub(sum(&self.first))
    }
}
