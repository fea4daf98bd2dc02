//! Tests of the flags for v3 discovery.

use std::time::Duration;

use super::files::File;
use super::*;

const SERVICE: [&str; 2] = ["--discovery-token=t", "--discovery-endpoints=a:1"];

fn with_service<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [&SERVICE[..], more].concat()
}

fn discovery(args: &[&str], environment: &[(&str, &str)]) -> DiscoveryOptions {
    let cluster = options(args, environment).cluster;
    cluster.v3_discovery.expect("v3 discovery is selected")
}

#[test]
fn tls_flags_choose_the_scheme_of_endpoints_without_one() {
    for (flag, expected) in [
        ("--discovery-insecure-transport", "http://a:1"),
        ("--discovery-insecure-transport=false", "https://a:1"),
        ("--discovery-insecure-skip-tls-verify", "https://a:1"),
        ("--discovery-cacert=ca", "https://a:1"),
    ] {
        let endpoints = "--discovery-endpoints=a:1,http://b:2/, https://c:3";
        let found = discovery(&with_service(&[endpoints, flag]), &[]).endpoints;
        assert_eq!(found, [expected, "http://b:2", "https://c:3"], "{flag}");
    }
}

#[test]
fn etcds_section_and_variables_equal_the_flags() {
    let file = File::new(
        "discovery.yml",
        "discovery-config:
           token: /t/
           client:
             endpoints: [a:1]
             dial-timeout: 3000000000
             max-recv-bytes: 0
             secure: {cert: c, key: k, server-name: ''}
             auth: {username: u, password: p, token: ''}",
    );
    let flags = with_service(&[
        "--discovery-dial-timeout=3s",
        "--discovery-cert=c",
        "--discovery-key=k",
        "--discovery-user=u:p",
    ]);
    let expected = discovery(&flags, &[]);
    assert_eq!(expected.prefix(), "/_etcd/registry/t");
    assert_eq!(expected.dial_timeout, Duration::from_secs(3));
    assert_eq!(discovery(&[&file.flag()], &[]), expected);
    let variables = [
        ("ETCD_DISCOVERY_TOKEN", "t"),
        ("ETCD_DISCOVERY_ENDPOINTS", "a:1"),
    ];
    assert_eq!(discovery(&flags[2..], &variables), expected);

    let file = File::new("jwt.yml", "discovery-config: {client: {auth: {token: x}}}");
    let expected = "unknown key discovery-config.client.auth.token";
    check_error_mentions(&[&file.flag()], expected);
}

#[test]
fn incomplete_or_contradictory_flags_are_refused() {
    for (flag, expected) in [
        ("--discovery-token=", "needs --discovery-token"),
        ("--discovery-token=/", "needs --discovery-token"),
        ("--discovery-token=../t", "must not contain"),
        ("--discovery-endpoints=", "needs --discovery-endpoints"),
        ("--discovery-endpoints=a:1,", "an empty entry"),
        ("--discovery-endpoints=unix://a", "unix://a"),
        ("--discovery-cert=c", "must be set together"),
        ("--discovery-dial-timeout=soon", "--discovery-dial-timeout"),
        ("--initial-cluster=a=http://a:1", "mutually exclusive"),
        ("--discovery=http://a:1/t", "mutually exclusive"),
        ("--discovery-srv=example.com", "mutually exclusive"),
        ("--statefulset", "mutually exclusive"),
    ] {
        check_error_mentions(&with_service(&[flag]), expected);
    }
    let variable = [("ETCD_DISCOVERY_TOKEN", "t")];
    for args in [&["--discovery=http://a:1/t"][..], &[]] {
        let warnings = options(args, &variable).warnings;
        assert!(warnings.concat().contains("ignoring --discovery-token"));
    }
}

#[test]
fn a_password_may_contain_anything_and_is_not_shown() {
    let file = File::new("password.yml", "discovery-password: old-hunter2");
    let file_flag = file.flag();
    let flags = [
        &*file_flag,
        "--discovery-user=u",
        "--discovery-password='$HUNTER2:",
    ];
    let error = parse_args(&flags, &[])
        .expect_err("two passwords")
        .to_string();
    assert!(error.contains("contradicts") && !error.to_lowercase().contains("hunter2"));
    let options = options(&with_service(&flags[1..]), &[]);
    assert!(!format!("{options:?}").to_lowercase().contains("hunter2"));
    let login = options.cluster.v3_discovery.and_then(|it| it.login);
    assert_eq!(login.expect("a login").password, "'$HUNTER2:");
}

#[test]
fn passwords_are_masked_in_a_command_line() {
    let line = "q --discovery-user=u:p -discovery-password p --name p";
    let masked = mask_secrets(line.split(' ').map(OsString::from)).join(" ");
    assert_eq!(
        masked,
        "q --discovery-user=*** -discovery-password *** --name p"
    );
}
