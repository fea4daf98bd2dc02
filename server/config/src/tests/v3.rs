//! Tests of the v3 flags.

use std::time::Duration;

use quorate_core::AutoCompaction::{Periodic, Revisions};

use super::{check_error_mentions, check_refused, options};
use crate::V3Options;

fn v3(flags: &[&str]) -> V3Options {
    options(flags, &[]).v3.clone()
}

#[test]
fn retention_depends_on_the_mode() {
    for (mode, retention, expected) in [
        ("periodic", "0", None),
        ("periodic", "2", Some(Periodic(Duration::from_secs(7200)))),
        ("periodic", "5m", Some(Periodic(Duration::from_secs(300)))),
        ("revision", "0", None),
        ("revision", "1000", Some(Revisions(1000))),
    ] {
        let flags = [
            "--auto-compaction-mode",
            mode,
            "--auto-compaction-retention",
            retention,
        ];
        assert_eq!(v3(&flags).auto_compaction, expected, "{flags:?}");
    }
}

#[test]
fn durations_take_etcds_notations() {
    for (text, millis) in [
        ("5s", 5000),
        ("5000000000", 5000),
        ("0", 600_000),
        ("1ms", 100),
    ] {
        let options = v3(&["--experimental-watch-progress-notify-interval", text]);
        assert_eq!(options.progress_interval.as_millis(), millis, "{text}");
    }
    assert_eq!(v3(&["--auth-token-ttl=7"]).token_ttl.as_secs(), 7);
    assert_eq!(v3(&["--auth-token=jwt,ttl=10m"]).token_ttl.as_secs(), 600);
}

#[test]
fn an_unusable_jwt_key_is_refused_with_the_reason() {
    let directory = concat!("-key=", env!("CARGO_MANIFEST_DIR"), "/../testdata/jwt/");
    for (given, reason) in [
        ("priv-key=rsa.key", "sign-method must be one of RS256, "),
        ("sign-method=none", "sign-method must be one of RS256, "),
        ("sign-method=RS256", "set priv-key=FILE or pub-key=FILE"),
        ("sign-method=HS256,pub-key=rsa.pub", "needs priv-key=FILE"),
        ("sign-method=RS256,priv-key=missing", "cannot read "),
        ("sign-method=HS256,priv-key=/dev/zero", "larger than"),
        ("sign-method=RS256,priv-key=/dev/zero", "larger than"),
        ("sign-method=RS256,priv-key=rsa.pub", "no usable private"),
        ("sign-method=RS256,pub-key=rsa-1024.pub", "2048 to 4096"),
        ("sign-method=ES256,priv-key=p384.key", "needs a P-256 key"),
        ("sign-method=ES512,pub-key=p256.pub", "needs a P-521 key"),
        ("sign-method=EdDSA,pub-key=secret.key", "no usable public"),
        (
            "sign-method=ES512,pub-key=p521.pub,priv-key=../tls/p521.pem",
            "p521.pub is not the public key of priv-key",
        ),
    ] {
        let flag = format!("--auth-token=jwt,{}", given.replace("-key=", directory));
        let flag = flag.replace(&format!("{directory}/dev"), "-key=/dev");
        check_error_mentions(&[&flag], reason);
    }
}

#[test]
fn unusable_settings_are_refused() {
    check_refused(
        &["--auth-token=x"],
        "--auth-token=x: expected simple or jwt",
    );
    check_refused(
        &["--cluster-format=4"],
        "--cluster-format=4: this version needs format 5 or higher; first upgrade all members to \
         0.6.0, one at a time, and remove --cluster-format; or stop all members, and start the \
         newest version on their data directories without that flag",
    );
    check_refused(
        &["--cluster-format=7"],
        "--cluster-format=7: expected a format of at most 6",
    );
}
