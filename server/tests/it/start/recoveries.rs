//! Tests of the recovery flags, on clusters that have been through an emergency.

use super::folders::Folders;
use crate::support::cluster::free_port;

/// a has replaced the cluster of a, b and c. Returns the flags with which it still runs.
fn after_emergency() -> (Folders, String) {
    let mut folders = Folders::with_data("abc");
    let flags = folders.emergency_flags("a");
    folders.start("a", &flags);
    folders.wait_for_failure("b");
    folders.wait_for_failure("c");
    folders.expect_data("a");
    (folders, flags)
}

#[test]
fn a_copy_of_a_forced_member_never_joins_its_cluster() {
    let (mut folders, flags) = after_emergency();
    folders.rejoin('b', "a", "");
    folders.kill("a");
    folders.shell("cp -a a/a.quorate a/copy");
    let (clients, peers) = (free_port(), free_port());
    let copy = format!(
        "--data-dir copy --listen-client-urls https://{clients} --listen-peer-urls https://{peers}"
    );
    let forced_copy = format!("{copy} --force-new-cluster");
    folders.refuses('a', &forced_copy, "keep the flag and delete");
    folders.refuses('a', &copy, "it is a copy of");

    folders.start("a", &flags);
    folders.expect_data("ab");
    // Only the running original gives away a copy from 0.5.0, or from another machine.
    folders.shell("rm a/copy/last-start");
    folders.expect_refusal(
        &mut folders.command('a', &copy),
        "a/copy",
        "it is a copy of",
    );
    folders.clients.insert('r', clients);
    folders.spawn('r', &mut folders.command('a', &forced_copy));
    folders.expect_data("r");
    folders.ok("r", "del /kept");
    folders.expect_data("ab");
}

#[test]
fn leftover_flags_change_nothing_but_a_second_emergency_takes_effect() {
    let (mut folders, flags) = after_emergency();
    folders.rejoin('b', "a", &flags);
    let second = folders.emergency_flags("a");
    folders.kill("ab");
    folders.shell("cp -a a/a.quorate a/new-disk; rm -r a/a.quorate");
    let moved = "--name renamed --data-dir new-disk";
    folders.start("a", &format!("{flags} {moved}"));
    folders.start("b", &flags);
    folders.expect_data("ab");
    assert_eq!(
        ["a", "b"].map(|it| folders.emergency_flags(it)),
        [&*second; 2]
    );

    folders.start("a", &format!("{second} {moved}"));
    folders.expect_data("a");
    assert_ne!(folders.emergency_flags("a"), second);
    folders.wait_for_failure("b");
}

#[test]
fn a_replaced_member_does_not_bootstrap_once_its_data_is_moved_away() {
    let mut folders = Folders::with_data("ab");
    // As in a first site, the file lists none of the standby's members.
    folders.edit("b", &format!("a=https://{},", folders.peers[&'a']), "");
    folders.start("a", &folders.emergency_flags("a"));
    folders.wait_for_failure("b");
    folders.edit("b", "state: existing", "state: new");
    for step in [
        "mv b/b.quorate b/b.old",
        "mkdir b/old; mv b/b.old b/old/b.quorate",
    ] {
        folders.shell(step);
        folders.refuses('b', "", "whose cluster was replaced");
    }
    folders.expect_data("a");
    folders.edit("b", "state: new", "state: existing");
    folders.edit("b", "b=", &format!("a=https://{},b=", folders.peers[&'a']));
    folders.rejoin('b', "a", "");
}

#[test]
fn recovery_flags_refuse_a_wrong_or_missing_directory() {
    let mut folders = Folders::with_data("a");
    let emergency = folders.emergency_flags("a");
    let id_alone = emergency.trim_start_matches("--force-new-cluster");
    folders.kill("a");
    let joined = format!("{emergency} --initial-cluster-state existing");
    for flags in [
        &emergency,
        id_alone,
        &joined,
        "--force-new-cluster --bump-revision 9",
    ] {
        folders.refuses('a', &format!("--data-dir typo {flags}"), "holds no data");
    }
    folders.refuses('a', id_alone, "Add --force-new-cluster");
    for flags in [
        "--replaces-cluster 1",
        "--force-new-cluster --replaces-cluster 1",
    ] {
        folders.refuses('a', flags, "but --replaces-cluster names 1");
    }
}

#[test]
fn of_survivors_that_are_forced_together_or_in_turn_only_one_serves() {
    let mut folders = Folders::with_data("abc");
    let flags = folders.emergency_flags("a");
    folders.kill("abc");
    folders.start("ab", &flags);
    let refused = folders.wait_for_failure("ab");
    assert!(
        folders
            .log(refused)
            .contains("already serves a forced cluster")
    );
    folders.expect_data(&"ab".replace(refused, ""));
    folders.start("c", "--force-new-cluster");
    folders.wait_for_failure("c");
    assert!(folders.log('c').contains("already serves a forced cluster"));

    // Their supervisors keep trying, also while the survivor restarts.
    folders.kill(&"ab".replace(refused, ""));
    folders.refuses(refused, &flags, "has replaced");
    folders.refuses('c', "--force-new-cluster", "has replaced");
}

#[test]
fn a_refused_member_is_not_forced_when_one_of_the_majority_restarts() {
    let mut folders = Folders::with_data("abc");
    folders.kill("a");
    folders.wait_for_output("bc", "put /late yes", "OK");
    folders.wait_for_output("c", "get /late", "yes");
    folders.refuses('a', "--force-new-cluster", "a majority of cluster");
    folders.kill("b");
    folders.refuses('a', "--force-new-cluster", "writes that this one lacks");
}

#[test]
fn a_member_is_not_forced_beside_its_majority_but_a_copy_is_and_stops_none() {
    let mut folders = Folders::with_data("abcde");
    folders.kill("ab");
    folders.refuses('a', "--force-new-cluster", "a majority of cluster");

    // The others dial the copy, because it listens at the URL of another member.
    folders.shell("cp -a a/a.quorate a/copy");
    let url = format!("https://{}", folders.peers[&'b']);
    let copy = format!("--data-dir copy --listen-peer-urls {url} --force-new-cluster");
    folders.start("a", &copy);
    folders.expect_data("a");
    for name in "cde".chars() {
        folders.wait_for_log(name, "cluster ID mismatch");
    }
    folders.wait_for_output("a", "doctor", "the old cluster still runs");
    folders.expect_data("cde");
}

#[test]
fn a_majority_that_returns_stops_also_after_a_second_recovery() {
    let mut folders = Folders::with_data("abcde");
    folders.kill("abcde");
    folders.start("a", "--force-new-cluster");
    folders.expect_data("a");
    folders.start("b", "");
    folders.wait_for_failure("b");
    folders.shell("rm b/b.quorate/replaced");
    folders.refuses('b', "", "has replaced this member's cluster");

    folders.rejoin('b', "a", "");
    let second = folders.emergency_flags("a");
    folders.kill("b");
    folders.start("a", &second);
    folders.expect_data("a");
    folders.start("cde", "");
    for name in ["c", "d", "e"] {
        folders.wait_for_failure(name);
    }
    folders.expect_data("a");
}

/// a and b were forced while the other was down. Only b runs.
fn two_survivors() -> Folders {
    let mut folders = Folders::with_data("abc");
    for name in ["a", "b"] {
        folders.kill("abc");
        folders.start(name, "--force-new-cluster");
        folders.expect_data(name);
        folders.ok(name, &format!("put /from {name}"));
    }
    folders
}

#[test]
fn of_two_survivors_that_meet_later_one_stops_and_keeps_its_data() {
    let mut folders = two_survivors();
    folders.start("a", "--force-new-cluster");
    let stopped = folders.wait_for_failure("ab");
    folders.refuses(stopped, "", "has replaced this member's cluster");
    let (serving, stopped) = ("ab".replace(stopped, ""), stopped.to_string());
    folders.expect_data(&serving);

    let back = folders.emergency_flags(&serving);
    folders.kill(&serving);
    folders.start(&stopped, &back);
    folders.expect_data(&stopped);
    assert_eq!(
        folders.ok(&stopped, "get /from"),
        format!("/from\n{stopped}\n")
    );
    folders.start(&serving, "");
    folders.wait_for_failure(&serving);
    folders.expect_data(&stopped);
}

#[test]
fn a_lone_survivor_yields_to_a_regrown_cluster() {
    let mut folders = two_survivors();
    folders.rejoin('c', "b", "");
    folders.start("a", "");
    assert_eq!(folders.wait_for_failure("abc"), 'a');
    folders.expect_data("bc");
}

#[test]
fn an_id_that_can_have_no_effect_is_refused() {
    let (mut folders, flags) = after_emergency();
    folders.ok("a", "snapshot save backup");
    folders.kill("a");
    folders.refuses(
        'a',
        "--replaces-cluster 1",
        "but --replaces-cluster names 1",
    );
    folders.ok("a", "snapshot restore backup --data-dir a/restored");
    for flags in [&flags, flags.trim_start_matches("--force-new-cluster")] {
        let flags = format!("--data-dir restored {flags}");
        folders.refuses('a', &flags, "no effect on restored");
    }
}

#[test]
fn a_second_survivor_is_refused_although_the_first_restarts_at_another_address() {
    let mut folders = Folders::with_data("abc");
    let flags = folders.emergency_flags("a");
    folders.kill("abc");
    let url = format!("https://{}", free_port());
    let moved = format!("--listen-peer-urls {url} --initial-advertise-peer-urls {url}");
    folders.start("a", &format!("{flags} {moved}"));
    folders.expect_data("a");
    folders.kill("a");
    folders.start("b", &format!("{flags} --initial-cluster a={url}"));
    folders.start("a", &moved);
    folders.wait_for_failure("b");
    assert!(folders.log('b').contains("already serves a forced cluster"));
}

#[test]
fn going_back_after_further_recoveries_raises_the_revision() {
    let mut folders = Folders::with_data("ab");
    let flags = folders.emergency_flags("a");
    folders.start("a", &flags);
    folders.wait_for_failure("b");
    for flags in ["", "--force-new-cluster"].repeat(2) {
        folders.start("a", flags);
        folders.expect_data("a");
    }
    let (revision, back) = (
        folders.header("a", "revision"),
        folders.emergency_flags("a"),
    );
    folders.kill("a");
    folders.start("b", &back);
    folders.expect_data("b");
    assert!(folders.header("b", "revision") > revision);
}

#[test]
fn going_back_as_advised_raises_the_revision() {
    // The revision is then ahead of the clock, which alone would keep it rising.
    let (mut folders, _) = after_emergency();
    folders.rejoin('b', "a", "");
    let flags = folders.emergency_flags("a");
    folders.kill("b");
    // A standby that has long been cut off jumps further than a member with recent writes.
    folders.shell("touch -t 202602010000 b/b.quorate/wal/*");
    folders.start("b", &flags);
    folders.wait_for_failure("a");
    folders.expect_data("b");
    let (revision, back) = (
        folders.header("b", "revision"),
        folders.emergency_flags("b"),
    );
    assert!(folders.log('a').contains(&back), "{}", folders.log('a'));

    folders.refuses('a', &back, "already serves a forced cluster");
    folders.kill("b");
    for _ in ["the recovery", "a restart with its flags"] {
        folders.start("a", &back);
        folders.expect_data("a");
        assert!(folders.header("a", "revision") > revision);
    }
}

#[test]
fn doctor_gives_both_choices_if_the_backup_is_ahead_of_the_survivor() {
    let mut folders = Folders::with_data("abc");
    let flags = folders.emergency_flags("a");
    folders.kill("a");
    folders.wait_for_health("bc");
    folders.ok("bc", "put /late write");
    folders.ok("bc", "backup full --to archive");
    folders.kill("bc");
    folders.start("a", "");
    let advice = folders.wait_for_output("a", "--json doctor --from archive", "a ends at");
    for choice in [
        "restore the backup",
        "stops no old member",
        "accept the loss",
        &flags,
    ] {
        assert!(advice.contains(choice), "{advice}");
    }
}
