//! Breaks clusters, and repairs them as the health reports advise.
//!
//! Each `lab.expect(NAME)` waits for the state of that name in `table.rs`. Setting `lab.runner` to
//! `None` kills the continuous backup.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::{Duration, SystemTime};

use quorate_health::findings::Advice;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::super::doctor::start_behind_firewall;
use super::{Ctl, DATA, Findings, Lab};
use crate::support::authority::{Authority, replace};
use crate::support::cluster::{Cluster, free_port};
use crate::support::programs::server_program;
use crate::support::{assert_contains, exit};

pub(super) const JOIN: &str = "--initial-cluster-state=existing";

/// The checks to ignore in a scenario that has neither access control nor a backup.
pub(super) const UNPROTECTED: &[&str] = &["access", "backup"];
/// The checks to ignore in a scenario that has a backup but no access control.
pub(super) const OPEN: &[&str] = &["access"];

/// Corrupts every full backup by flipping one bit. A second call repairs them.
fn flip_bits_in_full_backups(lab: &Lab) {
    let entries = |path| fs::read_dir(path).expect("a directory").flatten();
    for timeline in entries(lab.cluster.path("archive")) {
        for full in entries(timeline.path().join("full")) {
            let mut bytes = fs::read(full.path()).expect("an object");
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(full.path(), bytes).expect("an object");
        }
    }
}

async fn until_second_voter(lab: &Lab) {
    let votes = || async {
        let status = lab.cluster.get(0, "/admin/status").await.document();
        status["lastVoters"].get(1).map(drop)
    };
    lab.cluster.until("a second voter", votes).await;
}

async fn start_healthy_backup(lab: &mut Lab) {
    lab.start_backup();
    lab.expect("the backup runs").await;
}

/// The findings of `doctor --from`, which must fail, for one check.
async fn failures_against_backup(lab: &Lab, check: &str) -> Findings {
    let line = format!("--json doctor --from {}", lab.path("archive"));
    let doctor = lab.ctl_at(&[0], &line).await;
    assert_eq!(doctor.code, Some(exit::UNHEALTHY));
    let mut findings = Findings::of(&serde_json::from_str(&doctor.stdout).expect("JSON"));
    findings.0.retain(|it| it.check == check);
    findings
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn members_fail() {
    let mut lab = Lab::start(3, UNPROTECTED).await;
    lab.expect("healthy").await;

    let leader = lab.cluster.leader().await;
    let id = lab.cluster.raft_field(leader, "id").await;
    lab.kill(leader);
    let status = lab.ctl_at(&lab.endpoints, "--json status").await;
    let status: Value = serde_json::from_str(&status.stdout).expect("JSON");
    assert_ne!(status["leader"], id, "a dead leader");
    lab.expect("the leader is down").await;
    lab.run(leader, &[]);
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn members_are_restarted_replaced_and_removed() {
    let mut lab = Lab::start(3, UNPROTECTED).await;
    lab.expect("healthy").await;
    let follower = (lab.cluster.leader().await + 1) % 3;
    lab.kill(follower);
    lab.expect("a follower is down").await;
    lab.run(follower, &[]);
    lab.expect("healthy").await;

    lab.cluster.pause(2).await;
    lab.running.remove(&2);
    lab.expect("a member is frozen").await;
    lab.destroy(2);
    let findings = lab.expect("a member has lost its disk").await;
    lab.follow(findings.with(Advice::RestartOrReplace)).await;
    lab.run(2, &[JOIN]);
    lab.expect("healthy").await;

    (0..3).for_each(|member| lab.kill(member));
    lab.expect("all members are down").await;
    (0..3).for_each(|member| lab.run(member, &[]));
    lab.expect("healthy").await;

    let new = lab.cluster.allocate();
    let url = lab.cluster.peer_url(new);
    lab.ok(&format!("member add m3 --peer-urls {url}")).await;
    let findings = lab.expect("a member has not joined").await;
    lab.follow(findings.with(Advice::StartOrRemove)).await;
    lab.endpoints.push(new);
    lab.expect("an endpoint is silent").await;
    lab.endpoints.pop();
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_old_majority_returns_after_a_forced_recovery() {
    let mut lab = Lab::start(3, UNPROTECTED).await;
    lab.expect("healthy").await;
    let backup = format!("backup full --to {}", lab.path("archive"));
    lab.ok(&backup).await;
    lab.kill(1);
    lab.kill(2);
    let findings = lab.expect("the majority is down").await;
    let advice = &findings.with(Advice::ForceSurvivor).fix;
    assert!(advice.contains("start m0 with --force-new-cluster"));
    lab.restart(0, &["--force-new-cluster"]).await;
    lab.expect("an endpoint is silent").await;
    assert_eq!(lab.ctl_at(&[0], &backup).await.code, Some(0));

    lab.stop(0).await;
    lab.run(1, &[]);
    lab.pass_backup_to_doctor();
    lab.expect("a replaced member is back").await;
    // At its old peer URL, the survivor would stop the old members.
    lab.run(0, &[&format!("--listen-peer-urls=http://{}", free_port())]);
    lab.cluster.wait_until_serving(0).await;
    let both = lab
        .ctl_at(&[1, 0], &format!("doctor{}", lab.doctor_flags))
        .await
        .stdout;
    assert!(
        both.contains("2 clusters") && !both.contains("recovery:"),
        "{both}"
    );
    lab.run(2, &[]);
    let written = async || {
        let finished = lab.ctl_at(&[1], "--no-sync set /late only-there").await;
        finished.code == Some(0)
    };
    lab.cluster
        .eventually("the old cluster serves", written)
        .await;
    lab.expect("the old majority is back").await;
    // Even through an old member, the reports show which cluster to stop.
    let status = lab.ctl_at(&[1], "status").await.stdout;
    let old = format!(
        "by a forced recovery) at http://{}",
        lab.cluster.addresses()[1..]
            .iter()
            .map(ToString::to_string)
            .min()
            .expect("a member")
    );
    for text in [&old, "other cluster", "Leader: not unique"] {
        assert!(status.contains(text), "no {text:?} in {status}");
    }
    lab.doctor_flags.clear();
    let save = format!("--no-sync snapshot save {}", lab.path("old"));
    assert_eq!(lab.ctl_at(&[1], &save).await.code, Some(0));
    let saved = fs::read(lab.path("old")).expect("a snapshot");
    assert!(String::from_utf8_lossy(&saved).contains("only-there"));
    lab.kill(1);
    lab.kill(2);
    lab.endpoints = vec![0];
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_backup_is_newer_than_the_survivor() {
    let mut lab = Lab::start(3, UNPROTECTED).await;
    lab.ok("set /data outdated").await;
    lab.cluster.wait_for_agreement().await;
    lab.stop(2).await;
    lab.store_data().await;
    lab.start_backup();
    lab.runner().catch_up();
    lab.runner = None;
    lab.kill(0);
    lab.kill(1);
    lab.pass_backup_to_doctor();
    lab.expect("only the backup is left").await;
    lab.run(2, &["--election-timeout=50000"]);
    lab.expect("a survivor is starting").await;
    lab.kill(2);
    lab.run(2, &[]);
    flip_bits_in_full_backups(&lab);
    lab.expect("the newer backup is corrupt").await;
    flip_bits_in_full_backups(&lab);
    let findings = lab.expect("the survivor is behind the backup").await;
    lab.restore(&findings).await;
    lab.start_backup();
    lab.expect("restored").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn a_survivor_is_forced_although_the_backup_is_newer() {
    let mut lab = Lab::start(3, OPEN).await;
    lab.cluster.wait_for_agreement().await;
    lab.stop(0).await;
    lab.eventually_ok("set /late only-there").await;
    lab.ok(&format!("backup full --to {}", lab.path("archive")))
        .await;
    lab.kill(1);
    lab.kill(2);
    lab.run(0, &["--force-new-cluster"]);
    lab.endpoints = vec![0];
    lab.start_backup();
    lab.pass_backup_to_doctor();
    let findings = lab.expect("the forced member was behind the backup").await;
    lab.endpoints = vec![0, 1, 2];
    lab.restore(&findings).await;
    lab.expect("restored").await;
    assert_eq!(lab.ok("--api v2 get /late").await.trim(), "only-there");
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn a_restore_omits_a_member() {
    let mut lab = Lab::start(2, UNPROTECTED).await;
    let file = lab.path("snapshot");
    lab.ok(&format!("snapshot save {file}")).await;
    let restore = async |lab: &mut Lab, member| {
        lab.destroy(member);
        let directory = lab.cluster.data_dir(member).display();
        lab.ok(&format!("snapshot restore {file} --data-dir {directory}"))
            .await;
        lab.run(member, &[]);
    };
    lab.destroy(1);
    restore(&mut lab, 0).await;
    lab.run(1, &[]);
    let findings = lab.expect("a member was not restored").await;
    let advice = &findings.with(Advice::StartInitialMembers).fix;
    assert!(advice.contains("restore the same file on each"), "{advice}");
    restore(&mut lab, 1).await;
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn a_stopped_backup_falls_behind_and_loses_objects() {
    let mut lab = Lab::start(1, OPEN).await;
    lab.start_backup();
    lab.pass_backup_to_doctor();
    lab.expect("the backup runs").await;
    lab.ok("set /data outdated").await;
    lab.runner().catch_up();
    lab.runner = None;
    let objects = |lab: &Lab| -> Vec<_> {
        let entries = |path| fs::read_dir(path).into_iter().flatten().flatten();
        let kinds = entries(lab.cluster.path("archive")).flat_map(|it| entries(it.path()));
        kinds
            .flat_map(|it| entries(it.path()))
            .map(|it| it.path())
            .collect()
    };
    let older = objects(&lab);
    lab.store_data().await;
    lab.expect("the stopped backup is behind").await;
    start_healthy_backup(&mut lab).await;

    let has_reported = || async {
        let reply = lab.cluster.get(0, "/admin/log").await;
        let log = reply.document();
        log["restorableAgeSeconds"].as_u64().filter(|&age| age < 5)
    };
    lab.cluster.until("a report", has_reported).await;
    lab.runner = None;
    for object in objects(&lab).iter().filter(|it| !older.contains(it)) {
        fs::remove_file(object).expect("an object");
    }
    let findings = lab.expect("the newest objects are gone").await;
    assert!(findings.0.iter().all(|it| it.check != "backup"));
    start_healthy_backup(&mut lab).await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn members_were_added_after_the_last_checkpoint() {
    let mut lab = Lab::start(1, &["access", "backup", "member", "peers"]).await;
    lab.restart(0, &[]).await;
    let new = lab.cluster.allocate();
    let add = format!("member add m1 --peer-urls {}", lab.cluster.peer_url(new));
    lab.eventually_ok(&add).await;
    lab.run(new, &[JOIN]);
    lab.endpoints.push(new);
    until_second_voter(&lab).await;
    lab.expect("healthy").await;
    lab.kill(0);
    lab.destroy(new);
    lab.run(0, &[]);
    lab.expect("the survivor lists only itself").await;
    lab.restart(0, &["--force-new-cluster"]).await;
    lab.endpoints.pop();
    lab.expect("healthy").await;

    // The same again, while the member still has the flag.
    lab.ok(&add).await;
    lab.run(new, &[JOIN]);
    until_second_voter(&lab).await;
    lab.destroy(new);
    let findings = lab.expect("a forced member has lost its majority").await;
    lab.stop(0).await;
    let file = findings.argument(Advice::ForceSurvivor, "file");
    fs::remove_file(lab.cluster.data_dir(0).join(file.trim_matches('`'))).expect("a file");
    lab.run(0, &["--force-new-cluster"]);
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn all_disks_are_lost_while_the_backup_is_stopped() {
    let mut lab = Lab::start(1, OPEN).await;
    start_healthy_backup(&mut lab).await;
    lab.runner = None;
    lab.destroy(0);
    lab.run(0, &[]);
    lab.cluster.leader().await;
    // The members cannot tell, so only a comparison with the backup fails.
    assert_contains(&lab.ok("doctor --min-free-disk=0").await, "note  data: ");
    let findings = failures_against_backup(&lab, "restore").await;
    lab.restore(&findings).await;
    lab.start_backup();
    lab.expect("restored").await;
}

#[tokio::test]
async fn all_disks_are_lost() {
    let mut lab = Lab::start(1, OPEN).await;
    start_healthy_backup(&mut lab).await;
    lab.destroy(0);
    lab.run(0, &[]);
    let findings = lab.expect("restarted empty").await;
    lab.restore(&findings).await;
    lab.pass_backup_to_doctor();
    lab.expect("restored").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn an_older_disk_is_restored() {
    let mut lab = Lab::start(1, OPEN).await;
    lab.ok("set /data outdated").await;
    lab.stop(0).await;
    lab.cluster.save_data(0);
    lab.run(0, &[]);
    for _ in 0..10 {
        lab.store_data().await;
    }
    start_healthy_backup(&mut lab).await;
    lab.cluster.revert_data(0);
    lab.run(0, &[]);
    let findings = lab.expect("restarted from an older disk").await;
    lab.restore(&findings).await;
    lab.expect("restored").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn an_older_disk_passes_the_end_of_a_stopped_backup() {
    let mut lab = Lab::start(1, OPEN).await;
    lab.start_backup();
    lab.ok("set /data outdated").await;
    lab.runner().catch_up();
    lab.stop(0).await;
    lab.cluster.save_data(0);
    lab.run(0, &[]);
    lab.store_data().await;
    lab.runner().catch_up();
    lab.runner = None;
    lab.cluster.revert_data(0);
    lab.run(0, &[]);
    for _ in 0..20 {
        lab.eventually_ok("set /other value").await;
    }
    let findings = failures_against_backup(&lab, "data").await;
    lab.restore(&findings).await;
    lab.start_backup();
    lab.expect("restored").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn all_disks_are_lost_and_the_clock_is_behind() {
    let mut lab = Lab::start(1, OPEN).await;
    start_healthy_backup(&mut lab).await;
    lab.destroy(0);
    let offset = lab.cluster.path("offset");
    fs::write(&offset, "-3600").expect("a file");
    lab.cluster.preload(0, "shim");
    lab.cluster.set_variable(0, "CLOCK_OFFSET", offset);
    lab.run(0, &[]);
    let findings = lab.expect("restarted empty, with the clock behind").await;
    lab.restore(&findings).await;
    lab.eventually_ok("--api v2 get /data").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_audit_log_fills() {
    let mut lab = Lab::new(Cluster::new(1, &[]), UNPROTECTED);
    let [file, full] = ["audit", "full"].map(|it| lab.path(it));
    lab.run(0, &[&format!("--audit-log-file={file}")]);
    lab.store_data().await;
    lab.expect("healthy").await;
    symlink("/dev/full", &full).expect("a link");
    fs::rename(full, &file).expect("a link");
    let refuses = async || {
        let reply = lab.cluster.put(0, "/v2/keys/last", "value=v").await;
        reply.body.contains("--audit-log-file")
    };
    lab.cluster.eventually("a refused write", refuses).await;
    lab.expect("the audit log is full").await;
    fs::remove_file(file).expect("a link");
    lab.eventually_ok("set /last value").await;
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn snapshots_fail_and_succeed() {
    let mut lab = Lab::start(1, OPEN).await;
    lab.expect("there is no backup").await;
    for api in ["v2", "v3"] {
        // The download succeeds, but a directory cannot be replaced.
        let line = format!("--api {api} snapshot save {}", lab.path("m0"));
        assert_ne!(lab.ctl_at(&[0], &line).await.code, Some(0));
    }
    lab.ok("export /").await;
    lab.expect("a snapshot has failed").await;

    let save = format!("snapshot save --format etcd {}", lab.path("snapshot"));
    lab.ok(&save).await;
    lab.expect("a snapshot exists").await;
    lab.kill(0);
    lab.run(0, &[]);
    lab.expect("restarted after a snapshot").await;

    start_healthy_backup(&mut lab).await;
    lab.runner = None;
    fs::remove_dir_all(lab.path("archive")).expect("a destination");
    lab.kill(0);
    lab.run(0, &[]);
    lab.expect("the backup is broken beside a snapshot").await;
    start_healthy_backup(&mut lab).await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_destination_is_damaged() {
    let mut lab = Lab::start(1, OPEN).await;
    lab.start_backup();
    lab.pass_backup_to_doctor();
    lab.expect("the backup runs").await;
    lab.doctor_flags.push('x');
    lab.expect("the destination is misspelled").await;
    lab.pass_backup_to_doctor();

    lab.runner = None;
    flip_bits_in_full_backups(&lab);
    lab.expect("the full backups are corrupt").await;
    start_healthy_backup(&mut lab).await;

    lab.runner = None;
    fs::remove_dir_all(lab.path("archive")).expect("a destination");
    fs::create_dir(lab.path("archive")).expect("a destination");
    lab.expect("the destination is empty").await;
    start_healthy_backup(&mut lab).await;

    lab.restart(0, &["--force-new-cluster", "--bump-revision=100000"])
        .await;
    lab.eventually_ok("set /after bump").await;
    lab.runner().catch_up();
    lab.expect("forced alone with a small bump").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_disk_fills() {
    let (lab, filler) = fill_volume("--data-dir").await;
    lab.expect("the disk is full").await;
    fs::remove_file(filler).expect("a file");
    lab.expect("healthy").await;

    let (lab, filler) = fill_volume("--wal-dir").await;
    let findings = lab.expect("the disk of the log is full").await;
    assert_contains(&findings.with(Advice::FreeDisk).message, "--wal-dir");
    fs::remove_file(filler).expect("a file");
    lab.expect("healthy").await;
}

/// Starts a member whose directory `flag` is on a small volume, and fills that volume. Returns the
/// path of the filler file.
async fn fill_volume(flag: &str) -> (Lab, String) {
    let mut lab = Lab::new(Cluster::new(1, &[]), UNPROTECTED);
    let [volume, pid, wrapper] = ["volume", "pid", "wrapper"].map(|it| lab.path(it));
    // The volume exists only in the member's mount namespace.
    let script = format!(
        "#!/bin/sh\nmkdir {volume}; echo $$ >{pid}\nexec unshare -rm sh -ec \
         'mount -t tmpfs -o size=48m tmpfs {volume}; exec \"$@\"' sh {} \"$@\"\n",
        server_program()
    );
    fs::write(&wrapper, script).expect("a file");
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).expect("a file");
    lab.cluster.set_program(0, Some(wrapper.into()));
    lab.run(0, &[&format!("{flag}={volume}/m0")]);
    lab.store_data().await;

    let pid = fs::read_to_string(pid).expect("a process ID");
    let filler = format!("/proc/{}/root{volume}/filler", pid.trim());
    let mut file = File::create(&filler).expect("a file");
    let filled = io::copy(&mut io::Read::take(io::repeat(1), 64 << 20), &mut file);
    assert_eq!(filled.map_err(|it| it.kind()), Err(ErrorKind::StorageFull));
    drop(file);
    // The member notices once it has used up the space that it had set aside.
    let form = format!("value={}", "x".repeat(500_000));
    let is_refused = async || {
        let reply = lab.cluster.ask(0, "POST", "/v2/keys/large", &form).await;
        reply.status != 201
    };
    lab.cluster.eventually("a refused write", is_refused).await;
    (lab, filler)
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_disk_is_slow() {
    let mut lab = Lab::new(Cluster::new(1, &[]), UNPROTECTED);
    let (slow, fast) = (lab.cluster.data_dir(0).to_owned(), lab.path("fast"));
    lab.cluster.preload(0, "shim");
    lab.cluster.set_variable(0, "SLOW_DIRECTORY", slow.clone());
    lab.run(0, &[]);
    for _ in 0..5 {
        lab.store_data().await;
    }
    lab.expect("the disk is slow").await;
    lab.stop(0).await;
    fs::rename(slow, &fast).expect("a data directory");
    lab.run(0, &[&format!("--data-dir={fast}")]);
    lab.expect("healthy").await;
}

#[tokio::test]
async fn the_log_is_not_where_its_flag_says() {
    let mut lab = Lab::start(1, UNPROTECTED).await;
    let data_dir = lab.cluster.data_dir(0).to_owned();
    let flag = format!("--wal-dir={}", lab.path("disk"));
    let restart = async |lab: &mut Lab, flags: &[&str], state: &str| {
        lab.restart(0, flags).await;
        (lab.expect(state).await, data_dir.join("wal").is_symlink())
    };
    // 0.2.0 wrote neither file, and ignored the flag.
    lab.stop(0).await;
    for name in ["inherited-wal-dir", "default-quota"] {
        fs::remove_file(data_dir.join(name)).expect("a file");
    }
    lab.run(0, &[&flag]);
    lab.expect("the log is misplaced").await;
    let (findings, is_moved) = restart(&mut lab, &[&flag], "the log is misplaced").await;
    let fix = &findings.with(Advice::ChangeDisk).fix;
    assert!(
        fix.contains("once without --wal-dir and then with it") && !is_moved,
        "{fix}"
    );
    restart(&mut lab, &[], "healthy").await;
    assert!(restart(&mut lab, &[&flag], "healthy").await.1);

    // Without the flag, the advice has one that keeps the log there, and one that moves it back.
    for (nth, stays) in [(0, true), (1, false)] {
        let (findings, _) = restart(&mut lab, &[], "the log is misplaced").await;
        let words = findings.with(Advice::ChangeDisk).fix.split(' ');
        let flag = words.filter(|it| it.starts_with("--wal-dir=")).nth(nth);
        let (_, is_moved) = restart(&mut lab, &[flag.expect("a flag")], "healthy").await;
        assert_eq!(is_moved, stays);
    }
}

#[tokio::test]
async fn the_quota_fills() {
    let mut lab = Lab::start(1, UNPROTECTED).await;
    let form = format!("value={}", "x".repeat(1_000_000));
    lab.cluster.create(0, "/v2/keys/large", &form).await;
    let restart = async |lab: &mut Lab, quota: u32| {
        lab.restart(0, &[&format!("--quota-backend-bytes={quota}")])
            .await;
    };
    restart(&mut lab, 1_000_000).await;
    lab.expect("the quota is exceeded").await;
    restart(&mut lab, 1_050_000).await;
    lab.expect("the quota is nearly used").await;
    lab.ok("rm /large").await;
    lab.expect("healthy").await;

    // One write that is too large raises the alarm too.
    restart(&mut lab, 500_000).await;
    lab.cluster.leader().await;
    let reply = lab.cluster.put(0, "/v2/keys/large", &form).await;
    assert_eq!(reply.status, 503);
    let status = lab.ctl_at(&[0], "--json status").await;
    assert_eq!(status.code, Some(exit::UNHEALTHY));
    let findings = Findings::of(&serde_json::from_str(&status.stdout).expect("JSON"));
    let alarm = findings.with(Advice::FreeQuota);
    assert!(
        alarm.unhealthy
            && alarm
                .message
                .contains("has refused a write, and fails /health")
    );
    assert_eq!(lab.cluster.get(0, "/health").await.status, 503);
    lab.follow(findings.with(Advice::FreeQuota)).await;
    lab.expect("healthy").await;
}

#[tokio::test]
async fn clients_get_certificates() {
    let mut lab = Lab::start(1, &[]).await;
    let save = format!("snapshot save {}", lab.path("snapshot"));
    lab.ok(&save).await;
    lab.expect("open to all").await;
    let backup = format!("backup full --to {}", lab.path("archive"));
    lab.ok(&backup).await;

    let authority = Authority::new("CA");
    let issue = |lab: &Lab, name: &str, expiry: SystemTime| {
        let (cert, key) = authority.sign(name, |params| params.not_after = expiry.into());
        replace(&lab.cluster.path(&format!("{name}.key")), &key);
        replace(&lab.cluster.path(&format!("{name}.crt")), &cert);
        let path = lab.path(name);
        format!("--cert-file={path}.crt --key-file={path}.key")
    };
    let (now, day) = (SystemTime::now(), Duration::from_secs(24 * 3600));
    let ca = lab.path("ca");
    fs::write(&ca, authority.pem()).expect("a file");
    let url = format!("https://{}", lab.cluster.addresses()[0]);
    let flags = format!(
        "{} --trusted-ca-file={ca} --client-cert-auth --listen-client-urls={url} \
         --advertise-client-urls={url}",
        issue(&lab, "m0", now + 3 * day)
    );
    lab.restart(0, &flags.split(' ').collect::<Vec<_>>()).await;
    lab.scheme = "https";
    lab.credentials = format!("--ca-file={ca} {} ", issue(&lab, "app", now + 99 * day));
    lab.expect("a certificate expires soon").await;
    issue(&lab, "m0", now - day);
    let has_expired = async || lab.ctl_at(&[0], "status").await.code != Some(0);
    lab.cluster.eventually("the reload", has_expired).await;
    lab.pass_backup_to_doctor();
    lab.expect("a certificate has expired").await;
    lab.doctor_flags.clear();
    issue(&lab, "m0", now + 99 * day);
    lab.expect("clients need a certificate").await;

    // Only a slow disk may fail the strict check.
    let strict = lab.ctl_at(&[0], "doctor --strict --min-free-disk=0").await;
    let is_slow = ["WARN  fsync", "WARN  bottleneck"]
        .iter()
        .any(|it| strict.stdout.contains(it));
    assert!(strict.code == Some(0) || is_slow, "{strict:?}");
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn clients_get_passwords() {
    let mut lab = Lab::start(1, &["backup"]).await;
    lab.expect("open to all").await;
    for line in [
        "user add root:secret",
        "user add app:secret",
        "role add app",
        "role grant app --rw --path /*",
        "user grant app --roles app",
        "--api v2 auth enable",
        "--api v2 -u root:secret role grant guest --rw --path /*",
    ] {
        lab.ok(line).await;
    }
    lab.credentials = "-u root:secret ".to_owned();
    let findings = lab.expect("guests have access").await;
    lab.follow(findings.with(Advice::RevokeGuests)).await;
    lab.expect("clients need a password").await;

    let public = lab.cluster.get(0, "/admin/health").await;
    assert!(public.status == 200 && !public.body.contains("guests"));
    let target = "/admin/health?details=true";
    assert_eq!(lab.cluster.get(0, target).await.status, 401);
    lab.credentials = "-u app:secret ".to_owned();
    assert_eq!(lab.ok("--api v2 get /data").await.trim(), DATA);
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn peers_cannot_connect() {
    let mut lab = Lab::new(Cluster::new(2, &[]), UNPROTECTED);
    lab.run(0, &[]);
    lab.expect("an initial member is missing").await;
    lab.run(1, &[]);
    lab.store_data().await;
    lab.expect("healthy").await;

    lab.stop(0).await;
    lab.stop(1).await;
    let firewall = start_behind_firewall(&mut lab.cluster);
    lab.running.extend([0, 1]);
    lab.expect("UDP is blocked").await;
    drop(firewall);
    for member in [0, 1] {
        lab.kill(member);
        lab.run(member, &[]);
    }
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn a_member_trusts_another_ca() {
    let mut lab = Lab::new(Cluster::new(3, &[]).with_https_peers(), UNPROTECTED);
    let flags = |name| lab.cluster.peer_tls_flags(name);
    let (right, wrong) = (flags("right"), flags("wrong"));
    let [right, wrong] = [&right, &wrong].map(|it| it.each_ref().map(|flag| &**flag));
    (0..3).for_each(|member| lab.run(member, &right));
    lab.store_data().await;
    lab.expect("healthy").await;
    lab.restart(2, &wrong).await;
    lab.expect("a member refuses its peers").await;
    lab.restart(2, &right).await;
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn a_member_diverges() {
    let mut lab = Lab::new(Cluster::new(3, &[]), UNPROTECTED);
    for (member, value) in [DATA, DATA, "wrong"].into_iter().enumerate() {
        lab.cluster.restore_key(member, "/data", value);
        lab.run(member, &[]);
    }
    let findings = lab.expect("a member has diverged").await;
    let mut advice = findings.with(Advice::ReplaceDiverged).clone();
    advice.fix = advice.fix.replace("NAME", "m2");
    lab.destroy(2);
    lab.follow(&advice).await;
    lab.run(2, &[JOIN]);
    lab.expect("healthy").await;
}

#[tokio::test]
async fn the_health_of_etcd_is_unknown() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let members = json!({"members": [{"id": "1", "clientURLs": [format!("http://{address}")]}]});
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut lines, mut reply) = (BufReader::new(stream).lines(), "404 Not Found");
            while let Ok(Some(line)) = lines.next_line().await
                && !line.is_empty()
            {
                if line.starts_with("GET /v2/members") {
                    reply = "200 OK";
                }
            }
            let reply = format!("HTTP/1.1 {reply}\r\nConnection: close\r\n\r\n{members}");
            let _ = lines.into_inner().write_all(reply.as_bytes()).await;
        }
    });
    let status = Ctl::new(&[address])
        .exits("status", exit::UNHEALTHY)
        .await
        .stdout;
    assert!(status.contains("Leader and health are unknown"), "{status}");
}
