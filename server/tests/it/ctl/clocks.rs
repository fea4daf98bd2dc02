//! Tests that `history`, `undo` and a restore resolve a time to the same revision, even if the
//! members' clocks are wrong.

use std::fs;
use std::process::Command;
use std::time::Duration;

use quorate_backup::archive::{now_ms, time_text};
use tokio::time::sleep;

use super::{Ctl, Finished, with_server};
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::exit;
use crate::support::programs::ctl_program;

/// Starts members whose wall clocks are `seconds` ahead. Member 0 is a follower if there are
/// several, and serves the backup.
async fn start(size: usize, seconds: i64) -> Cluster {
    let mut cluster = Cluster::new(size, &["--election-timeout=2000"]);
    for member in 0..size {
        let offset = cluster.path(&format!("offset{member}"));
        cluster.preload(member, "shim");
        cluster.set_variable(member, "CLOCK_OFFSET", offset);
        set_clock(&cluster, member, seconds);
        cluster.run(member);
    }
    while cluster.leader().await == 0 && size > 1 {
        cluster.shut_down(0).await;
        cluster.run(0);
    }
    cluster
}

/// Puts a member's wall clock `seconds` ahead, through the file that `support/shim.c` reads.
fn set_clock(cluster: &Cluster, member: usize, seconds: i64) {
    fs::write(cluster.path("offset"), seconds.to_string()).expect("written");
    let path = cluster.path(&format!("offset{member}"));
    fs::rename(cluster.path("offset"), path).expect("renamed");
}

/// Makes a change, and returns its revision and the time that `history` shows.
async fn change(ctl: &Ctl, command: &str) -> (i64, String) {
    sleep(Duration::from_millis(5)).await;
    ctl.ok(command).await;
    let last = ctl.json("history /").await;
    let time = last["time"].as_str().expect("a time").to_owned();
    (last["revision"].as_i64().expect("a revision"), time)
}

/// Waits until the backup has stored `revision`. `Runner::catch_up` compares times, which the
/// skewed clocks make unreliable.
fn wait_until_stored(runner: &Runner, revision: i64) {
    let is_stored = || runner.metric("revision") >= revision as f64;
    runner.eventually("the revision is stored", is_stored);
}

#[tokio::test]
async fn a_boot_with_every_clock_a_month_ahead_expires_no_backup() {
    let mut cluster = start(1, 0).await;
    let ctl = Ctl::new(&cluster.addresses());
    let runner = Runner::caught_up(&cluster, "--to archive");
    let (first, _) = change(&ctl, "put /a 1").await;
    let (second, _) = change(&ctl, "put /a 2").await;
    wait_until_stored(&runner, second);
    drop(runner);
    let archive = cluster.path("archive").display().to_string();
    ctl.ok(&format!("backup full --to {archive}")).await;

    cluster.shut_down(0).await;
    set_clock(&cluster, 0, 30 * 24 * 3600);
    cluster.run(0);
    let mut ahead = Command::new("/usr/bin/env");
    for (name, file) in [("LD_PRELOAD", "shim.so"), ("CLOCK_OFFSET", "offset0")] {
        // The loader would skip a missing library, and the clock would then be correct.
        assert!(cluster.path(file).exists(), "{file}");
        ahead.arg(format!("{name}={}", cluster.path(file).display()));
    }
    ahead.arg(ctl_program());
    let runner = Runner::start_with(ahead, &cluster, "--to archive --full-interval=100ms");
    // A deletion is attempted after each full backup.
    let has_run = || runner.log().matches("stored a full backup").count() > 3;
    runner.eventually("several full backups", has_run);
    assert!(!runner.log().contains("deleted"), "{}", runner.log());
    extract(&cluster, &first.to_string()).await;
    assert!(cluster.path("file").exists());
}

async fn extract(cluster: &Cluster, time: &str) -> Finished {
    let [file, archive] = ["file", "archive"].map(|it| cluster.path(it).display().to_string());
    let line = format!("backup extract {file} --from {archive} --at {time}");
    Ctl::new(&cluster.addresses()).spawn(&line).finish().await
}

/// Checks that every member and the backup resolve `time` to `revision`, and show the same changes
/// before and after it. `around` has the ends of those two lines.
async fn assert_time_resolves_to(cluster: &Cluster, time: &str, revision: i64, around: [&str; 2]) {
    let mut outputs = vec![extract(cluster, time).await];
    let found = format!("Found revision {revision} ");
    assert!(outputs[0].stderr.contains(&found), "{time}: {outputs:?}");
    for address in cluster.addresses() {
        let ctl = Ctl::new(&[address]);
        let undo = format!("--no-sync undo / --dry-run --to {time}");
        assert_eq!(ctl.json(&undo).await["to"], revision, "{time}");
        let history = format!("--no-sync history / --until {time}");
        assert_eq!(ctl.json(&history).await["revision"], revision, "{time}");
        outputs.push(ctl.spawn(&undo).finish().await);
    }
    let neighbors = |output: &Finished| -> Vec<String> {
        assert_eq!(output.code, Some(0), "{output:?}");
        let lines = output.stderr.lines().filter(|it| it.contains(" change "));
        lines.map(str::to_owned).collect()
    };
    let shown = neighbors(&outputs[0]);
    let is_expected = shown.iter().zip(around).map(|(it, end)| it.ends_with(end));
    assert!(is_expected.eq([true; 2]), "{outputs:?}");
    assert!(
        outputs.iter().all(|it| neighbors(it) == shown),
        "{outputs:?}"
    );
}

#[tokio::test]
async fn a_followers_clock_does_not_move_a_restore() {
    for seconds in [30, -60] {
        let cluster = start(3, 0).await;
        set_clock(&cluster, 0, seconds);
        let ctl = Ctl::new(&cluster.addresses());
        let runner = Runner::start(&cluster, "--to archive --no-sync --full-interval=300ms");
        runner.wait_for_log("stored a full backup");
        for key in 0..3 {
            wait_until_stored(&runner, change(&ctl, &format!("put /{key} v")).await.0);
        }
        let (revision, time) = change(&ctl, "put /last v").await;
        wait_until_stored(&runner, change(&ctl, "del --prefix /").await.0);
        let count = || runner.log().matches("stored a full backup").count();
        let before = count();
        runner.until("a full backup", || (count() > before).then_some(()));
        drop(runner);
        let around = ["create  /last", "delete  /0 and 3 more"];
        assert_time_resolves_to(&cluster, &time, revision, around).await;

        let (_, unsaved) = change(&ctl, "put /unsaved v").await;
        let refused = extract(&cluster, &unsaved).await;
        assert!(refused.stderr.contains("ends earlier"), "{refused:?}");
    }
}

#[tokio::test]
async fn a_clock_that_is_wrong_for_one_write_leaves_other_times_alone() {
    for seconds in [-3600, 3600] {
        let cluster = start(1, 0).await;
        let ctl = Ctl::new(&cluster.addresses());
        let runner = Runner::start(&cluster, "--to archive");
        runner.wait_for_log("stored a full backup");
        let (revision, time) = change(&ctl, "put /a good").await;
        change(&ctl, "del /a").await;
        set_clock(&cluster, 0, seconds);
        let (wrong, wrong_time) = change(&ctl, "put /during v").await;
        set_clock(&cluster, 0, 0);
        let (later, later_time) = change(&ctl, "put /later v").await;
        wait_until_stored(&runner, change(&ctl, "put /last v").await.0);
        assert_time_resolves_to(&cluster, &time, revision, ["create  /a", "delete  /a"]).await;
        assert_time_resolves_to(&cluster, &wrong_time, wrong, ["/during", "/later"]).await;
        assert_time_resolves_to(&cluster, &later_time, later, ["/later", "/last"]).await;
    }
}

#[tokio::test]
async fn a_time_that_occurred_twice_is_refused() {
    let cluster = start(1, 0).await;
    let ctl = Ctl::new(&cluster.addresses());
    let runner = Runner::start(&cluster, "--to archive");
    runner.wait_for_log("stored a full backup");
    let (_, time) = change(&ctl, "put /a good").await;
    let (since, first_write_ms) = (now_ms(), quorate_util::dates::parse_time(&time));
    change(&ctl, "del /a").await;
    // Set the clock back to just before the first write, and wait until it has passed it again.
    let step = (now_ms().cast_signed() - first_write_ms.expect("a time")) / 1000 + 1;
    set_clock(&cluster, 0, -step);
    change(&ctl, "put /b v").await;
    let rest = (since + step.unsigned_abs() * 1000).saturating_sub(now_ms());
    sleep(Duration::from_millis(rest + 300)).await;
    wait_until_stored(&runner, change(&ctl, "put /c v").await.0);
    let refused = extract(&cluster, &time).await;
    assert!(refused.stderr.contains("is ambiguous"), "{refused:?}");
    assert_eq!(refused.code, Some(exit::FAILURE));
    for command in [
        "undo / -y --to",
        "undo / -y --to 1 --until",
        "history / --since",
    ] {
        let refused = ctl.spawn(&format!("{command} {time}")).finish().await;
        assert!(refused.stderr.contains("is ambiguous"), "{refused:?}");
        assert_ne!(refused.code, Some(0));
    }
}

#[tokio::test]
async fn a_leader_whose_clock_is_behind_is_reported_and_durations_follow_it() {
    let cluster = start(1, -7200).await;
    let ctl = Ctl::new(&cluster.addresses());
    change(&ctl, "put /a good").await;
    // For the cluster, an hour passes in one step.
    set_clock(&cluster, 0, -3600);
    let (revision, _) = change(&ctl, "del /a").await;
    let undo = ctl.exits("undo / --dry-run --to 10m", 0).await;
    let chosen = format!("is revision {}", revision - 1);
    assert!(undo.stderr.contains(&chosen), "{undo:?}");
    assert!(undo.stderr.contains("s behind this machine's"), "{undo:?}");
    let real = format!("undo / -y --to {}", time_text(now_ms() - 600_000));
    ctl.rejects(&real, "in the future").await;
}

#[tokio::test]
async fn a_unix_time_is_not_silently_a_revision() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("put /a b").await;
    let advice = "write 2027-01-15T08:00:00.000Z";
    for flag in ["--since", "--until"] {
        ctl.warns(&format!("history / {flag} 1800000000"), advice)
            .await;
    }
    ctl.rejects("undo / --to 1800000000", advice).await;
    for point in ["7d", "2001-01-01T00:00:00+0000"] {
        let listed = ctl.ok(&format!("history / --since {point}")).await;
        assert!(listed.ends_with("/a = b\n"), "{listed}");
    }
}
