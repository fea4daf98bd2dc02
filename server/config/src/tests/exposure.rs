//! Tests of flags and variables in combination with a configuration file.

use super::files::File;
use super::*;

const TLS: &str = "cert-file: c\nkey-file: k\n";
const HTTPS: &str = "cert-file: c\nkey-file: k\nlisten-client-urls: https://127.0.0.1:1\n";
const MUTUAL: &str =
    "auto-tls: true\ntrusted-ca-file: ca\nlisten-client-urls: https://127.0.0.1:1\n";
const PEERS: &str = "peer-cert-file: c\npeer-key-file: k\n";
const MUTUAL_PEERS: &str = "peer-cert-file: c\npeer-key-file: k\npeer-trusted-ca-file: ca\n\
                            listen-peer-urls: https://10.0.0.1:2\n";

/// Lines of a file, a flag, a value for it or the default, and a value that exposes more.
#[rustfmt::skip]
const CASES: [[&str; 4]; 30] = [
    [TLS, "listen-client-urls", "https://127.0.0.1:1", "http://127.0.0.1:1"],
    [TLS, "listen-client-urls", "https://localhost:1", "https://[::]:1"],
    ["", "listen-client-urls", "", "http://0.0.0.0:1"],
    ["", "listen-client-urls", "http://10.0.0.1:1", "http://0.0.0.0:1"],
    ["", "listen-client-urls", "unix://a", "http://127.0.0.1:1"],
    [HTTPS, "listen-client-http-urls", "", "http://127.0.0.1:2"],
    [HTTPS, "listen-metrics-urls", "", "http://0.0.0.0:2"],
    ["", "listen-metrics-urls", "http://127.0.0.1:2", "http://0.0.0.0:2"],
    ["", "listen-peer-urls", "", "http://0.0.0.0:2"],
    [PEERS, "listen-peer-urls", "https://10.0.0.1:2", "http://10.0.0.1:2"],
    [HTTPS, "advertise-client-urls", "https://a:1", "http://a:1"],
    [MUTUAL, "client-cert-auth", "true", "false"],
    [HTTPS, "trusted-ca-file", "a", "b"],
    [MUTUAL, "client-crl-file", "a", "b"],
    [MUTUAL, "client-cert-allowed-hostname", "a", "b"],
    [HTTPS, "tls-min-version", "TLS1.3", "TLS1.2"],
    [HTTPS, "http3", "", "true"],
    [MUTUAL_PEERS, "peer-client-cert-auth", "true", "false"],
    [MUTUAL_PEERS, "peer-cert-allowed-cn", "a", "a,c"],
    ["", "cors", "", "*"],
    ["", "cors", "http://a", "http://a,http://b"],
    ["", "host-whitelist", "a,b", "*"],
    ["", "enable-v2", "false", "true"],
    ["enable-grpc-gateway: false\n", "enable-v2", "", "true"],
    ["", "auth-token-ttl", "60", "300"],
    ["", "proxy", "readonly", "on"],
    ["discovery-token: t\n", "discovery-endpoints", "https://a:1", "a:1"],
    ["", "discovery-insecure-transport", "false", "true"],
    ["", "discovery-insecure-skip-tls-verify", "", "true"],
    ["", "discovery-cacert", "a", "b"],
];

fn file_with(lines: &str, flag: &str, value: &str) -> File {
    File::new("exposure.yml", format!("{lines}{flag}: '{value}'"))
}

fn variable(prefix: &str, flag: &str) -> String {
    format!("{prefix}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

#[test]
fn nothing_beside_a_file_exposes_more_than_it_does() {
    for [lines, flag, strict, wider] in CASES {
        let file = file_with(lines, flag, strict);
        let file = file.flag();
        for source in [format!("--{flag}"), variable("QUORATE_", flag)] {
            let error = parse_line(&format!("{file} {source}={wider}")).expect_err(&source);
            assert!(error.contains(&format!("{source}={wider:?} ")), "{error}");
            assert!(
                error.contains(&format!("set {flag} in the file")),
                "{error}"
            );
            if !strict.is_empty() {
                parse_line(&format!("{file} {source}={strict}")).expect(&source);
            }
        }
        let etcds = variable("ETCD_", flag);
        // Another file or host than "a" also excludes something, so such a variable is refused.
        if wider != "b" && table::find(flag).is_some_and(|it| it.state != State::Own) {
            let mut given = parse_line(&format!("{file} {etcds}={wider}")).expect(&etcds);
            assert!(given.warnings.pop().is_some_and(|it| it.contains(&etcds)));
            // A start on existing data still takes note of listen URLs that are ignored.
            let given = format!("{given:?}").replace("listen_urls: true", "listen_urls: false");
            assert_eq!(given, format!("{:?}", parse_line(&file).expect(flag)));
        }
    }
}

#[test]
fn an_ignored_variable_may_not_restrict_more_than_the_file() {
    let in_place_of_none = [
        [HTTPS, "trusted-ca-file", "a", ""],
        [MUTUAL, "client-cert-auth", "true", ""],
        [MUTUAL_PEERS, "peer-cert-allowed-cn", "a", ""],
        ["", "enable-grpc-gateway", "false", ""],
        ["", "listen-client-urls", "https://0.0.0.0:1", ""],
    ];
    let with_values = CASES.into_iter().filter(|case| !case[2].is_empty());
    for [lines, flag, strict, wider] in with_values.chain(in_place_of_none) {
        let (file, etcds) = (file_with(lines, flag, wider), variable("ETCD_", flag));
        let error = parse_line(&format!("{} {etcds}={strict}", file.flag())).expect_err(flag);
        let expected = format!("{etcds}={strict:?} restricts more");
        assert!(error.contains(&expected), "{error}");
    }
}

#[test]
fn flags_may_add_to_a_file_but_not_contradict_it() {
    let text = "force-new-cluster: false\ndata-dir: a\nelection-timeout: 2000\nmax-wals: 1\n\
                listen-metrics-urls: http://10.0.0.1:1\ninitial-cluster-state: new";
    let file = File::new("flags.yml", text);
    let parse = |line| parse_line(&format!("{} {line}", file.flag()));
    for line in ["--force-new-cluster", "QUORATE_FORCE_NEW_CLUSTER=true"] {
        assert!(parse(line).expect_err(line).contains("contradicts"));
    }
    let named = parse("--force-new-cluster-on=default").expect_err("the file says false");
    assert!(named.contains("overrides force-new-cluster"), "{named}");
    assert!(
        !parse("ETCD_FORCE_NEW_CLUSTER=true")
            .unwrap()
            .force_new_cluster
    );
    for line in [
        "--data-dir=b --initial-cluster-state=existing",
        "QUORATE_DATA_DIR=b",
        "QUORATE_DEFAULT_ELECTION_TIMEOUT=3000",
        "--listen-metrics-urls=http://127.0.0.1:2",
        "--election-timeout=2s --force-new-cluster=0 --max-wals=2",
        "--import-etcd-data --enable-v2=false --listen-client-urls=http://127.0.0.1:0",
    ] {
        assert_eq!(parse(line).err(), None, "{line}");
    }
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
    // As in a container without a volume there, whatever this machine has.
    let dockerfile = include_str!("../../../dist/Dockerfile").replace("/var/lib/etcd", "/absent");
    let image = variables(&dockerfile);
    let unit = include_str!("../../../dist/quorate.service").replace("/etc/quorate", "/absent");
    let unit = variables(&unit);
    let alone = options(&[], &image);
    assert_eq!(alone.data_dir.to_str(), Some("/data"));
    assert_eq!(alone.listen[0].url, "http://127.0.0.1:2379");
    assert_eq!(alone.advertise_client_urls, ["http://127.0.0.1:2379"]);
    assert_eq!(options(&[], &unit).data_dir.to_str(), Some("%S/quorate"));

    let file = File::new("dist.yml", format!("{HTTPS}data-dir: mine"));
    for mut defaults in [image, unit] {
        let given = options(&[&file.flag()], &defaults);
        assert_eq!(given.data_dir.to_str(), Some("mine"));
        assert_eq!(given.listen[0].url, "https://127.0.0.1:1");
        assert_eq!(given.advertise_client_urls, ["https://127.0.0.1:1"]);
        assert_eq!(given.warnings, [""; 0]);
        defaults.push(("ETCD_DATA_DIR", "other"));
        assert_eq!(options(&[], &defaults).data_dir.to_str(), Some("other"));
    }
    let file = File::new("dist-tls.yml", TLS);
    let wide = [("QUORATE_DEFAULT_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379")];
    let error = parse_args(&[&file.flag()], &wide).expect_err("plain HTTP on every address");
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
        let expected = format!("{variable} (not {meant}?)");
        assert!(warnings.contains(&expected), "{warnings}");
    }
    let warnings = options(&[], &[("ETCD_CLIENT_CERT_AUHT", "false")]).warnings;
    assert!(warnings.concat().contains("ETCD_CLIENT_CERT_AUHT"));
}
