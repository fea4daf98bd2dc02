//! Tests of variables in combination with a configuration file.

use super::files::File;
use super::*;

const TLS: &str = "cert-file: c\nkey-file: k\n";
const HTTPS: &str = "cert-file: c\nkey-file: k\nlisten-client-urls: https://127.0.0.1:1\n";
const PEERS: &str = "peer-cert-file: c\npeer-key-file: k\nlisten-peer-urls: https://10.0.0.1:2\n";

/// Lines of a file, a flag, the value in the file, one that exposes more, and one that does not.
#[rustfmt::skip]
const CASES: [[&str; 5]; 32] = [
    [TLS, "listen-client-urls", "https://127.0.0.1:1", "http://0.0.0.0:1", "https://[::1]:2"],
    [TLS, "listen-client-urls", "https://127.0.0.1:1", "http://127.0.0.1:1", "unixs://a"],
    [TLS, "listen-client-urls", "https://localhost:1", "https://[::]:1", "https://localhost:2"],
    [TLS, "listen-client-urls", "", "http://0.0.0.0:1", "https://0.0.0.0:1"],
    ["", "listen-client-urls", "http://10.0.0.1:1", "http://10.0.0.2:1", "http://127.0.0.1:1"],
    ["", "listen-client-urls", "unix://a", "http://127.0.0.1:1", "unix://b"],
    ["bind-addr: 127.0.0.1:1\n", "listen-client-urls", "", "http://0.0.0.0:1", "unix://a"],
    [HTTPS, "listen-client-http-urls", "", "http://127.0.0.1:2", "https://127.0.0.1:2"],
    [HTTPS, "listen-metrics-urls", "", "http://0.0.0.0:2", "http://127.0.0.1:2"],
    ["", "listen-metrics-urls", "http://127.0.0.1:2", "http://0.0.0.0:2", "http://127.0.0.1:3"],
    ["", "listen-peer-urls", "http://127.0.0.1:2", "http://0.0.0.0:2", "http://localhost:2"],
    [PEERS, "listen-peer-urls", "", "http://10.0.0.1:2", "https://10.0.0.1:3"],
    [HTTPS, "advertise-client-urls", "https://a:1", "http://a:1", "https://b:1"],
    [HTTPS, "client-cert-auth", "true", "false", "1"],
    [HTTPS, "trusted-ca-file", "a", "b", "a"],
    [HTTPS, "client-crl-file", "a", "b", "a"],
    [HTTPS, "client-cert-allowed-hostname", "a", "b", "a"],
    [HTTPS, "tls-min-version", "TLS1.3", "TLS1.2", "TLS1.3"],
    [HTTPS, "http3", "false", "true", "0"],
    [PEERS, "peer-client-cert-auth", "true", "false", "t"],
    [PEERS, "peer-cert-allowed-cn", "a,b", "a,c", "b"],
    ["", "cors", "http://a,http://b", "*", "http://B:80"],
    ["", "cors", "http://a", "http://a,http://b", "http://a"],
    ["", "host-whitelist", "a,b", "*", "A"],
    ["", "enable-v2", "false", "true", "0"],
    ["", "auth-token-ttl", "60", "300", "30"],
    ["", "proxy", "readonly", "on", "readonly"],
    ["discovery-token: t\n", "discovery-endpoints", "https://a:1", "a:1", "https://b:1"],
    ["discovery-token: t\n", "discovery-endpoints", "a:1", "b:1,http://a:1", "b:1"],
    ["", "discovery-insecure-transport", "false", "true", "0"],
    ["", "discovery-insecure-skip-tls-verify", "false", "true", "0"],
    ["", "discovery-cacert", "a", "b", "a"],
];

#[test]
fn a_variable_may_narrow_the_file_but_not_widen_it() {
    for [lines, flag, in_file, wider, narrower] in CASES {
        let own = (!in_file.is_empty()).then(|| format!("{flag}: '{in_file}'"));
        let file = File::new("exposure.yml", lines.to_owned() + &own.unwrap_or_default());
        for prefix in ["ETCD_", "QUORATE_"] {
            let variable = format!("{prefix}{}", flag.to_ascii_uppercase().replace('-', "_"));
            let error = parse_args(&[&file.flag()], &[(&variable, wider)]).expect_err(&variable);
            let expected = format!("{variable}={wider:?} would expose more");
            assert!(error.to_string().starts_with(&expected), "{error}");
            options(&[&file.flag()], &[(&variable, narrower)]);
            // The command line is deliberate.
            let line = format!("--{flag}={wider}");
            options(&[&file.flag(), &line], &[(&variable, wider)]);
        }
    }
}

#[test]
fn a_variable_may_set_a_flag_that_the_file_omits() {
    let file = File::new("open.yml", "name: a");
    let variables = [("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:1")];
    let given = options(&[&file.flag()], &variables);
    assert_eq!(given.listen[0].url, "http://0.0.0.0:1");
}

fn variables(text: &str) -> Vec<(&str, &str)> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let words = lines.flat_map(str::split_whitespace);
    let pairs = words.filter_map(|word| word.trim_start_matches("Environment=").split_once('='));
    let is_own = |name: &str| name.starts_with("QUORATE_") || name.starts_with("ETCD_");
    pairs.filter(|(name, _)| is_own(name)).collect()
}

#[test]
fn the_image_and_the_unit_only_set_defaults() {
    let image = variables(include_str!("../../../dist/Dockerfile"));
    let unit = variables(include_str!("../../../dist/quorate.service"));
    let alone = options(&[], &image);
    assert_eq!(alone.data_dir.to_str(), Some("/data"));
    assert_eq!(alone.listen[0].url, "http://0.0.0.0:2379");
    assert_eq!(alone.advertise_client_urls, ["http://127.0.0.1:2379"]);
    assert_eq!(options(&[], &unit).data_dir.to_str(), Some("%S/quorate"));

    let file = File::new("dist.yml", format!("{HTTPS}data-dir: mine"));
    for mut defaults in [image.clone(), unit] {
        let given = options(&[&file.flag()], &defaults);
        assert_eq!(given.data_dir.to_str(), Some("mine"));
        assert_eq!(given.listen[0].url, "https://127.0.0.1:1");
        assert_eq!(given.advertise_client_urls, ["https://127.0.0.1:1"]);
        assert_eq!(given.warnings, [""; 0]);
        defaults.push(("ETCD_DATA_DIR", "other"));
        assert_eq!(options(&[], &defaults).data_dir.to_str(), Some("other"));
    }
    let file = File::new("dist-tls.yml", TLS);
    let error = parse_args(&[&file.flag()], &image).expect_err("plain HTTP on every address");
    assert!(error.to_string().contains("expose more"), "{error}");
}

#[test]
fn variables_for_an_images_scripts_are_ignored_with_a_warning() {
    for (variable, meant) in [
        ("ETCD_CFG_TRUSTED_CA_FILE", "ETCD_TRUSTED_CA_FILE"),
        ("ETCD_CFG_CLIENT_CERT_AUTH", "ETCD_CLIENT_CERT_AUTH"),
        ("ETCD_CFG_PEER_CERT_FILE", "ETCD_PEER_CERT_FILE"),
        ("ETCD_PEER_KEY_FILE_PATH", "ETCD_PEER_KEY_FILE"),
    ] {
        let warnings = options(&[], &[(variable, "true")]).warnings.concat();
        for part in [variable, "restricts nothing", &format!("set {meant} ")] {
            assert!(warnings.contains(part), "{warnings}");
        }
    }
    let warnings = options(&[], &[("ETCD_CLIENT_CERT_AUHT", "false")]).warnings;
    assert!(warnings.concat().contains("ETCD_CLIENT_CERT_AUHT"));
}
