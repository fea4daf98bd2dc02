//! Tests of the flags for log outputs.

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
