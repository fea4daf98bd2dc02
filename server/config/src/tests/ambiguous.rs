//! Tests of the rule that a misspelled or ambiguous setting stops the start.

use super::files::File;
use super::*;

#[test]
fn misspelled_and_ambiguous_settings_are_refused_with_their_fix() {
    for (line, expected) in [
        ("--history-age=72", "72d for days, 72h for hours"),
        ("QUORATE_HISTORY_AGE=72", "(QUORATE_HISTORY_AGE is set)"),
        ("--history-age=0", "write 0s"),
        ("--history-bytes=0x0", "write 0B"),
        ("--history-bytes=512", "512MiB"),
        ("--backup-log-bytes=2", "2GiB"),
        ("--quota-backend-bytes=8", "8GiB"),
        ("--disk-reserve-bytes=64", "64MiB"),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=1h",
            "counts revisions",
        ),
        ("--data-dir=nas:/data.quorate", "not on another machine"),
        ("--wal-dir=nas:/wal", "not on another machine"),
        ("--audit-log-file=stdout", "./stdout"),
        ("--log-outputs=stderr,journal", "./journal"),
        ("--auth-token=jwt,privkey=a", "priv-key="),
        ("--auth-token=simple,priv-key=a", "only jwt"),
        ("--enable-distributed-tracing=maybe", "true or false"),
        (
            "--enable-distributed-tracing --distributed-tracing-address=a",
            "HOST:PORT",
        ),
        ("--experimental-enable-v2v3=/v2", "remove the flag"),
        ("QUORATE_DATADIR=/srv", "mean QUORATE_DATA_DIR?"),
        ("QUORATE_DATA_DIRECTORY=/srv", "mean QUORATE_DATA_DIR?"),
        ("QUORATE_DEFALT_DATA_DIR=/srv", "mean QUORATE_DATA_DIR?"),
        ("QOURATE_DATA_DIR=/srv", "mean QUORATE_DATA_DIR?"),
        ("QUORATE_TRUSTED_CA=ca", "mean QUORATE_TRUSTED_CA_FILE?"),
        ("QUORATE_HISTORY_RETENTION=7d", "see quorate --help"),
        ("QUORATE_ROOT_PASSWORD=a", "see quorate --help"),
        ("QUORATE_DRY_RUN=true", "pass --dry-run"),
        ("ETCD_ENABLEV2=false", "mean ETCD_ENABLE_V2?"),
    ] {
        let error = parse_line(line).expect_err(line);
        assert!(error.contains(expected), "{line}: {error}");
        assert!(!error.contains('\n'), "{line}: {error}");
    }
}

#[test]
fn harmless_settings_still_start() {
    for line in [
        "--auto-compaction-mode=revision --auto-compaction-retention=10",
        "--auto-compaction-retention=8 --history-age=86400",
        "--history-age=0s --history-bytes=0B --quota-backend-bytes=0",
        "--name=10.0.0.1:2380 --wal-dir=./nas:/wal --log-outputs=./journal,stdout",
        "--cert-file=c --key-file=k --peer-cert-file=c --peer-key-file=k",
        "--max-wals=x --corrupt-check-time=0 --feature-gates=Any=false",
        "ETCD_CONF_FILE=a ETCD_NAMESPACE=a ETCD_CERT=a ETCD_DATADIR=a ETCD_MAX_WAL=1",
        "ETCD_SERVICE_HOST=a ETCD_ON_K8S=yes ETCD_DAEMON_USER=etcd",
        "QUORATE_IMAGE=a QUORATE_LOCK_KEY=a QUORATE_FENCING_TOKEN=1 QUORATECTL_NAME=a",
    ] {
        assert_eq!(parse_line(line).err(), None, "{line}");
    }
    for service in ["", "CLIENT_", "PEER_", "METRICS_", "DATA_DIR_", "DEFAULT_"] {
        let line = "_SERVICE_HOST=a _SERVICE_PORT=1 _SERVICE_PORT_CLIENT_TLS=1 _PORT=tcp://a:1 \
                    _PORT_2379_TCP=tcp://a:1 _PORT_2380_UDP_ADDR=a _PORT_2379_TCP_PORT=1";
        let each = line
            .split(' ')
            .map(|it| format!("QUORATE_{service}{} ", &it[1..]));
        let settings = parse_line(&String::from_iter(each)).expect(service);
        assert_eq!(settings.warnings, [""; 0]);
    }
}

#[test]
fn a_second_cluster_in_the_data_directory_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let flag = format!("--data-dir={}", directory.path().display());
    std::fs::create_dir(directory.path().join("quorate")).unwrap();
    std::fs::write(directory.path().join("quorate/version"), "").unwrap();
    options(&[&flag], &[]);
    std::fs::write(directory.path().join("version"), "").unwrap();
    check_error_mentions(&[&flag], "two clusters");
}

#[test]
fn every_refused_setting_is_named_once() {
    let file = File::new("all.yml", "name: a\nenable-iu: false\nmax-txn-ops: many");
    let line = format!(
        "{} --name=b --nmae=c --history-age=72 --listen-client-urls=https://a --auto-tls \
         --client-cert-auth --worker-threads=x --auth-token=jwt,priv-key=a QUORATE_DEBGU=1",
        file.flag()
    );
    let error = parse_line(&line).expect_err(&line);
    let expected = [
        "9 settings are refused",
        "enable-iu",
        "--max-txn-ops=many",
        "--name=\"b\"",
        "--nmae",
        "--history-age=72",
        "the port is missing",
        "--worker-threads=x",
        "--auth-token",
        "QUORATE_DEBGU",
    ];
    for part in expected {
        assert!(error.contains(part), "{part}: {error}");
    }
    let dry_run = parse_line(&format!("{line} --dry-run")).expect("a dry run reports them");
    assert_eq!(dry_run.refusals.errors.len(), 9);
    assert!(dry_run.is_dry_run && dry_run.refusals.hides_decision);
}
