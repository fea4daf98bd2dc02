//! Tests of quoratectl in a shell that has read the `env` of `quoratectl init`.

use std::process::{Command, Output};

use serde_json::{Value, json};

use super::folders::Folders;
use crate::support::cluster::free_port;
use crate::support::programs::ctl_program;

const JSON_FLAGS: [&str; 3] = ["-w json", "--json", "-o json"];

/// Runs a script as root, with the member `a` as its endpoint, and quoratectl as `$ctl`.
fn shell(folders: &Folders, script: &str) -> Output {
    let address = folders.clients[&'a'];
    Command::new("/bin/sh")
        .env_clear()
        .env("ctl", ctl_program())
        .arg("-ec")
        .arg(format!(
            ". root/env; ETCDCTL_ENDPOINTS=https://{address}; {script}"
        ))
        .current_dir(folders.path(""))
        .output()
        .expect("sh runs")
}

/// Expects only JSON, and returns the last document.
fn json_of(folders: &Folders, script: &str) -> Value {
    let output = shell(folders, script);
    assert!(output.status.success(), "{script}: {output:?}");
    let text = String::from_utf8(output.stdout).expect("text");
    let documents = text
        .lines()
        .map(|it| serde_json::from_str(it).expect(script));
    Vec::from_iter(documents).pop().expect(script)
}

#[test]
fn no_output_flag_changes_the_api() {
    let folders = Folders::with_data("a");
    folders.ok("a", "put foo bar");
    let tree = json_of(&folders, "$ctl --api v3 tree --json");
    let cluster_id = folders.header("a", "cluster_id");
    for flag in JSON_FLAGS {
        for (line, pointer, expected) in [
            ("get foo", "/kvs/0/value", json!("YmFy")),
            ("member list", "/header/cluster_id", json!(cluster_id)),
            ("user get root", "/roles", json!(["root"])),
            ("tree", "", tree.clone()),
            ("snapshot save file", "/format", json!("quorate")),
            ("snapshot save file --hex", "/format", json!("quorate")),
            ("snapshot status file", "/format", json!("quorate")),
            ("ls", "/node/nodes/0/key", json!("/kept")),
            ("auth disable", "/enabled", json!(false)),
            ("auth enable", "/enabled", json!(true)),
            // Enabling it through v2 would have created the role `guest`.
            ("role list", "/roles", json!(["root"])),
        ] {
            for script in [format!("$ctl {line} {flag}"), format!("$ctl {flag} {line}")] {
                let document = json_of(&folders, &script);
                assert_eq!(document.pointer(pointer), Some(&expected), "{script}");
            }
        }
    }
    // A format that only etcdctl has does not bring etcd's file format with it.
    let script = "$ctl snapshot save other -w fields >/dev/null; $ctl snapshot status other --json";
    assert_eq!(json_of(&folders, script)["format"], "quorate");
}

#[test]
fn json_is_printed_where_etcdctl_has_only_text() {
    let folders = Folders::with_data("a");
    for line in [
        "compaction 2",
        "defrag",
        "version",
        "user get root --detail",
        "cluster-health",
        "cert list .",
        "snapshot save --format etcd file",
    ] {
        json_of(&folders, &format!("$ctl {line} -w json"));
    }
    // Its verdict depends on the machine.
    let check = "$ctl check perf --duration 100ms --auto-compact -w json || true";
    assert!(json_of(&folders, check)["passed"].is_boolean());
}

#[test]
fn the_replacement_of_a_permanent_learner_stays_a_learner() {
    let mut folders = Folders::with_data("ab");
    json_of(&folders, "$ctl move-leader a -w json");
    json_of(&folders, "$ctl member demote b -w json");
    folders.kill("b");
    let (old, new) = (folders.peers[&'b'], free_port());
    let replace = format!("$ctl member replace b --peer-urls https://{new} -w json");
    let added = &json_of(&folders, &replace)["added"];
    assert_eq!(added["peerURLs"], json!([format!("https://{new}")]));

    // Until it starts, a member that will be promoted is listed as a voter.
    let list = json_of(&folders, "$ctl --api v2 member list -w json");
    let mut members = list["members"].as_array().expect("a list").iter();
    assert!(members.any(|it| it["id"] == added["id"] && it["isLearner"] == true));

    folders.edit("b", &old.to_string(), &new.to_string());
    folders.start(
        "b",
        "--data-dir=replacement --initial-cluster-state=existing",
    );
    folders.wait_for_output("b", "get /kept --consistency s", "yes");
    folders.wait_for_output(
        "a",
        "member list",
        &format!("{}, true", folders.clients[&'b']),
    );
}
