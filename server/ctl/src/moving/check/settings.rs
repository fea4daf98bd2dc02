//! Checks etcd's flags, its configuration file or variables, and the limits that it applies.

use std::path::Path;

use quorate_client::v3::Client;
use quorate_config::BODY_BYTES_MAX;
use quorate_config::review::Review;
use quorate_util::values;
use serde::Deserialize;

use super::Ports;
use super::probes::{self, Probed, QUOTA_DEFAULT, REQUEST_BYTES_DEFAULT, TXN_OPS_DEFAULT};
use crate::moving::activity::Activity;
use crate::moving::findings::Findings;
use crate::options::socket_endpoint;

/// The highest value of `--max-request-bytes`.
pub(super) const REQUEST_BYTES_MAX: u64 = BODY_BYTES_MAX as u64;

/// With other values for these flags, quorate would treat clients differently, or admit more.
const CARRIED_OVER: [&str; 18] = [
    "max-request-bytes",
    "max-txn-ops",
    "max-concurrent-streams",
    "quota-backend-bytes",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "watch-progress-notify-interval",
    "election-timeout",
    "auth-token",
    "auth-token-ttl",
    "client-cert-auth",
    "client-crl-file",
    "client-cert-allowed-hostname",
    "cipher-suites",
    "tls-min-version",
    "enable-grpc-gateway",
    "cors",
    "host-whitelist",
];

/// The limits that quorate would have with etcd's settings.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) request_bytes: u64,
    /// `None` is the default, which depends on the memory.
    pub(super) quota: Option<u64>,
    pub(super) compacts: bool,
}

#[derive(Deserialize)]
struct Variables {
    cmdline: Vec<String>,
}

pub(super) async fn check(
    grpc: &Client,
    http: &Activity,
    ports: &Ports,
    file: Option<&Path>,
    found: &mut Findings,
) -> Limits {
    let mut review = read(http, &ports.http, file, found).await;
    match probes::probe(grpc, &ports.grpc, http).await {
        Ok(probed) => add_limits(&probed, &mut review),
        Err(error) => found.unknown("limits", error, "check that it runs, and the credentials"),
    }
    for error in &review.refused {
        found.fail(
            "flags",
            format!("quorate would not start: {error}"),
            "leave this setting out",
        );
    }
    if !review.ignored.is_empty() {
        let names = Vec::from_iter(review.ignored.iter().copied()).join(" --");
        found.ok(
            "flags",
            format!("these have no effect in quorate: --{names}"),
        );
    }
    let flag = |name: &&str| Some(format!("--{name}={}", review.changed.get(name)?));
    if let flags @ [_, ..] = &*Vec::from_iter(CARRIED_OVER.iter().filter_map(flag)) {
        found.warn(
            "limits",
            format!("etcd has {}", flags.join(" ")),
            "give quorate the same",
        );
    }
    if (review.changed.get("listen-client-urls")).is_some_and(|it| has_socket(it)) {
        let fix = "move its clients to a TCP port, or take the one-way route";
        found.warn(
            "relays",
            "etcd listens on a Unix socket, which no relay can",
            fix,
        );
    }
    // A value that is no size means no limit.
    let bytes = |name| Some(values::bytes(review.changed.get(name)?).unwrap_or(u64::MAX));
    let request_bytes = bytes("max-request-bytes").unwrap_or(REQUEST_BYTES_DEFAULT as u64);
    if request_bytes > REQUEST_BYTES_MAX {
        let message = format!("--max-request-bytes exceeds quorate's most, {REQUEST_BYTES_MAX}");
        found.fail("limits", message, "lower it in etcd");
    }
    Limits {
        request_bytes: request_bytes.min(REQUEST_BYTES_MAX),
        quota: bytes("quota-backend-bytes"),
        compacts: review.changed.contains_key("auto-compaction-retention"),
    }
}

fn has_socket(urls: &str) -> bool {
    urls.split(',')
        .any(|url| socket_endpoint(url.trim()).is_some())
}

/// Adds the limits that differ from the defaults, which may come from variables.
fn add_limits(probed: &Probed, Review { changed, .. }: &mut Review) {
    // 0 means that no member was probed.
    if ![0, TXN_OPS_DEFAULT].contains(&probed.txn_ops) {
        changed.insert("max-txn-ops", probed.txn_ops.to_string());
    }
    match probed.request_bytes {
        0 | REQUEST_BYTES_DEFAULT => None,
        usize::MAX => changed.insert("max-request-bytes", format!("(above {REQUEST_BYTES_MAX})")),
        bytes => changed.insert("max-request-bytes", bytes.to_string()),
    };
    if let Some(quota) = probed.quota.filter(|&it| it != QUOTA_DEFAULT) {
        changed.insert("quota-backend-bytes", probes::quota_flag(quota).to_string());
    }
}

async fn read(
    etcd: &Activity,
    urls: &[String],
    file: Option<&Path>,
    found: &mut Findings,
) -> Review {
    let (mut review, mut is_read) = (Review::default(), false);
    for url in urls {
        match etcd.get(url, "/debug/vars").await.map(|it| it.json()) {
            Ok(Ok(Variables { cmdline })) => {
                review.add_arguments(cmdline.get(1..).unwrap_or_default());
                is_read = true;
            }
            // With a file, etcd ignores its flags.
            _ if file.is_some() => {}
            Err(error) => found.unknown(
                "flags",
                format!("{url}: {error}"),
                "check that it runs, and the TLS flags",
            ),
            Ok(Err(_)) => found.unknown(
                "flags",
                format!("{url} does not show its flags at /debug/vars"),
                "write them into a file, and pass that as --config-file",
            ),
        }
    }
    match (
        file.map(|it| (it, review.add_file(it))),
        review.changed.get("config-file"),
    ) {
        (Some((_, Err(error))), _) => found.unknown("flags", error, "correct --config-file"),
        (Some((file, Ok(()))), None) => found.ok("flags", format!("read {}", file.display())),
        (_, Some(path)) => {
            found.unknown(
                "flags",
                format!("etcd reads {path}"),
                "pass a copy as --config-file",
            );
        }
        (None, None) if is_read => {
            found.ok(
                "flags",
                "read the command lines, and probed the limits; if etcd has a file of ETCD_* \
                 variables, pass that as --config-file",
            );
        }
        (None, None) => {}
    }
    review
}
