//! Tests of how `cert` keeps the directory of `init` up to date.

use std::fs;
use std::process::Command;

use quorate_tls::{PemFile, Verifier, verify_host};
use rustls::pki_types::CertificateDer;

use crate::support::files::files;
use crate::support::harness::Scratch;
use crate::support::programs::{ctl_program, server_program};

const INIT: &str = "ctl init . a=10.0.0.1 b=10.0.0.2 c=10.0.0.3";

/// Turns a new directory into what 0.5.0 would have written.
const AS_IN_0_5_0: &str = "rm -r ca/issued ca/settings.yaml; sed -i '/maintains/d' root/env";

struct Directory(Scratch);

impl Directory {
    fn after(script: &str) -> Self {
        let directory = Self(Scratch::new());
        directory.sh(script);
        directory
    }

    /// Returns both outputs of a script, which must succeed. `ctl` is quoratectl.
    fn sh(&self, script: &str) -> String {
        let output = Command::new("sh")
            .args([
                "-ec",
                &format!("exec 2>&1; ctl() {{ \"$0\" \"$@\"; }}; {script}"),
            ])
            .arg(ctl_program())
            .current_dir(self.0.join(""))
            .output()
            .expect("a shell");
        let text = String::from_utf8(output.stdout).expect("text");
        assert!(output.status.success(), "{script}: {text}");
        text
    }

    fn prints(&self, script: &str, expected: &str) {
        let text = self.sh(script);
        assert!(text.contains(expected), "{script}: {text}");
    }

    fn changes_nothing(&self, script: &str, expected: &str) {
        let before = files(&self.0.join(""));
        self.prints(script, expected);
        assert!(files(&self.0.join("")) == before, "{script}");
    }

    fn has(&self, file: &str, text: &str) -> bool {
        fs::read_to_string(self.0.join(file))
            .expect(file)
            .contains(text)
    }

    fn pem(&self, file: &str) -> PemFile {
        PemFile::read(&self.0.join(file)).expect(file)
    }

    fn chain(&self, file: &str) -> Vec<CertificateDer<'static>> {
        self.pem(file).certificates().expect(file)
    }

    fn covers(&self, file: &str, host: &str) -> bool {
        verify_host(&self.chain(file)[0], host).is_ok()
    }

    fn is_revoked(&self, file: &str) -> bool {
        let verifier = Verifier::new(&self.pem("a/client-ca.crt")).expect("a CA");
        let verifier = verifier.with_crls(Some(&self.pem("a/client-ca.revoked.crl")));
        verifier.expect("lists").has_revoked(&self.chain(file))
    }
}

#[test]
fn certificates_follow_the_configuration_and_the_options() {
    let init = format!("{INIT} --hosts LB.test,fd00::0:1 --lifetime 10d --metrics-port 2381");
    let directory = Directory::after(&init);
    directory.changes_nothing(&init, "Nothing has changed");
    directory.sh("ctl cert add . d=10.0.0.4");
    assert!(directory.covers("d/server.crt", "lb.test"));
    assert!(directory.has("d/quorate.yaml", "metrics-urls: http://10.0.0.4:2381"));
    assert_eq!(directory.sh("ctl cert list . | grep -c ' 9 '"), "9\n");

    for command in ["update", "renew"] {
        directory.sh(&format!(
            "sed -i '/^advertise/s|$|,https://{command}.test:1|' a/quorate.yaml
             rm b/*.crt c/peer.key root/*; ctl cert {command} ."
        ));
        assert!(directory.covers("a/server.crt", &format!("{command}.test")));
        assert_eq!(directory.sh("ls b/* c/* root/* | wc -l"), "20\n");
        let key = directory.pem("c/peer.key");
        assert!(directory.pem("c/peer.crt").with_key(&key).is_ok());
        directory.changes_nothing("ctl cert update .", "Nothing has changed");
    }
    directory.prints("ctl cert update . --hosts ''", "./d: server.crt\n");
    assert!(!directory.covers("d/server.crt", "lb.test"));
}

#[test]
fn a_replacement_reaches_all_lists_and_keeps_the_operators_edits() {
    for origin in [":", AS_IN_0_5_0] {
        let directory = Directory::after(&format!("{INIT}; ctl cert add . app; {origin}"));
        directory.sh("echo '# mine' | tee -a a/quorate.yaml root/env
             sed -i '/^export ETCDCTL_ENDPOINTS/s|=.*|=https://lb.test|' app/env
             ctl init .other x=h; cat .other/x/client-ca.crt >>a/client-ca.crt
             rm -r c; ctl cert add . d=10.0.0.4");
        for file in ["a/quorate.yaml", "root/env"] {
            assert!(directory.has(file, "10.0.0.4") && !directory.has(file, "10.0.0.3"));
            assert!(directory.has(file, "# mine"));
        }
        assert!(directory.has("app/env", "=https://lb.test\n"));
        directory.changes_nothing("ctl cert update .", "app/env keeps its edited");
        directory.sh("ctl cert new-ca .");
        assert_eq!(directory.chain("a/client-ca.crt").len(), 3);
    }
}

#[test]
fn the_first_members_wait_neither_for_an_added_one_nor_for_a_standby() {
    let directory = Directory::after(&format!("{INIT}; ctl cert add . d=10.0.0.4"));
    directory.prints("ctl cert add . s=10.0.1.1 --standby", ":2380 --learner\n");
    assert!(!directory.has("a/quorate.yaml", "d="));
    directory.sh("ctl cert update .");
    assert!(directory.has("a/quorate.yaml", "d=") && !directory.has("a/quorate.yaml", "s="));
    directory.changes_nothing("! ctl cert update . --standby a,b,c,d,s", "every member");
}

#[test]
fn an_unusable_configuration_drops_no_member_and_prevents_no_renewal() {
    let directory = Directory::after(&format!("{INIT}; echo '[' >>c/quorate.yaml"));
    directory.changes_nothing("! ctl cert update . --hosts h", "c/quorate.yaml");
    directory.prints("ctl cert renew .", "Warning: ./c/quorate.yaml");
    assert!(directory.has("a/quorate.yaml", "c=") && directory.covers("c/peer.crt", "10.0.0.3"));
}

#[test]
fn a_revocation_covers_every_certificate_of_a_key_during_a_change_of_ca() {
    let directory = Directory::after(&format!("{INIT}; {AS_IN_0_5_0}"));
    directory.sh("cp -r root .first; ctl cert new-ca .; ctl cert add . early");
    // The members may not trust the new CA yet.
    let issuers = "ctl cert list . | grep client.crt | grep -o '[^ ]*$' | sort -u | wc -l";
    assert_eq!(directory.sh(issuers), "1\n");
    directory.sh("ctl cert renew .; cp -r root .second");
    directory.changes_nothing("! ctl cert revoke . root typo", "no certificate of");
    directory.changes_nothing("! ctl cert revoke . a/client-ca.crt", "not the certificate");
    directory.prints("ctl cert revoke . root", "Revoked 2 certificates");
    directory.sh("! cmp root/client.key .first/client.key");
    assert!(
        directory.is_revoked(".first/client.crt") && directory.is_revoked(".second/client.crt")
    );
    assert!(!directory.is_revoked("root/client.crt") && !directory.is_revoked("early/client.crt"));
    directory.changes_nothing("ctl cert update .", "Nothing has changed");

    directory.sh("mv early .early; ctl cert revoke . .early/client.crt; ctl cert drop-old-ca .");
    assert!(
        directory.is_revoked(".early/client.crt") && directory.is_revoked(".second/client.crt")
    );
}

#[test]
fn only_a_public_address_or_a_flag_makes_a_member_listen_everywhere() {
    for (arguments, listen) in [
        ("a=192.0.2.1", "0.0.0.0"),
        ("a=2001:db8::1", "0.0.0.0"),
        ("a=10.0.0.1 --listen-all", "0.0.0.0"),
        ("a=10.0.0.1", "10.0.0.1"),
        ("a=100.64.0.1", "100.64.0.1"),
        ("a=fd00::1", "[fd00::1]"),
    ] {
        let line = format!("listen-peer-urls: https://{listen}:2380");
        assert!(Directory::after(&format!("ctl init . {arguments}")).has("a/quorate.yaml", &line));
    }
}

#[test]
fn an_argument_that_was_meant_otherwise_gets_a_warning_or_an_error() {
    for (script, text) in [
        ("ctl init a=h b=g", "is taken as the directory"),
        ("ctl init . 10.0.0.1=a", "did you mean a=10.0.0.1"),
        ("ctl init . a=h:2380", "2380 for clients"),
        ("ctl init . a=localhost b=h", "cannot reach a"),
        ("ctl init . a=h; ctl cert add . 10.0.0.4", "a user's name"),
        ("! ctl init . a=h --lifetime 3650", "with a unit"),
        ("! ctl init . a=h --hosts lb:2379", "without a scheme"),
        ("! ctl init . a=h --metrics-port 2380", "used twice"),
    ] {
        Directory(Scratch::new()).prints(script, text);
    }
}

#[test]
fn a_revocation_reaches_the_connections_of_a_dropped_ca_and_is_not_undone() {
    let directory = Directory::after(&format!("{INIT}; ctl cert add . app; cp -r root .old"));
    directory.sh(
        "for step in new-ca renew drop-old-ca; do ctl cert $step .; done
         ctl cert revoke . app; cp a/client-ca.revoked.crl .stale",
    );
    assert!(!directory.is_revoked(".old/client.crt"));
    // As if the command had been killed after its first file.
    directory.sh("cp root/client.crt ca/revoked/first.crt; ctl cert update .");
    assert!(directory.is_revoked(".old/client.crt"));

    let [missing, stale, current] =
        [None, Some(".stale"), Some("a/client-ca.revoked.crl")].map(|list| {
            let verifier = Verifier::new(&directory.pem("a/client-ca.crt")).expect("a CA");
            verifier
                .with_crls(list.map(|it| directory.pem(it)).as_ref())
                .expect("lists")
        });
    assert!(current.keeps_revocations_of(&stale).is_ok());
    assert!(stale.keeps_revocations_of(&current).is_err());
    assert!(missing.keeps_revocations_of(&current).is_err());
}

#[test]
fn members_whose_folders_have_moved_stay_listed() {
    let directory = Directory::after(&format!("{INIT}; mv b .b; mv c .c"));
    for command in ["add . app", "renew .", "new-ca ."] {
        directory.prints(&format!("ctl cert {command}"), "no folder: b c");
        assert!(directory.has("a/quorate.yaml", "c=") && directory.has("root/env", "10.0.0.2"));
    }
    directory.changes_nothing("! ctl cert update .", "no folder: b c");
    directory.prints("mv .b b; ctl cert update .", "dropping c");
    directory.sh("rm -r b; ctl cert revoke . b");
    assert!(!directory.has("a/quorate.yaml", "b="));
}

#[test]
fn the_script_and_the_access_file_keep_the_operators_edits() {
    let directory = Directory::after(&format!("{INIT}; ctl cert add . deploy"));
    directory.sh("echo '# mine' | tee -a deploy.sh access.yaml");
    directory.changes_nothing(INIT, "Nothing has changed");
    directory.changes_nothing("! ctl cert add . deploy.sh", "invalid name");
    // As in a directory of 0.6.0, whose cluster has users that no file describes.
    directory.sh("rm deploy.sh access.yaml; ctl cert update .; test ! -e access.yaml");
    directory.prints("./deploy.sh --help", "--first-start");
}

#[test]
fn the_script_hands_out_each_permit_once() {
    // This `ssh` logs its arguments, and fails if they match the pattern in `$FAIL`.
    const SSH: &str = r#"mkdir .bin; cat >.bin/ssh <<'END'; chmod +x .bin/ssh
#!/bin/sh
cat >/dev/null; echo $* >>.log
case $* in $FAIL) exit 1 ;; esac
END"#;
    let directory = Directory::after(&format!("{INIT}; {SSH}"));
    let fails = |pattern: &str, arguments: &str, error: &str| {
        let script = format!("! FAIL='{pattern}' PATH=$PWD/.bin:$PATH ./deploy.sh {arguments}");
        directory.prints(&script, error);
    };
    let permits = || directory.sh("sed -n 's/ .*touch .*first-start.*//p' .log | xargs");

    fails("c true", "--first-start", "cannot log in with: ssh c");
    fails("c test ! -d*", "--first-start", "c has files");
    fails("c systemctl cat*", "--first-start", "would not read");
    fails("b *", "", "cannot copy the folder of b");
    for arguments in ["typo", "--clear root", "--join ../a"] {
        fails("", arguments, "has no folder of a member");
    }
    assert_eq!(permits(), "\n");

    // The permit may have arrived although the command has failed.
    fails("b install*", "--first-start", "first-start on b");
    directory.sh(INIT);
    fails("", "--first-start", "has had its first start");
    fails("", "--first-start", "b may lack its permit");
    assert_eq!(permits(), "a b c\n");
}

#[test]
fn the_script_acts_only_on_the_right_machine_and_a_usable_file() {
    // The machine NAME has the configuration `.NAME`. The cluster's responses are in files too.
    const PROGRAMS: &str = r#"mkdir .bin; touch .log .members .status
cat >.bin/ssh <<'END'
#!/bin/sh
case $2 in
*'cat /etc/quorate/quorate.yaml') cat .$1 2>/dev/null || true ;;
*) cat >/dev/null; echo $* >>.log ;;
esac
END
cat >.bin/quoratectl <<'END'
#!/bin/sh
case $* in
*'member list') cat .members ;;
*status) cat .status ;;
*'endpoint health') test -s .status ;;
*) echo $* >>.log ;;
esac
END
# The group of the service need not exist here.
printf '#!/bin/sh\n' >.bin/tar
chmod +x .bin/*"#;
    let (standby, server) = ("ctl cert add . d=10.0.1.1 --standby", server_program());
    let setup = format!("{INIT}; {standby}; {PROGRAMS}; ln -s '{server}' .bin/quorate");
    let directory = Directory::after(&setup);
    let run = |script: &str| directory.sh(&format!(": >.log; PATH=$PWD/.bin:$PATH; {script}"));
    let logs = |script: &str, call: &str| run(&format!("{script}; grep -e '{call}' .log"));
    let refuses = |arguments: &str, error: &str| {
        let output = run(&format!("./deploy.sh {arguments} && exit 1; cat .log"));
        assert!(output.contains(error), "{arguments}: {output}");
        assert!(!output.contains("tar -C") && !output.contains("mktemp"));
    };

    logs("ln -s ../deploy.sh .bin/link; .bin/link", "^c mkdir");
    directory.prints("cp deploy.sh .bin/copy; ! .bin/copy", "has no folder");

    run(r"printf '\357\273\277' | cat - d/quorate.yaml | sed 's/$/\r/' >.y; mv .y d/quorate.yaml");
    logs("./deploy.sh --join d", "member add d .*--learner");
    run("sed s/10.0.1.1/10.0.1.11/ d/quorate.yaml >.d");
    run("echo '1f, unstarted, , https://10.0.1.11:2380, , true' >.members");
    for option in ["--join", "--replace"] {
        let update = "member update 1f --peer-urls https://10.0.1.1:2380";
        logs(&format!("./deploy.sh {option} d"), update);
    }

    run("cp b/quorate.yaml .c");
    for arguments in ["c", "--clear c", "--replace c"] {
        refuses(arguments, "reaches the machine of b");
    }
    for (line, error) in [
        ("quota-backend-byte: 1", "b/quorate.yaml: unknown key"),
        ("election-timeout: never", "expected a number"),
    ] {
        run(&format!(
            "cp .c b/quorate.yaml; echo {line} >>b/quorate.yaml"
        ));
        refuses("b", error);
    }

    run("echo 'a  2e  follower' >.status");
    run("echo '2e, started, a, https://10.0.0.1:2380, , false' >.members");
    refuses("--clear a", "a is serving");
    refuses("--replace a", "a is running");
    let output = run("./deploy.sh --join a; cat .log");
    assert_eq!(output, "a has joined already.\n");
}

#[test]
fn init_finishes_an_interrupted_run() {
    for missing in [
        "ca/* a b c root",
        "ca/issued a/*.crt a/*.key b c root/*.crt",
    ] {
        let directory = Directory::after(&format!("{INIT}; rm -r {missing}"));
        directory.changes_nothing("! ctl cert update .", "Error");
        directory.sh(INIT);
        assert!(
            directory.has("a/quorate.yaml", "c=") && directory.covers("c/peer.crt", "10.0.0.3")
        );
    }
}

#[test]
fn no_command_claims_to_have_handled_a_certificate_from_another_ca() {
    let script = format!("{INIT}; ctl init .other a=10.0.0.1; cp .other/a/server.* a");
    let directory = Directory::after(&script);
    directory.prints(
        "ctl cert update . --hosts lb.test",
        "another CA, and lacks lb.test",
    );
    directory.changes_nothing("! ctl cert revoke . a", "revoke it there");
    directory.prints("ctl cert renew .", "was from another CA");
}

#[test]
fn a_command_fails_if_a_member_would_not_read_its_files() {
    for (edit, command, setting) in [
        (
            "$a client-crl-file: own.crl",
            "revoke . root",
            "client-crl-file",
        ),
        (
            "$a Client-CRL-File: my-client-ca.revoked.crl",
            "revoke . root",
            "client-crl-file",
        ),
        (
            "$a\\  crl-file: /pki/peer-ca.revoked.crl",
            "revoke . a",
            "peer-crl-file",
        ),
        (
            "s,client-ca.crt,/pki/ca.crt,",
            "revoke . root",
            "trusted-ca-file",
        ),
        ("s,peer.key,/pki/peer.key,", "revoke . b", "peer-key-file"),
        ("s,server.crt,/pki/server.crt,", "renew .", "cert-file"),
        (
            "s,server.crt,own.crt,",
            "update . --hosts lb.test",
            "cert-file",
        ),
    ] {
        let directory = Directory::after(&format!("{INIT}; sed -i '{edit}' b/quorate.yaml"));
        directory.sh("ctl cert update .; ctl cert add . app");
        let problem = format!("b/quorate.yaml: {setting} names");
        directory.changes_nothing(&format!("! ctl cert {command}"), &problem);
    }
    let edit = "sed -i s,peer-ca.crt,/pki/ca.crt, b/quorate.yaml";
    Directory::after(&format!("{INIT}; {edit}")).prints("! ctl cert new-ca .", "/pki/ca.crt");
}

#[test]
fn a_configuration_may_name_the_place_where_its_folder_is_installed() {
    let directory = Directory::after(INIT);
    directory.sh("sed -i 's,-file: ,&/opt/quorate/,' a/quorate.yaml
         sed -i 's,cert-file: ,&/etc/quorate/,' b/quorate.yaml
         for step in new-ca renew drop-old-ca; do ctl cert $step .; done");
    directory.prints("ctl cert revoke . a b", "Revoked");
}

#[test]
fn a_configuration_is_read_however_it_was_saved() {
    for convert in [
        "sed 's/^initial-cluster:/Initial-Cluster:/; s/^name:/NAME:/'",
        "sed '1s/^/\\xef\\xbb\\xbf/; s/$/\\r/'",
        "iconv -t UTF-16",
    ] {
        let directory = Directory::after(INIT);
        directory.sh(&format!(
            "{convert} a/quorate.yaml >.new; mv .new a/quorate.yaml"
        ));
        directory.changes_nothing("ctl cert update .", "Nothing has changed");
        directory.sh(
            "sed -i '/^initial-cluster:/!s/10.0.0.3/10.0.0.9/' c/quorate.yaml
             ctl cert update . --standby a",
        );
        assert!(directory.has("a/quorate.yaml", "c=https://10.0.0.9"));
        assert!(!directory.has("a/quorate.yaml", "10.0.0.3"));
        directory.sh("ctl cert update . --standby ''");
        assert!(!directory.has("a/quorate.yaml", "standby"));
    }
}

#[test]
fn a_restore_refuses_settings_with_which_the_member_would_serve_something_else() {
    for (line, problem) in [
        ("data-dir: data", "pass --data-dir"),
        ("force-new-cluster: true", "alone"),
    ] {
        let directory = Directory::after(&format!("{INIT}; echo {line} >>a/quorate.yaml"));
        directory.changes_nothing(
            "! ctl snapshot restore x --config-file a/quorate.yaml",
            problem,
        );
    }
}
