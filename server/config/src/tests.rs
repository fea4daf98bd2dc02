//! Tests of flag parsing, precedence and validation.

use std::collections::BTreeSet;

use quorate_runtime::PeerTls;

use super::table::State;
use super::*;

mod ambiguous;
mod discovery;
mod exposure;
mod files;
mod history;
mod mistakes;
mod monitoring;
mod peer_urls;
mod reference;
mod tls;
mod v3;

fn parse_args(args: &[&str], environment: &[(&str, &str)]) -> Result<Invocation, UsageError> {
    parse(
        args.iter().map(OsString::from),
        environment
            .iter()
            .map(|(name, value)| (OsString::from(name), OsString::from(value))),
    )
}

fn options(args: &[&str], environment: &[(&str, &str)]) -> Settings {
    match parse_args(args, environment) {
        Ok(Invocation::Serve(settings)) => *settings,
        other => panic!("{args:?}: {other:?}"),
    }
}

fn check_refused(args: &[&str], expected: &str) {
    let error = parse_args(args, &[]).expect_err("the command line is invalid");
    assert_eq!(error.to_string(), expected, "{args:?}");
    assert!(!error.to_string().contains('\n'), "one line");
}

#[track_caller]
fn check_error_mentions(args: &[&str], part: &str) {
    let error = parse_args(args, &[]).expect_err(part).to_string();
    assert!(error.contains(part), "{args:?}: {error}");
}

/// Parses a line of flags and `NAME=VALUE` variables.
fn parse_line(line: &str) -> Result<Settings, String> {
    let (args, variables): (Vec<_>, Vec<_>) =
        line.split_whitespace().partition(|it| it.starts_with('-'));
    let variables = Vec::from_iter(variables.iter().filter_map(|it| it.split_once('=')));
    match parse_args(&args, &variables).map_err(|error| error.to_string())? {
        Invocation::Serve(settings) => Ok(*settings),
        other @ (Invocation::Gateway(_) | Invocation::Print(_)) => panic!("{line}: {other:?}"),
    }
}

#[test]
fn the_default_is_a_single_member_on_localhost() {
    let options = options(&[], &[]);
    assert_eq!(options.data_dir.to_str(), Some("default.quorate"));
    assert_eq!(options.listen.len(), 1);
    assert_eq!(options.listen[0].addresses[0].to_string(), "127.0.0.1:2379");
    assert_eq!(options.advertise_client_urls, ["http://127.0.0.1:2379"]);
    // The cluster-wide settings are left unchanged.
    assert_eq!((options.history_age, options.history_bytes), (None, None));
    assert_eq!(options.history_events, None);
    assert_eq!(options.value_bytes_max, 1_572_864);
    assert!(options.cluster.may_format);
    assert!(options.warnings.is_empty());
}

#[test]
fn all_spellings_of_a_flag_are_accepted() {
    for args in [
        &["--name", "a"][..],
        &["--name=a"],
        &["-name", "a"],
        &["-name=a"],
        &["--name=b", "-name", "a"],
    ] {
        assert_eq!(options(args, &[]).cluster.name, "a", "{args:?}");
        assert_eq!(options(args, &[]).data_dir.to_str(), Some("a.quorate"));
    }
    for args in [
        &["--debug"][..],
        &["-debug"],
        &["--debug=True"],
        &["-debug=1"],
    ] {
        assert_eq!(options(args, &[]).log_level, "debug", "{args:?}");
    }
    assert_eq!(options(&["--debug", "--debug=F"], &[]).log_level, "info");
}

#[test]
fn the_spellings_of_etcds_values_are_accepted() {
    for (name, given, usual) in [
        ("log-level", "INFO", "info"),
        ("log-level", "DPanic", "panic"),
        ("metrics", "Extensive", "extensive"),
        ("metrics", "none", "basic"),
        ("heartbeat-interval", "0xA", "10"),
        ("peer-election-timeout", "2_000", "2000"),
        ("max-txn-ops", "0o20", "16"),
        ("auth-token-ttl", "0b11", "3"),
        ("quota-backend-bytes", "+8589934592", "8GiB"),
        ("quota-backend-bytes", "-0x1", "-1"),
        ("grpc-keepalive-interval", "-1s", "0"),
        (
            "experimental-watch-progress-notify-interval",
            "+.5s",
            "500ms",
        ),
    ] {
        let [given, usual] = [given, usual].map(|value| {
            let mut options = options(&[&format!("--{name}={value}")], &[]);
            options.warnings.clear();
            format!("{options:?}")
        });
        assert_eq!(given, usual, "{name}");
    }
}

#[test]
fn flags_override_quorate_variables_which_override_etcd_variables() {
    let etcd = ("ETCD_NAME", "e");
    let quorate = ("QUORATE_NAME", "q");
    assert_eq!(options(&[], &[etcd]).cluster.name, "e");
    assert_eq!(options(&[], &[quorate, etcd]).cluster.name, "q");
    assert_eq!(options(&["-name=f"], &[quorate, etcd]).cluster.name, "f");
    let empty = options(
        &[],
        &[("ETCD_HISTORY_EVENTS", ""), ("ETCD_VERSION", "v3.4.23")],
    );
    assert_eq!(empty.history_events, None);
    assert!(empty.warnings.is_empty());
    assert_eq!(options(&[], &[("ETCD_DEBUG", "true")]).log_level, "debug");
}

#[test]
fn ignored_flags_are_accepted_with_one_warning() {
    let given = options(
        &[
            "--enable-v2",
            "--snapshot-count",
            "10000",
            "-max-wals=5",
            "--enable-v2=true",
            "--name=x",
        ],
        &[
            ("ETCD_BACKEND_BATCH_LIMIT", "1"),
            ("ETCD_UNKNOWN_THING", "1"),
            ("HOME", "/"),
        ],
    );
    assert_eq!(given.cluster.name, "x");
    assert_eq!(
        given.warnings,
        [
            "ignoring flags that have no effect in quorate: --backend-batch-limit \
             --max-wals --snapshot-count",
            "ignoring unknown environment variables: ETCD_UNKNOWN_THING",
        ]
    );
}

#[test]
fn unsupported_flags_are_accepted_with_neutral_values() {
    let harmless = [
        "--cors=*",
        "--host-whitelist=*",
        "--client-cert-auth=F",
        "--proxy=off",
        "--proxy-dial-timeout=1000",
        "--discovery=",
        "--enable-v2",
        "--force-new-cluster=false",
    ];
    assert!(options(&harmless, &[]).warnings.is_empty());
}

#[test]
fn unsupported_settings_are_refused_in_one_line() {
    check_refused(&["--client-cert-auth="], "--client-cert-auth needs a value");
    check_refused(
        &["--history-events=x"],
        "--history-events=x: expected a number",
    );
    check_refused(
        &["--local-reads=x"],
        "--local-reads=x: expected one of asked, never",
    );
    check_refused(
        &["--proxy=yes"],
        "--proxy=yes: expected one of off, readonly, on",
    );

    check_refused(
        &["--discovery-srv", "http://example.com"],
        "--discovery-srv: \"http://example.com\" is not a domain name such as example.com",
    );
    check_refused(
        &["--force=true"],
        "--force=true is refused: to start from scratch, empty the data directory; only false is \
         accepted",
    );
}

#[test]
fn values_out_of_range_are_refused() {
    for (flag, expected) in [
        (
            "--wal-segment-bytes=18446744073709551615",
            "must be at most",
        ),
        ("--wal-segment-bytes=1", "must be at least 1048576"),
        (
            "--disk-reserve-bytes=18446744073709551615",
            "must be at most",
        ),
        ("--worker-threads=999999999999", "must be at most 1024"),
        ("--max-connections=0", "must be at least 1"),
        ("--history-events=-1", "expected a number"),
    ] {
        let error = parse_args(&[flag], &[]).expect_err(flag).to_string();
        let name = flag.split('=').next().expect("a name");
        assert!(error.starts_with(name), "{error}");
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn errors_name_the_invalid_environment_variable() {
    for (variable, value, expected) in [
        (
            "ETCD_HEARTBEAT_INTERVAL",
            "abc",
            "--heartbeat-interval=abc: expected a number of milliseconds \
             (ETCD_HEARTBEAT_INTERVAL is set)",
        ),
        (
            "QUORATE_MAX_CONNECTIONS",
            "0",
            "--max-connections must be at least 1 (QUORATE_MAX_CONNECTIONS is set)",
        ),
        (
            "ETCD_LISTEN_CLIENT_URLS",
            "foo",
            "--listen-client-urls: foo: a URL must begin with http:// or https://: did you \
             mean http://foo? (ETCD_LISTEN_CLIENT_URLS is set)",
        ),
        (
            "ETCD_PROXY",
            "yes",
            "--proxy=yes: expected one of off, readonly, on (ETCD_PROXY is set)",
        ),
    ] {
        let error = parse_args(&[], &[(variable, value)]).expect_err(variable);
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn invalid_utf_8_is_reported() {
    use std::os::unix::ffi::OsStringExt as _;
    let bad = OsString::from_vec(b"--name=\xff".to_vec());
    let error = parse([bad], []).expect_err("no name");
    assert!(error.to_string().contains("invalid UTF-8"), "{error}");
}

#[test]
fn listen_urls_resolve_to_socket_addresses() {
    let listen = |url: &str| options(&["--listen-client-urls", url], &[]).listen;
    let texts = |listen: &[Listen]| {
        let all = listen.iter().flat_map(|listen| &listen.addresses);
        all.map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(
        texts(&listen("http://localhost:1,http://[::1]:2/")),
        ["127.0.0.1:1", "[::1]:1", "[::1]:2"]
    );
    for (url, why) in [
        (
            "http://127.0.0.1:x",
            "a URL must have the form http://host:port",
        ),
        ("http://127.0.0.1:1/x", "a URL must not contain a path"),
    ] {
        let expected = format!("--listen-client-urls: {url}: {why}");
        check_refused(&["--listen-client-urls", url], &expected);
    }
    let twice = "http://127.0.0.1:1,http://127.0.0.1:1/";
    assert_eq!(texts(&listen(twice)), ["127.0.0.1:1"]);
}

fn three_member_flags<'a>(more: &[&'a str]) -> Vec<&'a str> {
    let cluster = "--initial-cluster=a=http://h:1,b=http://h:2,c=http://h:3/,a=http://h:4";
    let advertise = "--initial-advertise-peer-urls=http://h:4,http://h:1";
    let listen_peers = "--listen-peer-urls=http://127.0.0.1:1,http://127.0.0.1:4";
    [&["--name=a", cluster, advertise, listen_peers], more].concat()
}

fn check_initial_members_refused(args: &[&str], expected: &str) {
    let error = options(args, &[]).cluster.check_initial_members();
    let error = error.expect_err("the initial cluster is invalid");
    assert_eq!(error.to_string(), expected, "{args:?}");
}

#[test]
fn initial_members_are_read_from_the_flag() {
    let three = options(&three_member_flags(&[]), &[]).cluster;
    assert_eq!(three.check_initial_members(), Ok(()));
    assert_eq!(three.members["a"], ["http://h:1", "http://h:4"]);
    assert_eq!(three.members["c"], ["http://h:3"]);
    assert_eq!(three.members.len(), 3);
    assert_eq!(three.listen.len(), 2);
    let alone = options(&["--name=x"], &[]).cluster;
    assert_eq!(alone.check_initial_members(), Ok(()));
    assert_eq!(alone.members["x"], ["http://localhost:2380"]);
    for text in ["a", "=http://h:1"] {
        let expected =
            format!("--initial-cluster: {text:?} is not NAME=URL, such as a=http://10.0.0.1:2380");
        check_refused(&["--name=a", "--initial-cluster", text], &expected);
    }
}

#[test]
fn an_advertised_host_name_matches_its_address_in_the_initial_cluster() {
    let args = [
        "--name=a",
        "--initial-cluster=a=http://127.0.0.1:2380,b=http://10.0.0.2:2380",
        "--initial-advertise-peer-urls=http://localhost:2380",
    ];
    let cluster = options(&args, &[]).cluster;
    assert_eq!(cluster.check_initial_members(), Ok(()));
}

#[test]
fn an_inconsistent_initial_cluster_is_refused() {
    check_initial_members_refused(
        &three_member_flags(&["--initial-advertise-peer-urls=http://h:9"]),
        "--initial-cluster has http://h:1,http://h:4 for this member, \"a\", but \
         --initial-advertise-peer-urls is http://h:9: they must be the same",
    );
    check_initial_members_refused(
        &three_member_flags(&["--initial-cluster=a=http://h:1,a=http://h:4,b=http://h:1"]),
        "--initial-cluster has http://h:1 for both \"a\" and \"b\": each member needs \
         URLs of its own",
    );
    check_initial_members_refused(
        &three_member_flags(&[
            "--initial-cluster=a=http://h:1,a=http://h:4,b=http://h:2,b=http://h:2",
        ]),
        "--initial-cluster has http://h:2 twice for \"b\"",
    );
    check_initial_members_refused(
        &three_member_flags(&["--initial-cluster=a=http://h:1,a=http://h:4,b=https://h:2"]),
        "--initial-cluster has https://h:2, but --listen-peer-urls is \
         http://127.0.0.1:1,http://127.0.0.1:4; all members must use the same scheme",
    );
}

#[test]
fn peers_use_tls_for_https_urls() {
    let https = "--listen-peer-urls=https://127.0.0.1:1";
    let (cert, key) = ("--peer-cert-file=c.pem", "--peer-key-file=k.pem");
    let tls = |args: &[&str]| options(args, &[]).cluster.tls;
    assert_eq!(tls(&[]), PeerTls::SelfMade);
    assert_eq!(tls(&[https, "-peer-auto-tls"]), PeerTls::SelfMade);
    let files = |trusted_ca: Option<&str>, client_cert_auth| PeerTls::Files {
        cert: "c.pem".into(),
        key: "k.pem".into(),
        trusted_ca: trusted_ca.map(Into::into),
        client_cert_auth,
        allowed_cn: None,
    };
    assert_eq!(tls(&[https, cert, key]), files(None, false));
    let ca = "--peer-trusted-ca-file=ca.pem";
    assert_eq!(tls(&[https, cert, key, ca]), files(Some("ca.pem"), false));
    let both = files(Some("ca.pem"), true);
    assert_eq!(
        tls(&[https, cert, key, ca, "--peer-client-cert-auth"]),
        both
    );
    assert_eq!(tls(&[https, cert, key, "--peer-ca-file=ca.pem"]), both);
    for flag in [
        "--peer-client-cert-auth",
        "--peer-cert-allowed-cn=a",
        "--peer-cert-allowed-hostname=a",
        "--peer-crl-file=a",
    ] {
        check_error_mentions(&[https, cert, key, flag], "set --peer-trusted-ca-file");
    }
    let unused = options(&[cert, key], &[]);
    assert_eq!(unused.cluster.tls, PeerTls::SelfMade);
    assert_eq!(
        unused.warnings,
        ["peer URLs are http, so --peer-cert-file and --peer-key-file are not used"]
    );
}

#[test]
fn contradictory_peer_tls_flags_are_refused() {
    let https = "--listen-peer-urls=https://127.0.0.1:1";
    check_refused(
        &[https],
        "--listen-peer-urls is https: set --peer-cert-file and --peer-key-file, or --peer-auto-tls",
    );
    check_refused(
        &[https, "--peer-cert-file=c"],
        "--peer-cert-file needs --peer-key-file",
    );
    check_refused(
        &["--listen-peer-urls=https://127.0.0.1:1,http://127.0.0.1:2"],
        "--listen-peer-urls is https: set --peer-cert-file and --peer-key-file, or --peer-auto-tls",
    );
    for flag in [
        "--peer-trusted-ca-file=ca",
        "--peer-client-cert-auth",
        "--peer-cert-allowed-cn=x",
    ] {
        let name = flag.split('=').next().expect("a name");
        let expected = format!(
            "{name} would protect nothing: --listen-peer-urls is http; use https URLs there, in \
             --initial-advertise-peer-urls and in --initial-cluster"
        );
        check_refused(&[flag], &expected);
        let expected = format!(
            "{name} cannot be used with --peer-auto-tls, whose certificates cannot be verified; \
             set --peer-cert-file and --peer-key-file"
        );
        check_refused(&[https, "--peer-auto-tls", flag], &expected);
    }
}

fn printed(arg: &str) -> String {
    match parse_args(&["--name=a", arg], &[]) {
        Ok(Invocation::Print(text)) => text,
        other => panic!("{arg}: {other:?}"),
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_listen_url_may_have_a_zone() {
    let listen = options(&["--listen-client-urls=http://[fe80::1%25lo]:1"], &[]).listen;
    assert_eq!(listen[0].addresses[0].to_string(), "[fe80::1%1]:1");
    let absent = "--listen-peer-urls=http://[fe80::1%25absent]:1";
    check_error_mentions(&[absent], "network interface");
}

#[test]
fn the_version_is_printed_in_etcds_format() {
    let expected = concat!(
        "quorate ",
        env!("CARGO_PKG_VERSION"),
        "\netcd Version: 3.7.1\n"
    );
    assert_eq!(printed("--version"), expected);
    assert_eq!(printed("-V"), expected);
    for (value, version) in [("3.5", "3.5.33\n"), ("unknown", "3.7.1\n")] {
        let variable = ("QUORATE_REPORT_ETCD_VERSION".into(), value.into());
        let parsed = parse(["--version".into()], [variable]);
        assert!(matches!(parsed, Ok(Invocation::Print(text)) if text.ends_with(version)));
    }
}

#[test]
fn help_lists_every_flag_within_100_columns() {
    let help = printed("--help");
    assert_eq!(printed("-h"), help);
    for line in help.lines() {
        assert!(line.chars().count() <= 100, "{line}");
        assert_eq!(line.trim_end(), line);
    }
    let words: BTreeSet<_> = help.split_whitespace().collect();
    for flag in table::all().filter(|flag| flag.current_name() == flag.name) {
        let name = format!("--{}", flag.name);
        assert!(words.contains(name.as_str()), "{name}");
    }
    assert!(help.contains("\n* --history-age TIME"), "{help}");
    assert!(help.contains("\n  --listen-client-urls URLS"), "{help}");
}

#[test]
fn every_flag_of_etcd_is_in_the_table_once() {
    // The flag names that `etcd --help` prints in 3.4.23.
    for name in include_str!("../../testdata/etcd-3.4-flags.txt").lines() {
        let flag = table::find(name);
        let is_etcds = flag.is_some_and(|flag| flag.state != State::Own);
        assert!(is_etcds, "--{name} needs an entry in config/table.rs");
    }
    let names: BTreeSet<_> = table::all().map(|flag| flag.name).collect();
    assert_eq!(names.len(), table::all().count(), "a flag has two entries");
}

#[test]
fn aliases_resolve_and_no_security_flag_is_ignored() {
    for flag in table::all() {
        let name = flag.name;
        let current_name =
            table::find(flag.current_name()).expect("the newer name is in the table");
        assert_eq!(current_name.current_name(), current_name.name, "--{name}");
        assert!(
            !(table::restricts(flag) && flag.state == State::Ignored),
            "--{name} restricts access, so it must be supported or refused"
        );
    }
}

#[test]
fn harmless_values_only_warn() {
    for flag in [
        "--max-request-bytes=33554432",
        "--max-request-bytes=0",
        "--proxy-refresh-interval=0",
    ] {
        let warnings = options(&[flag], &[]).warnings;
        let (name, _) = flag.split_once('=').expect("a value");
        assert!(warnings.concat().contains(name), "{flag}: {warnings:?}");
    }
    assert_eq!(
        options(&["--max-request-bytes=1GiB"], &[]).value_bytes_max,
        10 << 20
    );
}

#[test]
fn an_empty_flag_counts_as_not_given() {
    let defaults = format!("{:?}", options(&[], &[]));
    for flag in table::all().filter(|flag| !flag.is_switch()) {
        let mut given = options(&[&format!("--{}=", flag.name)], &[]);
        given.warnings.clear();
        assert_eq!(format!("{given:?}"), defaults, "--{}", flag.name);
    }
    let given = options(&["--name", ""], &[("ETCD_NAME", "a")]);
    assert_eq!(given.cluster.name, "a");
    assert_eq!(given.warnings, ["ignoring empty flags: --name"]);
}

#[test]
fn unix_sockets_are_for_local_clients_only() {
    let given = options(
        &["--listen-client-urls=unix://store:0,http://127.0.0.1:1"],
        &[],
    );
    assert_eq!(given.listen[0].socket_path(), Some("store:0".as_ref()));
    assert_eq!(given.advertise_client_urls, ["http://127.0.0.1:1"]);
    check_refused(
        &["--listen-peer-urls=unix://a:0"],
        "--listen-peer-urls: unix://a:0: peers use UDP, so not unix sockets",
    );
}
