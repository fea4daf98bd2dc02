//! Tests of `--config-file`.

use std::time::Duration;

use tempfile::{NamedTempFile, TempPath};

use super::*;

pub(super) struct File(TempPath);

impl File {
    pub(super) fn new(name: &str, text: impl AsRef<[u8]>) -> Self {
        let file = NamedTempFile::with_suffix(name).expect("a file for tests");
        std::fs::write(&file, text).expect("a writable file");
        Self(file.into_temp_path())
    }

    pub(super) fn flag(&self) -> String {
        format!("--config-file={}", self.0.display())
    }
}

const SAMPLE: &str = include_str!("../../../testdata/etcd.yml");

#[test]
fn etcds_sample_file_is_accepted() {
    let sample = File::new("sample.yml", SAMPLE);
    let options = options(&[&sample.flag()], &[]);
    assert_eq!(options.cluster.name, "default");
    assert_eq!(options.listen[0].url, "http://localhost:2379");
    assert_eq!(options.cluster.check_initial_members(), Ok(()));
    assert_eq!(options.warnings.len(), 1, "{:?}", options.warnings);
    assert!(options.warnings[0].starts_with("ignoring flags that have no effect in quorate: --"));
}

#[test]
fn an_optional_file_applies_if_it_exists_and_nothing_else_configures_a_member() {
    const OFFER: &str = "QUORATE_DEFAULT_CONFIG_FILE";
    let file = File::new("offered.yml", "name: offered");
    let other = File::new("other.yml", "name: other");
    let offered = format!("-{}", file.0.display());
    let other = other.0.to_str().expect("text");
    for (variable, value, name, is_warned_of) in [
        ("QUORATE_LOG_LEVEL", "debug", "offered", false),
        ("QUORATE_CONFIG_FILE", other, "other", false),
        ("ETCD_CONFIG_FILE", other, "other", false),
        ("QUORATE_NAME", "own", "own", true),
        ("ETCD_NAME", "own", "own", true),
    ] {
        let options = options(&[], &[(OFFER, &offered), (variable, value)]);
        assert_eq!(options.cluster.name, name, "{variable}");
        let has_warning = options.warnings.concat().contains("offered.yml");
        assert_eq!(has_warning, is_warned_of, "{variable}");
    }
    let by_flag = options(&["--name=own"], &[(OFFER, &offered)]);
    assert_eq!(by_flag.cluster.name, "own");

    let unreadable = format!("{offered}/below-a-file");
    assert!(parse_args(&[], &[(OFFER, &unreadable)]).is_err());
    drop(file);
    assert_eq!(options(&[], &[(OFFER, &offered)]).cluster.name, "default");
    assert!(parse_args(&[], &[(OFFER, &offered[1..])]).is_err());
}

#[test]
fn sections_and_lists_are_flags_in_both_formats() {
    let yaml = "
name: a
heartbeat-interval: 50
listen-peer-urls: [https://127.0.0.1:1, https://127.0.0.1:2]
history-age: 1h
peer-transport-security:
  cert-file: c.pem
  key-file: k.pem
  client-cert-auth: true
  trusted-ca-file: ca.pem
";
    let toml = "
name = 'a'
heartbeat-interval = 50
listen-peer-urls = ['https://127.0.0.1:1', 'https://127.0.0.1:2']
history-age = '1h'
[peer-transport-security]
cert-file = 'c.pem'
key-file = 'k.pem'
client-cert-auth = true
trusted-ca-file = 'ca.pem'
";
    for (name, text) in [("both.yml", yaml), ("both.toml", toml)] {
        let file = File::new(name, text);
        let options = options(&[&file.flag()], &[]);
        assert_eq!(options.cluster.name, "a", "{name}");
        assert_eq!(options.heartbeat_interval.as_millis(), 50);
        assert_eq!(options.history_age, Some(Duration::from_secs(3600)));
        assert_eq!(options.cluster.listen.len(), 2);
        let tls = PeerTls::Files {
            cert: "c.pem".into(),
            key: "k.pem".into(),
            trusted_ca: Some("ca.pem".into()),
            client_cert_auth: true,
            allowed_cn: None,
        };
        assert_eq!(options.cluster.tls, tls);
    }
}

#[test]
fn a_variable_may_name_the_file() {
    let file = File::new("named.yml", "name: file\n");
    let path = file.0.to_str().expect("UTF-8");
    let variables = [("ETCD_CONFIG_FILE", path), ("ETCD_NAME", "environment")];
    assert_eq!(options(&[], &variables).cluster.name, "file");
}

#[test]
fn endless_and_explosive_files_are_refused() {
    check_error_mentions(&["--config-file=/dev/zero"], "larger than the limit");
    let level = |n: usize| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9));
    let aliases = format!("a0: &a0 x\n{}", String::from_iter((1..20).map(level)));
    let long = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(999));
    for (name, text, expected) in [
        ("a.yml", "[".repeat(200_000), "opening brackets"),
        ("a.yml", "{a: \"}\", b: ".repeat(15_000), "opening brackets"),
        ("a.yml", "- ".repeat(100_000), "recursion limit"),
        ("a.yml", "---\n".repeat(50_000), "4096 values"),
        ("a.yml", aliases, "aliases expanded"),
        ("a.yml", long, "aliases expanded"),
        ("a.toml", format!("a = {}", "[".repeat(200_000)), "line 1"),
    ] {
        check_error_mentions(&[&File::new(name, text).flag()], expected);
    }
}

#[test]
fn mistakes_in_a_file_name_it_and_the_key() {
    for (name, text, expected) in [
        (
            "a.yml",
            "initial-clutser: a=http://h:1",
            "FILE: unknown key initial-clutser: did you mean initial-cluster?",
        ),
        (
            "b.yml",
            "peer-transport-security:\n  cret-file: x",
            "FILE: unknown key cret-file in peer-transport-security: did you mean cert-file?",
        ),
        (
            "n.yml",
            "enable_v2: false",
            "FILE: unknown key enable_v2: did you mean enable-v2?",
        ),
        (
            "o.yml",
            "auto-tls: true\nclient-transport-security:\n  auto-tls: false",
            "FILE has auto-tls, and FILE has auto-tls in client-transport-security with another \
             value; remove one",
        ),
        ("c.toml", "zzzzzz = 1", "FILE: unknown key zzzzzz"),
        (
            "m.yml",
            "experimental-allowed-networks: a",
            "FILE: unknown key experimental-allowed-networks",
        ),
        ("d.yml", "config-file: x", "FILE: unknown key config-file"),
        (
            "e.yml",
            "debug: maybe",
            "--debug=maybe: expected true or false (FILE has debug)",
        ),
        (
            "f.yml",
            "heartbeat-interval: [1, 2]",
            "--heartbeat-interval=1,2: expected a number of milliseconds (FILE has \
             heartbeat-interval)",
        ),
        (
            "g.yml",
            "name:\n  first: x",
            "FILE: name: expected a value, not a mapping",
        ),
        (
            "h.yml",
            "client-transport-security: true",
            "FILE: client-transport-security: expected keys like cert-file below it",
        ),
        (
            "i.yml",
            "client-transport-security:\n  client-cert-auth: true",
            "--client-cert-auth would protect nothing: --listen-client-urls is http; use https \
             URLs there and in --advertise-client-urls (FILE has client-cert-auth in \
             client-transport-security)",
        ),
        (
            "j.conf",
            "#[Member]\nETCD_NAME=\"a\"\n",
            "FILE: \"ETCD_NAME=\\\"a\\\"\" is an environment variable; pass the file to systemd \
             as EnvironmentFile=, or rewrite it as `name: value`",
        ),
        (
            "k.yml",
            "just words",
            "FILE: expected lines like `name: value`",
        ),
        (
            "l.toml",
            "name = 'a'\nname = 'b'\n",
            "FILE: line 2: duplicate key",
        ),
    ] {
        let file = File::new(name, text);
        let error = parse_args(&[&file.flag()], &[])
            .expect_err(text)
            .to_string();
        let error = error.replace(file.0.to_str().expect("UTF-8"), "FILE");
        assert_eq!(error, expected, "{text}");
    }
}

#[test]
fn a_file_that_cannot_be_read_is_named() {
    let error = parse_args(&["--config-file=/nowhere/etcd.yml"], &[]).expect_err("no file");
    assert!(
        error
            .to_string()
            .starts_with("/nowhere/etcd.yml: No such file"),
        "{error}"
    );
    let twice = File::new("twice.yml", "name: a\n---\nname: b\n");
    check_error_mentions(&[&twice.flag()], "`---`");
    let tab = File::new("tab.yml", "name: a\n\tcors: x\n");
    check_error_mentions(&[&tab.flag()], "line 2");
}

#[test]
fn spellings_that_etcd_reads_give_the_same_options() {
    let plain = "name: no\ndebug: yes\nelection-timeout: 2000\n";
    let marked = format!("\u{feff}{plain}");
    let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect();
    let cases: [(&str, Vec<u8>); 10] = [
        ("bom.yml", marked.clone().into()),
        ("le.yml", utf16(u16::to_le_bytes)),
        ("be.yml", utf16(u16::to_be_bytes)),
        ("crlf.yml", plain.replace('\n', "\r\n").into()),
        ("markers.yml", format!("---\n{plain}---\n").into()),
        ("repeated.yml", format!("name: a\n{plain}{plain}").into()),
        ("off.yml", format!("{plain}proxy: off\nauto-tls: NO").into()),
        (
            "case.yml",
            "Name: no\nDEBUG: On\nelection-timeout: 2_000".into(),
        ),
        (
            "merge.yml",
            "name: no\n<<: {name: a, debug: y, election-timeout: 2e3}".into(),
        ),
        (
            "upper.TOML",
            "\u{feff}name = 'no'\ndebug = true\nelection-timeout = 2000".into(),
        ),
    ];
    for (name, bytes) in cases {
        let given = options(&[&File::new(name, bytes).flag()], &[]);
        assert_eq!(
            (&*given.cluster.name, given.log_level),
            ("no", "debug"),
            "{name}"
        );
        assert_eq!(given.election_timeout.as_millis(), 2000, "{name}");
        assert_eq!(
            given.warnings.len(),
            usize::from(name == "repeated.yml"),
            "{name}"
        );
    }
    assert!(
        options(&[&File::new("empty.yml", "# nothing\n").flag()], &[])
            .warnings
            .is_empty()
    );
}

#[test]
fn keys_of_other_sample_files_are_accepted_and_never_weaken_tls() {
    let text = "
listen-peer-urls: https://127.0.0.1:1
tls-max-version: TLS1.3
some-future-list: []
client-transport-security:
  allowed-hostname:
peer-transport-security:
  cert-file: c
  key-file: k
  trusted-ca-file: ca
  client-cert-auth: true
  peer-client-cert-auth: false
  allowed-cn: [member]
";
    let given = options(&[&File::new("samples.yml", text).flag()], &[]);
    let expected = PeerTls::Files {
        cert: "c".into(),
        key: "k".into(),
        trusted_ca: Some("ca".into()),
        client_cert_auth: true,
        allowed_cn: Some("member".to_owned()),
    };
    assert_eq!(given.cluster.tls, expected);
    assert!(given.warnings.concat().contains("some-future-list"));
}

#[test]
fn paste_artifacts_are_named_with_their_line() {
    for (text, hint) in [
        ("```yaml\nname: a\n```", "line 1 is a Markdown fence"),
        (
            "name:\u{a0}a\ndebug: true",
            "line 1 has a non-breaking space",
        ),
        ("name: a\n\tdebug: true", "line 2 is indented with a tab"),
    ] {
        check_error_mentions(&[&File::new("pasted.yml", text).flag()], hint);
    }
}

#[test]
fn keys_of_later_etcd_versions_are_accepted() {
    let text = "
listen-client-urls: HTTP://127.0.0.1:1
listen-client-http-urls: http://127.0.0.1:2
max-learners: 2
experimental-snapshot-catch-up-entries: 5000
experimental-of-a-later-version: 1
socket-options:
  reuse-address: true
  reuse-port: true
peer-transport-security:
  skip-client-san-verification: true
";
    let file = File::new("later.yml", text);
    let given = options(&[&file.flag(), "--"], &[]);
    let urls: Vec<_> = given.listen.iter().map(|listen| &*listen.url).collect();
    assert_eq!(urls, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
    assert_eq!(given.advertise_client_urls, ["http://127.0.0.1:1"]);
    assert!(given.warnings.concat().contains("--socket-reuse-port"));
    for (flag, reason) in [
        ("--listen-client-http-urls=http://0.0.0.0:1", "same address"),
        (
            "--discovery-endpoints=http://a:1",
            "needs --discovery-token",
        ),
        ("--client-cert-allowed-hostname=a,b", "only one host"),
    ] {
        check_error_mentions(&["--listen-client-urls=http://127.0.0.1:1", flag], reason);
    }
}
