//! Tests of the client TLS flags.

use super::*;

#[test]
fn clients_use_tls_for_https_urls() {
    let https = "--listen-client-urls=https://127.0.0.1:1";
    let both = "--listen-client-urls=https://127.0.0.1:1,http://0.0.0.0:1";
    let (cert, key) = ("--cert-file=c.pem", "--key-file=k.pem");
    let given = |args: &[&str]| {
        let options = options(args, &[]);
        (options.client_tls, options.warnings.join("; "))
    };
    let (tls, warnings) = given(&[https, cert, key]);
    let tls = tls.expect("TLS");
    assert_eq!(tls.pair, Some(("c.pem".into(), "k.pem".into())));
    assert_eq!(tls.hosts, ["127.0.0.1".try_into().expect("a host")]);
    assert!(!tls.asks());
    assert_eq!(warnings, "");
    let (auto_tls, _) = given(&[https, "--auto-tls"]);
    assert_eq!(auto_tls.map(|tls| tls.pair), Some(None));
    // A trusted CA requires client certificates, but only some flags make their names users.
    let ca = "--trusted-ca-file=ca.pem";
    for (args, is_user) in [
        (&[ca][..], false),
        (&[ca, "--client-cert-auth"], true),
        (&["--ca-file=ca.pem"], true),
    ] {
        let (tls, warnings) = given(&[&[https, cert, key], args].concat());
        let tls = tls.expect("TLS");
        assert_eq!(tls.trusted_ca, Some("ca.pem".into()));
        assert_eq!((tls.asks(), tls.client_cert_auth), (true, is_user));
        assert_eq!(warnings, "");
    }
    // Configurations that protect less than they appear to cause warnings.
    let (tls, warnings) = given(&[both, cert, key, ca]);
    assert!(tls.is_some_and(|tls| tls.asks()));
    assert!(warnings.contains("http://0.0.0.0:1"), "{warnings}");
    let unused = "client URLs are http, so the client TLS flags are not used";
    assert_eq!(given(&[cert, key]), (None, unused.to_owned()));
    assert_eq!(given(&["--auto-tls"]), (None, unused.to_owned()));
}

#[test]
fn contradictory_client_tls_flags_are_refused() {
    let https = "--listen-client-urls=https://127.0.0.1:1";
    check_refused(
        &[https],
        "--listen-client-urls is https: set --cert-file and --key-file, or --auto-tls",
    );
    check_refused(&[https, "--key-file=k"], "--key-file needs --cert-file");
    check_refused(
        &[https, "--auto-tls", "--client-cert-allowed-hostname=a b"],
        "--client-cert-allowed-hostname=a b: expected a host or an address",
    );
    for flag in [
        "--trusted-ca-file=ca",
        "--client-cert-auth",
        "--client-crl-file=x",
        "--client-cert-allowed-hostname=x",
    ] {
        let name = flag.split('=').next().expect("a name");
        let expected = format!(
            "{name} would protect nothing: --listen-client-urls is http; use https URLs there \
             and in --advertise-client-urls"
        );
        check_refused(&[flag], &expected);
        if name != "--trusted-ca-file" {
            check_error_mentions(&[https, "--auto-tls", flag], "set --trusted-ca-file");
        }
    }
}

#[test]
fn cipher_suites_are_the_named_ones_and_those_of_tls_1_3() {
    let suites = |list: &str| {
        let flag = format!("--cipher-suites={list}");
        let https = "--listen-client-urls=https://127.0.0.1:1";
        let options = options(&[https, "--auto-tls", &flag], &[]);
        let tls = options.client_tls.expect("TLS");
        let suites = tls.cipher_suites.iter();
        let names = suites.map(|suite| suite.suite().as_str().expect("a name"));
        (names.collect::<Vec<_>>(), options.warnings)
    };
    let of_1_3 = [
        "TLS13_AES_256_GCM_SHA384",
        "TLS13_AES_128_GCM_SHA256",
        "TLS13_CHACHA20_POLY1305_SHA256",
    ];
    // A legacy Go name for a suite, and an obsolete suite.
    let old = "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305, TLS_RSA_WITH_AES_128_CBC_SHA";
    let (names, warnings) = suites(old);
    assert_eq!(names[0], "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256");
    assert_eq!(names[1..], of_1_3);
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].ends_with(": TLS_RSA_WITH_AES_128_CBC_SHA"));
    let (names, warnings) = suites("TLS_AES_128_GCM_SHA256");
    assert_eq!(names, [of_1_3[1]]);
    assert!(warnings.is_empty());
    check_error_mentions(&["--cipher-suites=x"], "TLS_AES_128_GCM_SHA256");
}

#[test]
fn outgoing_certificates_and_peer_restrictions_are_validated() {
    let flags = [
        "--proxy=on",
        "--cert-file=a",
        "--key-file=b",
        "--client-cert-file=c",
        "--client-key-file=d",
    ];
    assert_eq!(
        options(&flags, &[]).proxy.for_clients.pair,
        Some(("c".into(), "d".into()))
    );
    check_refused(
        &["--client-cert-file=c"],
        "--client-cert-file needs --client-key-file",
    );
    check_refused(
        &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
        "--tls-min-version=TLS1.3 is above --tls-max-version=TLS1.2",
    );
    for flag in ["--peer-crl-file=a", "--peer-cert-allowed-hostname=a"] {
        check_error_mentions(&[flag], "would protect nothing");
    }
}
