//! Checks etcd's flags and its configuration file.

use std::path::Path;

use quorate_config::review::Review;
use quorate_util::values;
use serde::Deserialize;

use crate::follower::activity::Activity;
use crate::moving::findings::Findings;

/// The default and the highest value of `--max-request-bytes`.
const REQUEST_BYTES_DEFAULT: u64 = 3 << 19;
pub(super) const REQUEST_BYTES_MAX: u64 = 10 << 20;

/// Clients would notice if quorate had other values for these flags.
const CARRIED_OVER: [&str; 7] = [
    "max-request-bytes",
    "max-txn-ops",
    "quota-backend-bytes",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "auth-token",
    "election-timeout",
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
    etcd: &Activity,
    urls: &[String],
    file: Option<&Path>,
    found: &mut Findings,
) -> Limits {
    let review = read(etcd, urls, file, found).await;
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
    for (name, fix) in [
        ("client-crl-file", "pass it to `move haproxy` too"),
        (
            "client-cert-allowed-hostname",
            "the proxy cannot check it, so use the one-way switch",
        ),
        (
            "listen-client-http-urls",
            "leave it out before you add the proxies",
        ),
    ] {
        if review.changed.contains_key(name) {
            found.warn("proxies", format!("etcd has --{name}"), fix);
        }
    }
    // A negative quota means none.
    let bytes = |name| Some(values::bytes(review.changed.get(name)?).unwrap_or(u64::MAX));
    let request_bytes = bytes("max-request-bytes").unwrap_or(REQUEST_BYTES_DEFAULT);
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
    match (file, review.changed.get("config-file")) {
        (Some(file), _) => match review.add_file(file) {
            Ok(()) => found.ok("flags", format!("read {}", file.display())),
            Err(error) => found.unknown("flags", error, "correct --config-file"),
        },
        (None, Some(path)) => {
            found.unknown(
                "flags",
                format!("etcd reads {path}"),
                "pass a copy as --config-file",
            );
        }
        (None, None) if is_read => {
            found.ok(
                "flags",
                "read the command lines; ETCD_* variables cannot be seen from here",
            );
        }
        (None, None) => {}
    }
    review
}
