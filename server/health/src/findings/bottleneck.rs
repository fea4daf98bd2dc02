//! Names what has made a cluster slow in the last minute: a disk, a client, the CPU or a link.

use quorate_util::text::counted;

use super::finding::{Advice, Finding};
use super::survey::{Member, Survey};
use crate::usage::{Report, Row, Summary};

/// A member is slow if this many key requests, and one in twenty, took 128 ms or more.
const SLOW_REQUESTS_MIN: u64 = 20;

/// A disk is slow if at least `SYNCS_MIN` syncs took over `SYNC_MS_MAX` on average. It is reported
/// even while requests are fast: the other members can commit without it now, but if one of them
/// fails, every write may have to wait for this disk.
const SYNCS_MIN: u64 = 10;
const SYNC_MS_MAX: f64 = 64.0;

/// A member is short of CPU if its busiest thread runs or waits to run for more than this share.
const SATURATION_MAX: f64 = 0.7;

/// A client is reported if it causes more than `CLIENT_SHARE_MAX` of a member's load, and its load
/// reaches `CLIENT_LOAD_MIN` a second. Unless a slow disk explains the symptom, `CALL_LOAD_MIN` is
/// enough too: per call, or per second if the member is short of CPU. Load is in bytes; see
/// [`Row::load`].
const CLIENT_SHARE_MAX: f64 = 0.5;
const CLIENT_LOAD_MIN: f64 = (4 << 20) as f64;
const CALL_LOAD_MIN: f64 = (256 << 10) as f64;

/// A link is slow beyond this round-trip time, which is a quarter of the 128 ms that make a request
/// slow. A write takes up to two round trips, and may first wait for two more.
const ROUND_TRIP_MS_MAX: f64 = 32.0;

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let loads = survey.running();
    let loads = loads.filter_map(|(member, status)| Some((member, status.load.as_ref()?)));
    let members = survey.reports.iter().map(|it| &it.member);
    let voters = Vec::from_iter(members.filter(|it| !it.is_learner).map(Member::label));
    let mut findings = assess(&Vec::from_iter(loads), &voters);
    for (member, status) in survey.running() {
        for rule in status.limits.iter().filter(|rule| rule.waiting > 0) {
            let (name, calls) = (member.label(), counted(rule.waiting, "call"));
            // That is what a rate is for. Its refusals are a signal.
            let message = format!("the rate of {} delays {calls} on {name}", rule.name());
            findings.push(Finding::ok("limits", message).about(member));
        }
    }
    findings
}

fn assess(loads: &[(&Member, &Report)], voters: &[&str]) -> Vec<Finding> {
    let is_slow = |it: &Summary| it.slow >= SLOW_REQUESTS_MIN.max(it.served / 20);
    let slowest = loads.iter().filter(|(_, load)| is_slow(&load.summary));
    let slowest = slowest.max_by_key(|(_, load)| load.summary.slow);
    let symptom = slowest.map(|(member, Report { summary, .. })| {
        let (name, slow, served) = (member.label(), summary.slow, summary.served);
        format!("{slow} of {served} recent requests on {name} took over 128 ms")
    });
    let has_slow_disk = (loads.iter()).any(|(_, load)| disk("", &load.summary).is_some());
    let mut causes = Vec::new();
    for &(member, load) in loads {
        let name = member.label();
        let mut found = vec![disk(name, &load.summary)];
        if symptom.is_some() {
            found.extend([client(name, load, has_slow_disk), cpu(name, &load.summary)]);
        }
        causes.extend(found.into_iter().flatten().map(|it| (member, it)));
    }
    // A member without CPU acknowledges packets late, which looks like a slow link.
    if let Some((slowest, _)) = slowest
        && !loads.iter().any(|(_, load)| is_saturated(&load.summary))
    {
        // No commit waits for a learner, so its links delay only its own requests.
        causes.extend(link(loads, |name| {
            voters.contains(&name) || name == slowest.label()
        }));
    }
    if causes.is_empty()
        && let Some(&(member, _)) = slowest
    {
        let cause = "no disk, link, CPU or client stands out".to_owned();
        causes.push((
            member,
            (cause, "read the slow requests in the member's log"),
        ));
    }
    if causes.is_empty() && !loads.is_empty() {
        return vec![Finding::ok("bottleneck", "none in the last minute")];
    }
    let finding = |(member, (cause, fix)): (&Member, Cause)| {
        let message = match &symptom {
            Some(symptom) => format!("{cause}; {symptom}"),
            None => cause,
        };
        Finding::warning("bottleneck", message, Advice::RelieveBottleneck.with(fix)).about(member)
    };
    causes.into_iter().map(finding).collect()
}

type Cause = (String, &'static str);

fn disk(name: &str, summary: &Summary) -> Option<Cause> {
    let millis = (summary.sync_ms).filter(|&it| it > SYNC_MS_MAX && summary.syncs >= SYNCS_MIN)?;
    Some((
        format!("the disk of {name} takes {millis:.0} ms per sync"),
        "move the data directory to a faster or less busy disk",
    ))
}

fn client(name: &str, load: &Report, has_slow_disk: bool) -> Option<Cause> {
    let client = load.clients.first()?;
    let share = client.load / load.summary.total.load;
    // `calls` and `load` are per second. Ignore a client with less than one call in ten seconds.
    let has_large_calls = client.calls >= 0.1 && client.load / client.calls >= CALL_LOAD_MIN;
    let takes_cpu = is_saturated(&load.summary) && client.load >= CALL_LOAD_MIN;
    let is_heavy =
        client.load >= CLIENT_LOAD_MIN || !has_slow_disk && (has_large_calls || takes_cpu);
    let request = load
        .requests
        .first()
        .filter(|it| it.load > client.load / 2.0);
    let request = request.map(|Row { method, key, .. }| {
        let words = Vec::from_iter(method.iter().chain(key).map(String::as_str));
        format!(", mostly with {}", words.join(" "))
    });
    let (client, percent, request) = (client.client(), share * 100.0, request.unwrap_or_default());
    (is_heavy && share > CLIENT_SHARE_MAX).then(|| {
        (
            format!("client {client} causes {percent:.0}% of the load on {name}{request}"),
            "make its requests fewer or smaller; `quoratectl top` shows them",
        )
    })
}

fn cpu(name: &str, summary: &Summary) -> Option<Cause> {
    let cores = summary.cores.filter(|_| is_saturated(summary))?;
    Some((
        format!("{name} is short of CPU, and gets {cores:.1} cores"),
        "raise its CPU limit, move other processes away, or reduce the load in `quoratectl top`",
    ))
}

fn link<'a>(
    loads: &[(&'a Member, &Report)],
    matters: impl Fn(&str) -> bool,
) -> Option<(&'a Member, Cause)> {
    let links = loads.iter().flat_map(|&(member, load)| {
        let peers = load.summary.round_trips_ms.iter();
        peers.map(move |(peer, &millis)| (member, peer, millis))
    });
    let slow = links.filter(|&(member, peer, millis)| {
        millis > ROUND_TRIP_MS_MAX && matters(member.label()) && matters(peer)
    });
    let (member, peer, millis) = slow.max_by(|a, b| a.2.total_cmp(&b.2))?;
    let name = member.label();
    let cause = format!("the link between {name} and {peer} has a round trip of {millis:.0} ms");
    let fix = "check that link for congestion, or move the leader nearer to the other members";
    Some((member, (cause, fix)))
}

fn is_saturated(summary: &Summary) -> bool {
    summary.saturation.is_some_and(|it| it > SATURATION_MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_cause_is_named_and_a_fast_cluster_has_none() {
        let (far, busy) = (json!({"b": 90}), 0.9);
        let heavy = json!({"load": 1e7});
        #[rustfmt::skip]
        let cases = [
            (json!({"roundTripsMs": far, "saturation": busy, "total": heavy}), "none in the last"),
            (json!({"slow": 30, "served": 1000, "roundTripsMs": far}), "none in the last"),
            (json!({"syncs": 9, "syncMs": 200}), "none in the last"),
            (json!({"syncs": 10, "syncMs": 200}), "the disk of a takes 200 ms"),
            (json!({"slow": 30, "roundTripsMs": far}), "the link between a and b"),
            (json!({"slow": 30, "roundTripsMs": {"learner": 90}}), "no disk, link, CPU or client"),
            (json!({"slow": 30, "roundTripsMs": far, "saturation": busy, "cores": 0.5}),
                "a is short of CPU, and gets 0.5 cores; 30 of"),
            (json!({"slow": 30, "total": heavy}),
                "client app@::1 causes 90% of the load on a, mostly with Range /pods/"),
            (json!({"slow": 30, "total": {"load": 1e6}}), "client app@::1"),
            (json!({"slow": 30, "total": {"load": 1e6}, "syncs": 10, "syncMs": 200}), "the disk"),
            (json!({"slow": 30, "total": {"load": 5e3}, "saturation": busy, "cores": 0.5}),
                "a is short of CPU"),
            (json!({"slow": 30, "total": {"load": 1e5}}), "no disk, link, CPU or client"),
        ];
        let name = "a".to_owned();
        let member = Member {
            name,
            ..Member::default()
        };
        for (summary, expected) in cases {
            let load = summary["total"]["load"].as_f64().unwrap_or(0.0) * 0.9;
            let clients = [json!({"user": "app", "address": "::1", "calls": 1, "load": load})];
            let requests = [json!({"method": "Range", "key": "/pods/", "load": load})];
            let report = json!({"summary": summary, "clients": clients, "requests": requests});
            let findings = assess(
                &[(&member, &serde_json::from_value(report).unwrap())],
                &["b"],
            );
            let is_named = matches!(&findings[..], [one] if one.message.starts_with(expected));
            assert!(is_named, "{expected}: {findings:?}");
        }
    }
}
