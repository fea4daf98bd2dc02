//! Tests that a restore from a continuous backup reports corrupt objects, gaps in the log and
//! nonexistent restore points, and restores nothing in those cases.

use std::fs;
use std::path::Path;

use super::{SHORT_LOG, extract, extract_at, fails, objects, put, succeeds, timelines};
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::files::testdata;

fn name(path: &Path) -> &str {
    path.file_name().and_then(|it| it.to_str()).expect("a name")
}

/// A field of an object's file name, which is split at `-` and `.`. Fields 0 to 2 are its position
/// in the log, and field 4 is the revision.
pub(super) fn field(path: &Path, position: usize) -> &str {
    name(path).split(['-', '.']).nth(position).expect("a field")
}

#[tokio::test]
async fn a_damaged_object_is_named_with_the_latest_point_before_it() {
    let cluster = Cluster::start(1, &[]).await;
    let runner = Runner::caught_up(&cluster, "--to archive");
    let revisions = ["a", "b", "c", "d"].map(|value| {
        let revision = put(&cluster.addresses(), "key", value);
        runner.catch_up();
        revision
    });
    drop(runner);
    let logs = objects(&cluster, "log");
    let object_with = |revision: i64| logs.iter().find(|it| field(it, 4) == revision.to_string());
    let [second, third] = [1, 2].map(|it| object_with(revisions[it]).expect("an object"));
    let (original, other) = (fs::read(second).unwrap(), fs::read(third).unwrap());
    let mut altered = original.clone();
    altered[original.len() / 2] ^= 1;
    let latest = format!("the latest point before it is revision {} ", revisions[0]);
    let check = |reason: &str| {
        for point in [revisions[1].to_string(), "latest".to_owned()] {
            let line = format!("snapshot restore --from archive --at {point} --data-dir new");
            fails(&cluster, &line, &[reason, &latest]);
            assert!(!cluster.path("new").exists());
        }
        fails(&cluster, "backup verify --from archive", &[reason, &latest]);
        assert_eq!(extract_at(&cluster, revisions[0])["key"], "a");
    };
    for bytes in [&original[..original.len() - 1], &[], &altered, &other] {
        fs::write(second, bytes).unwrap();
        check(&format!("{} is damaged", name(second)));
    }
    fs::remove_file(second).unwrap();
    check("are missing between");
    assert!(succeeds(&cluster, "backup list --from archive").contains(&latest));
    fs::write(second, original).unwrap();

    // If a full backup is corrupt, an earlier one and the log are used instead.
    let runner = Runner::start(&cluster, "--to archive --full-interval=100ms");
    runner.wait_for_log("stored a full backup");
    put(&cluster.addresses(), "key", "e");
    assert_eq!(runner.stop(), Some(0));
    let fulls = objects(&cluster, "full");
    fulls[1..].iter().for_each(|it| fs::write(it, "x").unwrap());
    let output = succeeds(&cluster, "backup extract file --from archive --at latest");
    assert!(output.contains(name(&fulls[1])), "{output}");
    assert_eq!(extract_at(&cluster, "latest")["key"], "e");

    for (point, reason) in [
        ("999", "the backup ends earlier"),
        ("2999-01-01T00:00:00Z", "the backup ends earlier"),
        ("2001-01-01T00:00:00Z", "the earliest point is"),
        ("yesterday", "expected a revision"),
    ] {
        let line = format!("backup extract file --from archive --at {point}");
        fails(&cluster, &line, &[reason]);
    }
    fails(&cluster, "backup list --from .", &["no continuous backup"]);
    fails(&cluster, "backup list --from ftp://x", &["unsupported URL"]);
    fails(&cluster, "backup --data-dir x", &["snapshot save"]);
}

#[tokio::test]
async fn an_outage_beyond_the_retained_log_leaves_a_named_gap() {
    let cluster = Cluster::start(1, &[SHORT_LOG, &["--backup-log-bytes=16KiB"]].concat()).await;
    let (members, large) = (cluster.addresses(), "x".repeat(4096));
    assert!(!cluster.data_dir(0).join("backup-log").exists());
    let runner = Runner::caught_up(&cluster, "--to archive");
    let before = put(&members, "key", "before");
    assert_eq!(runner.stop(), Some(0));

    let lost = put(&members, "key", "lost");
    let is_dropped = || async {
        put(&members, "filler", &large);
        let last = objects(&cluster, "log").pop()?;
        let position = [0, 1, 2].map(|it| field(&last, it)).join("-");
        let target = format!("/admin/log?after={position}");
        let response = crate::support::blocking::ask(members[0], "GET", &target, "");
        (response.ok()?.status == 410).then_some(())
    };
    cluster.until("the log is dropped", is_dropped).await;
    let runner = Runner::caught_up(&cluster, "--to archive");
    let after = put(&members, "key", "after");
    runner.catch_up();
    assert!(runner.metric("last_gap_timestamp_seconds") > 0.0);

    let latest = format!("the latest point before it is revision {before} ");
    let line = format!("backup extract file --from archive --at {lost}");
    fails(&cluster, &line, &["gap: ", &latest]);
    fails(
        &cluster,
        "backup verify --from archive",
        &["gap: ", &latest],
    );
    let spans = &timelines(&cluster, "list --from archive")[0]["restorable"];
    assert_eq!(spans[0]["to"]["revision"], before);
    assert_eq!(spans[1]["to"]["revision"], after);
    assert_eq!(extract_at(&cluster, after)["key"], "after");
}

#[test]
fn the_first_format_stays_readable() {
    let cluster = Cluster::new(1, &[]);
    std::os::unix::fs::symlink(testdata("continuous-1"), cluster.path("fixture")).unwrap();
    let source = "--from fixture --identity fixture/test-key.txt";
    assert_eq!(
        timelines(&cluster, &format!("verify {source}"))[0]["replayed"],
        true
    );
    let at = |point| extract(&cluster, &format!("{source} --at {point}"));
    assert_eq!(at("3")["/app/key"], "second");
    assert_eq!(at("latest").into_keys().collect::<Vec<_>>(), ["leased"]);
}

/// Version 0.1.1 wrote the fixture from a follower whose clock was a minute behind.
#[test]
fn an_older_backup_is_restored_by_the_times_of_its_changes() {
    let cluster = Cluster::new(1, &[]);
    std::os::unix::fs::symlink(testdata("continuous-skewed"), cluster.path("fixture")).unwrap();
    let at = |time| format!("--from fixture --at 2026-12-26T23:{time}Z");
    for (time, keys) in [
        ("38:37.980", 1),
        ("38:37.981", 2),
        ("38:39.376", 2),
        ("38:39.377", 1),
    ] {
        assert_eq!(extract(&cluster, &at(time)).len(), keys, "{time}");
    }
    let misdated = format!("backup extract file {}", at("37:41.005"));
    fails(&cluster, &misdated, &["cannot reach"]);
}
