//! Tests that the configuration from `quoratectl init` bootstraps once.

use std::process::Command;

use super::folders::{Folders, dry_run};

const REFUSAL: &str = "forms a cluster only once";

#[test]
fn members_that_have_lost_their_directories_form_no_empty_cluster() {
    let mut folders = Folders::with_data("abc");
    folders.kill("abc");
    // The permits return with another copy of the original folders.
    folders.shell("rm -r */*.quorate; for m in a b c; do touch $m/first-start; done");
    folders.ok("a", "cert update .");
    for name in ['a', 'b', 'c'] {
        assert!(dry_run(&mut folders.command(name, ""), "join").contains(REFUSAL));
    }
    folders.start("abc", "");
    for name in ['a', 'b', 'c'] {
        folders.until("a join", |it| it.log(name).find("cannot join yet"));
    }
}

#[test]
fn a_service_bootstraps_only_with_a_permit_in_its_data_directory() {
    let mut folders = Folders::init("a");
    let service = |folders: &Folders| {
        let mut service = folders.command('a', "");
        if rustix::process::geteuid().is_root() {
            let member = std::mem::replace(&mut service, Command::new("setpriv"));
            service.arg("--bounding-set=-all");
            service.arg(member.get_program()).args(member.get_args());
        }
        service.env("QUORATE_DEFAULT_DATA_DIR", folders.path("state"));
        service
    };
    folders.shell("chmod 500 a");
    folders.expect_refusal(&mut service(&folders), "", REFUSAL);
    folders.shell("mkdir state; touch state/first-start");
    folders.spawn('a', &mut service(&folders));
    folders.wait_for_health("a");
    folders.kill("a");
    folders.shell("test ! -e state/first-start; rm -r state/*");
    folders.expect_refusal(&mut service(&folders), "", REFUSAL);
    folders.shell("chmod 700 a");
}

#[test]
fn a_replacement_joins_although_its_folder_has_an_unused_permit() {
    let mut folders = Folders::with_data("abc");
    folders.kill("c");
    folders.shell("rm -r c/c.quorate; mv c/first-start.used c/first-start");
    folders.wait_for_health("ab");
    folders.ok("ab", "member replace c");
    folders.start("c", "");
    folders.expect_data("c");
    assert!(!folders.path("c/first-start").exists());
}

#[test]
fn an_update_protects_a_folder_of_an_earlier_release() {
    let mut folders = Folders::init("a");
    folders.shell("rm a/first-start");
    folders.edit("a", "state: existing", "state: new");
    folders.start("a", "");
    folders.wait_for_health("a");
    assert!(folders.ok("a", "cert update .").contains("a: quorate.yaml"));
    folders.start("a", "");
    folders.wait_for_health("a");
    folders.kill("a");
    folders.shell("rm -r a/a.quorate");
    folders.refuses('a', "", REFUSAL);
}
