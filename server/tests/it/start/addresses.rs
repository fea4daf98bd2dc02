//! Tests of members that start at another address.

use super::folders::Folders;
use crate::support::cluster::free_port;

/// Gives a member another peer port, in the configuration files of `informed`.
fn relocate(folders: &mut Folders, name: char, informed: &str) {
    let old = folders.peers.insert(name, free_port()).expect("a member");
    folders.edit(
        informed,
        &old.to_string(),
        &folders.peers[&name].to_string(),
    );
}

#[test]
fn after_a_restore_peers_dial_a_moved_member_at_its_new_address() {
    let mut folders = Folders::with_data("ab");
    folders.ok("a", "snapshot save backup");
    folders.kill("ab");
    for directory in ["a/a.quorate", "b/b.quorate"] {
        folders.shell(&format!("rm -r {directory}"));
        folders.ok(
            "a",
            &format!("snapshot restore backup --data-dir {directory}"),
        );
    }
    relocate(&mut folders, 'b', "b");
    folders.start("ab", "");
    folders.expect_data("ab");

    // From here on, only a's dials can connect the two.
    let members = folders.ok("a", "member list");
    let (id, _) = members
        .lines()
        .find_map(|it| it.split_once(", started, a,"))
        .expect("a member");
    folders.ok(
        "a",
        &format!("member update {id} --peer-urls https://{}", free_port()),
    );
    folders.start("b", "");
    folders.expect_data("ab");
}

#[test]
fn doctor_recognizes_that_all_addresses_have_changed_and_the_manuals_steps_work() {
    let mut folders = Folders::with_data("ab");
    let flags = folders.emergency_flags("a");
    folders.kill("ab");
    relocate(&mut folders, 'a', "ab");
    relocate(&mut folders, 'b', "ab");
    folders.start("ab", "");
    let advice = folders.wait_for_output("ab", "--json doctor", "has the most complete log");
    assert!(advice.contains("#change-all-addresses"), "{advice}");
    assert!(!advice.contains("firewall"), "{advice}");

    folders.kill("ab");
    folders.start("a", &flags);
    folders.expect_data("a");
    folders.rejoin('b', "a", "");
}
