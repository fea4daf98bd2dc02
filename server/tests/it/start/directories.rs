//! Tests that a member finds its data directory, or says where that is.

use std::process::Command;

use super::folders::{Folders, dry_run};
use crate::support::files::files;

#[test]
fn data_in_the_members_folder_is_found_from_another_directory() {
    let mut folders = Folders::with_data("a");
    folders.spawn('a', folders.command('a', "").current_dir(folders.path("")));
    folders.expect_data("a");
    assert!(!folders.path("a.quorate").exists());
}

#[test]
fn a_service_does_not_start_empty_after_a_start_by_hand() {
    let mut folders = Folders::with_data("a");
    folders.kill("a");
    let service = |folders: &Folders| {
        let mut command = folders.command('a', "");
        command
            .env("QUORATE_DEFAULT_DATA_DIR", folders.path("state"))
            .current_dir("/");
        command
    };
    folders.expect_refusal(&mut service(&folders), "", "a/a.quorate holds quorate data");
    folders.shell("mv a/a.quorate state");
    folders.spawn('a', &mut service(&folders));
    folders.expect_data("a");
    folders.kill("a");
    folders.refuses('a', "", "state holds quorate data");
}

#[test]
fn a_linked_configuration_and_a_moved_log_lead_to_the_data() {
    let mut folders = Folders::with_data("a");
    folders.start("a", "--wal-dir log");
    folders.expect_data("a");
    folders.kill("a");
    folders.shell("mv a/first-start.used a/first-start");
    folders.refuses(
        'a',
        "--data-dir wrong --wal-dir log",
        "its log is in --wal-dir",
    );
    folders.shell("mv a first && mkdir a");
    folders.shell("cd a && ln -s ../first/*.yaml ../first/*.crt ../first/*.key .");
    folders.refuses('a', "", "first/a.quorate holds quorate data");
}

#[test]
fn data_that_the_services_user_may_not_read_counts_too() {
    let mut folders = Folders::with_data("a");
    folders.kill("a");
    let mut service = folders.command('a', "");
    if rustix::process::geteuid().is_root() {
        let member = std::mem::replace(&mut service, Command::new("setpriv"));
        service
            .arg("--bounding-set=-all")
            .current_dir(folders.path("a"));
        service.arg(member.get_program()).args(member.get_args());
    }
    service.env("QUORATE_DEFAULT_DATA_DIR", folders.path("state"));
    folders.shell("chmod 0 a/a.quorate");
    let printed = dry_run(&mut service, "refuse");
    folders.shell("chmod 700 a/a.quorate");
    assert!(printed.contains("holds unreadable data"), "{printed}");
}

#[test]
fn data_in_an_earlier_working_directory_is_remembered_until_it_is_wiped() {
    let mut folders = Folders::init("a");
    folders.spawn(
        'a',
        folders.command('a', "").current_dir(folders.path("root")),
    );
    folders.wait_for_health("a");
    folders.kill("a");
    folders.refuses('a', "", "root/a.quorate holds quorate data");
    folders.shell("rm -r root/a.quorate; mv a/first-start.used a/first-start");
    folders.start("a", "--force-new-cluster");
    folders.wait_for_health("a");
}

#[test]
fn a_member_that_its_cluster_refuses_is_told_to_look_for_its_data_and_leaves_no_files() {
    let mut folders = Folders::with_data("abc");
    folders.kill("c");
    folders.edit("c", "state: existing", "state: new");
    folders.refuses('c', "--data-dir wrong --wal-dir log", "check --data-dir");
    assert!(!folders.path("c/wrong").exists());
}

#[test]
fn a_dry_run_prints_the_decision_and_changes_nothing() {
    let mut folders = Folders::with_data("ab");
    folders.ok("a", "snapshot save backup");
    folders.ok("a", "snapshot restore backup --data-dir a/restored");
    assert!(dry_run(&mut folders.command('a', ""), "resume").contains("a restart would"));
    folders.kill("ab");
    folders.shell("mkdir a/permitted; touch a/permitted/first-start");
    let before = files(&folders.path(""));
    for (flags, decision, directory) in [
        ("--name renamed --data-dir a.quorate", "resume", "a.quorate"),
        ("--force-new-cluster", "force", "a.quorate"),
        ("--data-dir permitted", "bootstrap", "permitted"),
        ("--data-dir new", "join", "new"),
        ("--data-dir new --proxy on", "proxy", "new"),
        ("--data-dir restored", "restore", "restored"),
        ("--key-file missing", "refuse", "a.quorate"),
    ] {
        let printed = dry_run(&mut folders.command('a', flags), decision);
        let path = folders
            .path("a")
            .canonicalize()
            .expect("a folder")
            .join(directory);
        assert!(
            printed.contains(&format!("data directory: {}\n", path.display())),
            "{printed}"
        );
    }
    assert!(files(&folders.path("")) == before, "files have changed");
}

#[test]
fn doctor_reports_that_a_restart_would_be_refused() {
    let mut folders = Folders::with_data("a");
    folders.shell("echo replaces-cluster: abc >>a/quorate.yaml");
    folders.wait_for_output(
        "a",
        "doctor",
        "could not start again: it belongs to cluster",
    );
}
