//! Tests of imported permissions that only etcd can create. tests/interop/etcd/permissions.py
//! compares access decisions with etcd's.

use std::fs;
use std::sync::Arc;

use quorate_backup::etcd::bcrypt_hash;
use quorate_core::store::{Auth, AuthEdit, Grant, Role, User};

use super::format::{encode, sample};
use super::{Ctl, on};
use crate::support::process::Process;

/// Serves the keys `/a/_b` and `/c`, and the user `app` with these grants, as an earlier release
/// converted them.
fn serve(ctl: &Ctl, grants: Vec<Grant>) -> Process {
    let mut edits = vec![
        AuthEdit::Enabled(true),
        AuthEdit::Role("app".into(), Some(Role::default())),
        AuthEdit::Grants("app".into(), grants),
    ];
    let password = bcrypt_hash(b"pw").expect("a hash");
    edits.extend(["root", "app"].map(|name| {
        let (password, roles) = (password.clone(), Some(vec![name.to_owned()]));
        AuthEdit::User(name.into(), Some(User { password, roles }))
    }));
    let auth = Arc::<Auth>::default().edited(&edits).backup_records();
    let records = [&sample()[..4], &auth].concat();
    fs::write(ctl.path("backup"), encode(records)).expect("written");
    ctl.run("snapshot restore backup --data-dir=data");
    ctl.serve("data")
}

fn may_read(ctl: &Ctl, server: &Process, key: &str) -> bool {
    let line = on(server, &format!("--api=v3 --user=app:pw get {key}"));
    let output = ctl.command(&line).output().expect("quoratectl runs");
    let is_denied = String::from_utf8_lossy(&output.stderr).contains("permission denied");
    assert_ne!(output.status.success(), is_denied, "{output:?}");
    !is_denied
}

#[test]
fn a_stored_grant_that_starts_at_the_empty_key_is_removed() {
    let ctl = Ctl::new();
    let grants = [(&b""[..], &b"\0"[..]), (b"/c", b"")];
    let server = serve(
        &ctl,
        grants
            .map(|(key, end)| Grant::new(key, end, true, true))
            .into(),
    );
    let mut retries = 0;
    while may_read(&ctl, &server, "/a/_b") {
        assert!(retries < 100, "the grant still applies");
        retries += 1;
    }
    assert!(may_read(&ctl, &server, "/c"));
}

#[test]
fn a_range_that_is_listed_twice_is_revoked_and_replaced_as_a_whole() {
    for change in ["revoke-permission app /c", "grant-permission app write /c"] {
        let ctl = Ctl::new();
        let server = serve(&ctl, vec![Grant::new(b"/c", b"", true, false); 2]);
        assert!(may_read(&ctl, &server, "/c"));
        ctl.run(&on(
            &server,
            &format!("--api=v3 --user=root:pw role {change}"),
        ));
        assert!(!may_read(&ctl, &server, "/c"), "{change}");
    }
}
