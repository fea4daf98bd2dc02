//! Tests of `quoratectl access`. `tests/interop/etcd/access.py` tries random files, also on etcd.

use std::fs;

use super::{Ctl, with_server};
use crate::support::assert_contains;
use crate::support::harness::Scratch;

const DRIFT: i32 = 9;

const FILE: &str = "\
authentication: true
roles:
  - name: app
    permissions:
      - {access: readwrite, prefix: /app/}
users:
  - {name: root, roles: [root], password-file: root.txt}
  - {name: ops, roles: [root], password-file: root.txt}
  - {name: app, roles: [app]}
limits:
  - {prefix: /app/, bytes: 1MiB}
";

/// Writes a file beside `root.txt`, which has the password `pw`, and returns the command for it.
fn apply(scratch: &Scratch, contents: impl AsRef<[u8]>) -> String {
    let path = scratch.join("access.yaml");
    fs::write(scratch.join("root.txt"), "\u{feff}pw\r\n").expect("a directory");
    fs::write(&path, contents).expect("a directory");
    format!("access apply {}", path.display())
}

async fn set_up(ctl: &Ctl, scratch: &Scratch) {
    ctl.ok(&format!("{} -y", apply(scratch, FILE))).await;
}

#[tokio::test]
async fn it_asks_first_and_a_second_run_changes_nothing_however_the_file_is_saved() {
    let ((_server, ctl), scratch) = (with_server(&[]).await, Scratch::new());
    let command = apply(&scratch, FILE);
    ctl.rejects(&command, "nothing was changed").await;
    let drift = ctl.exits(&format!("{command} --dry-run"), DRIFT).await;
    assert_contains(&drift.stdout, "+ role app: readwrite prefix /app/");
    assert_eq!(ctl.ok("user list").await, "");
    set_up(&ctl, &scratch).await;
    let status = ctl.ok("--user root:pw auth status").await;
    let windows = format!("\u{feff}{}", FILE.replace('\n', "\r\n"));
    let utf_16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
    let export = ctl.ok("--user root:pw access export").await;
    assert!(!export.contains("password"), "{export}");
    for contents in [FILE.into(), windows.into(), utf_16, export.into()] {
        let command = format!("--user root:pw {} --prune", apply(&scratch, contents));
        assert_eq!(ctl.ok(&command).await, "No changes.\n");
    }
    assert_eq!(ctl.ok("--user root:pw auth status").await, status);
}

#[tokio::test]
async fn it_deletes_only_with_prune_and_locks_no_one_out() {
    let ((_server, ctl), scratch) = (with_server(&[]).await, Scratch::new());
    let without_passwords = apply(&scratch, FILE.replace(", password-file: root.txt", ""));
    ctl.rejects(&without_passwords, "could lock you out").await;
    set_up(&ctl, &scratch).await;
    ctl.rejects("access export", "needs a user with the root role")
        .await;
    fs::write(scratch.join("hash"), "$argon2id$v=19$").expect("a directory");
    let as_ops = |text: &str, flags| format!("--user ops:pw {} -y{flags}", apply(&scratch, text));
    for (text, flags, expected) in [
        (
            "users: [{name: root, roles: [root]}]",
            " --prune",
            "lock you out",
        ),
        ("users: [{name: ops}]", "", "lock you out"),
        ("users: [{name: root}]", "", "the user root must exist"),
        ("users: [{name: app, roles: [ap]}]", "", "is not declared"),
        ("authentication: false", "", "needs --prune"),
        ("limits: [{user: ops, calls-per-second: 1}]", "", "exempt"),
        (
            "users: [{name: app, password-file: hash}]",
            "",
            "not its hash",
        ),
    ] {
        ctl.rejects(&as_ops(text, flags), expected).await;
    }
    let kept = ctl.ok(&as_ops("roles: []\nlimits: []", "")).await;
    assert_contains(&kept, "role app is not in the file");
    assert_contains(&kept, "No changes.");
    ctl.ok(&as_ops("roles: []\nlimits: []", " --prune")).await;
    assert_eq!(ctl.ok("--user ops:pw role list").await, "");
    assert_eq!(ctl.ok("--user ops:pw limit list").await, "No rules.\n");
}

#[tokio::test]
async fn it_sets_the_callers_password_and_that_of_a_user_who_had_none() {
    let ((_server, ctl), scratch) = (with_server(&[]).await, Scratch::new());
    set_up(&ctl, &scratch).await;
    fs::write(scratch.join("new.txt"), "new").expect("a directory");
    let text = FILE.replace("root.txt", "new.txt").replace("1MiB", "2MiB");
    let text = text.replace("[app]}", "[app], password-file: new.txt}");
    let command = format!("--user root:pw {} -y", apply(&scratch, text));
    assert_contains(&ctl.ok(&command).await, "/app/: 2MiB (was 1MiB)");
    ctl.ok("--user app:new put /app/a b").await;
    assert_contains(&ctl.ok("--user root:new access export").await, "2MiB");
}

#[tokio::test]
async fn it_narrows_a_v2_pattern() {
    let ((_server, ctl), scratch) = (with_server(&[]).await, Scratch::new());
    ctl.ok("--api v2 role add app").await;
    for path in ["/app/*", "/other"] {
        let grant = format!("--api v2 role grant app --readwrite --path {path}");
        ctl.ok(&grant).await;
    }
    let text = "roles: [{name: app, permissions: [{access: read, prefix: /app/}]}]";
    let command = apply(&scratch, text);
    ctl.ok(&format!("{command} -y")).await;
    ctl.ok(&format!("{command} --dry-run")).await;
    let export = ctl.json("access export").await;
    let expected = serde_json::json!([{ "access": "read", "prefix": "/app/" }]);
    assert_eq!(export["roles"][0]["permissions"], expected);
}
