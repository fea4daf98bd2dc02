//! Tests of a revocation and a restore on running members. `tests/life` follows the whole manual.

use super::folders::Folders;

#[test]
fn a_revoked_member_loses_its_links_until_it_has_its_new_keys() {
    let mut folders = Folders::with_data("abc");
    folders.shell("cp -r c ../leaked; rm -r ../leaked/c.quorate; mkdir ../admin");
    folders.shell("cp -r ca root ../admin; cp -r ../leaked ../admin/c");
    folders.ok("a", "cert revoke ../admin c");
    folders.shell("cp ../admin/c/*.crl a; cp ../admin/c/*.crl b");
    for name in ['a', 'b'] {
        let has_closed = |it: &mut Folders| it.log(name).find("its certificate is revoked");
        folders.until("the end of the link", has_closed);
    }
    folders.wait_for_output("ab", "status", "2 of 3 members are healthy");
    folders.shell("cp ../admin/c/*.cr[lt] ../admin/c/*.key c");
    folders.expect_data("c");
}

#[test]
fn a_restore_follows_the_configuration_and_overwrites_no_data() {
    let mut folders = Folders::with_data("abc");
    folders.ok("a", "snapshot save ../saved");
    folders.kill("abc");
    let restore = |name| format!("snapshot restore ../saved --config-file {name}/quorate.yaml");
    let refusal = |folders: &Folders, name| {
        let output = folders.ctl("a", &restore(name));
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).expect("text")
    };
    assert!(refusal(&folders, 'a').contains("never overwrites"));

    folders.shell("rm -r */*.quorate");
    folders.ok("a", "cert update . --standby c");
    assert!(refusal(&folders, 'c').contains("is a standby"));
    // A deployment to a new machine puts the permit there.
    folders.shell("mkdir a/a.quorate; touch a/a.quorate/first-start");
    for name in ['a', 'b'] {
        assert!(folders.ok("a", &restore(name)).contains("each of a, b is"));
    }
    folders.start("ab", "");
    folders.expect_data("ab");
    folders.shell("test ! -e a/a.quorate/first-start");
}
