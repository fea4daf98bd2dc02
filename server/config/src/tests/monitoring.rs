//! Tests of the flags for log outputs and corruption checks.

use std::time::Duration;

use super::*;

#[test]
fn log_outputs_accept_etcds_values() {
    let outputs = |args: &[&str]| options(args, &[]).logs.outputs.clone();
    let file = |path: &str| LogOutput::File(path.into());
    assert_eq!(outputs(&[]), [LogOutput::Stderr]);
    assert_eq!(
        outputs(&["--log-outputs=a.log,stdout,default,systemd/journal,file:///b%20c,a.log"]),
        [
            LogOutput::Stderr,
            LogOutput::Stdout,
            file("/b c"),
            file("a.log")
        ]
    );
    assert_eq!(
        outputs(&["--log-output=a", "--log-outputs=default"]),
        [file("a")]
    );
    assert_eq!(outputs(&["--log-output=a", "--log-outputs=b"]), [file("b")]);
    check_refused(
        &["--log-outputs=tcp://a:1"],
        "--log-outputs=tcp://a:1: tcp://a:1 is not the URL of a local file",
    );
}

#[test]
fn rotation_settings_are_read_only_if_rotation_is_on() {
    let json = r#"--log-rotation-config-json={"MaxSize":2,"maxage":1,"compress":true,"x":0}"#;
    let given = options(&["--log-outputs=a", "--enable-log-rotation", json], &[]);
    let expected = Rotation {
        bytes_max: 2 << 20,
        age_max: Some(Duration::from_secs(86_400)),
        backups_max: None,
        compresses: true,
    };
    assert_eq!(given.logs.rotation, Some(expected));
    assert!(given.warnings.is_empty(), "{:?}", given.warnings);

    let invalid = r#"--log-rotation-config-json={"maxsize":-1}"#;
    assert_eq!(options(&[invalid], &[]).logs.rotation, None);
    check_refused(
        &["--enable-log-rotation", invalid],
        &format!("{invalid}: maxsize must be a whole number, 0 or more"),
    );
    assert_eq!(
        options(&["--enable-log-rotation"], &[]).warnings,
        ["ignoring --enable-log-rotation: --log-outputs has no file"]
    );
}

#[test]
fn the_corruption_flags_select_one_check() {
    let cases: [(&[&str], _, _); 7] = [
        (&[], false, None),
        (&["--experimental-compact-hash-check-time=5s"], false, None),
        (
            &["--experimental-corrupt-check-time=4h"],
            false,
            Some(14_400),
        ),
        // A configuration file of etcd has nanoseconds.
        (&["--corrupt-check-time=3000000000"], false, Some(3)),
        (
            &[
                "--corrupt-check-time=4h",
                "--experimental-compact-hash-check-enabled",
            ],
            false,
            Some(60),
        ),
        (&["--experimental-initial-corrupt-check"], true, None),
        (
            &["--feature-gates=InitialCorruptCheck=true,Other=1,CompactHashCheck=true"],
            true,
            Some(60),
        ),
    ];
    for (args, at_startup, seconds) in cases {
        let expected = HashCheckOptions {
            at_startup,
            interval: seconds.map(Duration::from_secs),
        };
        assert_eq!(options(args, &[]).hash_check, expected, "{args:?}");
    }
    check_refused(
        &["--feature-gates=InitialCorruptCheck"],
        "--feature-gates: InitialCorruptCheck: expected true or false",
    );
}
