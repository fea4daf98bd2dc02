//! Tests of the settings that are accepted with a warning for `doctor`.

use super::*;

#[test]
fn only_doubtful_settings_are_reported_to_doctor() {
    for (line, expected) in [
        ("--history-age=72", "72d for days, 72h for hours"),
        ("--history-age=0", "keeps no history"),
        ("--history-bytes=0", "keeps no history"),
        ("--history-bytes=512", "512MiB"),
        ("--quota-backend-bytes=8", "means 8 bytes"),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=1h",
            "counts revisions",
        ),
        ("--wal-dir=nas:/wal", "not on another machine"),
        ("--audit-log-file=stdout", "a file of that name"),
        ("--log-outputs=stderr,journal", "a file of that name"),
        ("--cert-file=c --key-file=k", "not used"),
        ("ETCD_DATADIR=/srv", "not ETCD_DATA_DIR?"),
        ("ETCD_ENABLEV2=false", "not ETCD_ENABLE_V2?"),
        ("ETCD_DATA_DIRECTORY=/srv", "not ETCD_DATA_DIR?"),
        ("ETCD_TRUSTED_CA=ca", "set ETCD_TRUSTED_CA_FILE"),
        ("ETCD_CONF_FILE=a ETCD_NAMESPACE=a ETCD_CERT=a", ""),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=10",
            "",
        ),
        ("--name=10.0.0.1:2380", ""),
        ("--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", ""),
        ("--history-age=72s --history-bytes=512B", ""),
        ("--history-age=86400 --auto-compaction-retention=1", ""),
        (
            "--max-wals=1 --name= ETCD_SERVICE_HOST=a ETCD_MAX_WAL=1",
            "",
        ),
    ] {
        let (args, variables): (Vec<_>, Vec<_>) =
            line.split(' ').partition(|it| it.starts_with('-'));
        let variables = Vec::from_iter(variables.iter().filter_map(|it| it.split_once('=')));
        let options = options(&args, &variables);
        let doubts = options.doubts.concat();
        assert_eq!(doubts.is_empty(), expected.is_empty(), "{line}: {doubts}");
        assert!(doubts.contains(expected), "{line}: {doubts}");
        assert!(options.warnings.concat().contains(&doubts), "{line}");
    }
}

#[test]
fn a_doubtful_limit_deletes_no_history() {
    let settings = |flag| options(&[flag], &[]).history_limits(&store::Settings::default());
    assert!(settings("--history-age=72").history_age.as_secs() > 365 * 86_400);
    assert_eq!(
        settings("--history-age=86400").history_age.as_secs(),
        86_400
    );
    assert_eq!(settings("--history-bytes=512").history_bytes, 512 << 30);
}

#[test]
fn a_second_cluster_in_the_data_directory_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let flag = format!("--data-dir={}", directory.path().display());
    let doubts = || options(&[&flag], &[]).doubts.concat();
    std::fs::create_dir(directory.path().join("quorate")).unwrap();
    std::fs::write(directory.path().join("quorate/version"), "").unwrap();
    assert_eq!(doubts(), "");
    std::fs::write(directory.path().join("version"), "").unwrap();
    assert!(doubts().contains("two clusters"), "{}", doubts());
}
