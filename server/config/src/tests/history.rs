//! Tests of the history limits that a member proposes.

use quorate_core::store;

use super::*;

#[test]
fn unset_history_flags_keep_the_cluster_wide_limits() {
    let known = store::Settings {
        history_age: std::time::Duration::from_secs(3600),
        history_events: 7,
        ..store::Settings::default()
    };
    assert_eq!(options(&[], &[]).history_limits().applied_to(&known), known);
    let given = options(&["--history-bytes=1MiB"], &[])
        .history_limits()
        .applied_to(&known);
    assert_eq!((given.history_events, given.history_bytes), (7, 1 << 20));
}

#[test]
fn the_default_age_covers_what_compaction_keeps_and_a_flag_wins() {
    const UNLIMITED: u64 = 100 * 365 * 24;
    // The flags of successive starts in one cluster, and the hours of history after the last.
    for (starts, hours) in [
        ("", UNLIMITED),
        ("--auto-compaction-retention=1", 72),
        ("--auto-compaction-retention=168h", 168),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=9",
            UNLIMITED,
        ),
        (
            "--auto-compaction-retention=168h;--auto-compaction-retention=200",
            200,
        ),
        (
            "--auto-compaction-retention=168h;--auto-compaction-retention=1",
            168,
        ),
        ("--auto-compaction-retention=168h;", UNLIMITED),
        (";--history-age=1h --auto-compaction-retention=168h", 1),
        ("--history-age=72h;", 72),
        ("--history-age=168h;", 168),
    ] {
        let mut known = store::Settings::default();
        for line in starts.split(';') {
            let settings = parse_line(line).unwrap();
            known = settings.history_limits().applied_to(&known);
            assert_eq!(
                settings.history_limits().applied_to(&known),
                known,
                "{starts}"
            );
        }
        assert_eq!(known.history_age.as_secs(), hours * 3600, "{starts}");
    }
}
