//! Tests that an import gives no client more access than it had in the source, unless
//! `--allow-wider-access` is set.

use quorate_harness::Wait;
use serde_json::json;

use super::follow::Importer;
use super::{Ctl, keys, on, put, status_as};
use crate::support::files::testdata;
use crate::support::process::{Process, run};
use crate::support::v3::{self, connect, post};
use crate::support::wait::TIMEOUT;

const ROOT: &str = "--username=root:secret";

/// Enables authentication through v3. `user` may read the keys below `/app/`.
async fn enable_auth(server: &Process, user: &str) {
    v3::enable_auth(server.address, user, ["READ", "/app/", "/app0"]).await;
}

/// Enables authentication through v2. Guests may read and write only below `/public/`.
fn enable_v2_auth(ctl: &Ctl, server: &Process) {
    for line in [
        "user add root:secret",
        "role add guest",
        "role grant guest --path=/public/* --readwrite",
        "--api v2 auth enable",
    ] {
        ctl.run(&on(server, line));
    }
}

#[tokio::test]
async fn v3_keys_are_not_exposed_to_the_guests_and_roles_of_an_imported_v2_store() {
    let ctl = Ctl::new();
    let source = ctl.serve("source");
    for key in ["/secret", "/last"] {
        v3::put(&connect(source.address), key, "value").await;
    }
    enable_auth(&source, "alice").await;
    let mut convert = ctl.command("import --only=both --from-data-dir");
    run(convert.arg(testdata("etcd/stopped")));
    ctl.run("snapshot restore etcd.backup --data-dir=target");
    let target = ctl.serve("target");
    let from = format!("--from-v3={} --from-username=root:secret", source.address);
    let import = |flags| on(&target, &format!("{ROOT} import {from} {flags}"));

    for flags in ["--prefix=/secret", "--prefix=/secret --dry-run"] {
        let reason = "clients without credentials could read /secret";
        ctl.fails(&import(flags), reason);
    }
    assert_eq!(keys(target.address, "GET", "/secret").status, 404);

    // Apply the fix that the error message suggests.
    let login = json!({"name": "root", "password": "secret"});
    let (_, session) = post(target.address, "auth/authenticate", &[], login).await;
    let token = [("Authorization", session["token"].as_str().unwrap())];
    let enabled = post(target.address, "auth/enable", &token, json!({})).await;
    assert_eq!(enabled.0, 200);
    ctl.run(&import("--prefix=/secret"));
    assert_eq!(keys(target.address, "GET", "/secret").status, 401);

    // In etcd, alice's pattern applied only to the v2 key of this name.
    ctl.fails(&import("--overwrite"), "the user alice could read /last");
    ctl.run(&import("--overwrite --allow-wider-access"));
}

#[tokio::test]
async fn every_source_needs_a_target_that_is_as_protected() {
    let ctl = Ctl::new();
    let source = ctl.serve("source");
    put(&source, &["/app/key?value=1"]);
    enable_auth(&source, "alice").await;
    ctl.run(&on(&source, &format!("{ROOT} export --to-file=root.json")));
    let export = "--username=alice:secret export /app --to-file=alice.json";
    ctl.run(&on(&source, export));
    let [open, same, other] = ["open", "same", "other"].map(|name| ctl.serve(name));
    enable_auth(&same, "alice").await;
    enable_auth(&other, "bob").await;

    let import_line = |flag, user| {
        let address = source.address;
        format!("import --{flag}={address} --from-username={user}:secret --overwrite --prefix=/app")
    };
    let as_root = [import_line("from", "root"), import_line("from-v3", "root")];
    let as_alice = [
        import_line("from", "alice"),
        import_line("from-v3", "alice") + "/",
    ];
    let files = ["import root.json".into(), "import alice.json".into()];
    for line in [&as_root, &as_alice, &files].into_iter().flatten() {
        let reason = "clients without credentials could read /app/key";
        ctl.fails(&on(&open, line), reason);
        ctl.run(&on(&same, &format!("{ROOT} {line}")));
    }
    for line in &as_root {
        let reason = "the user bob could read /app/key";
        ctl.fails(&on(&other, &format!("{ROOT} {line}")), reason);
    }
    assert_eq!(keys(open.address, "GET", "/app/key").status, 404);
    let found = status_as(&other, "bob:secret", "/v2/keys/app/key").await;
    assert_eq!(found, 404);

    // Without root, the rules are known to be the same only in the same cluster.
    let as_alice = "--username=alice:secret import alice.json";
    ctl.run(&on(&source, as_alice));
    ctl.fails(&on(&same, as_alice), "only root can check");

    for line in as_root.iter().chain(&files) {
        ctl.run(&on(&open, &format!("{line} --allow-wider-access")));
        assert_eq!(keys(open.address, "DELETE", "/app/key").status, 200);
    }
}

#[test]
fn follow_stops_before_the_first_key_that_it_would_expose() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    put(&source, &["/public/key?value=1"]);
    enable_v2_auth(&ctl, &source);
    let from = format!("--from={} --from-username=root:secret", source.address);
    let mut importer = Importer::start(&ctl, &on(&target, &format!("import {from} --follow")));
    let import = &mut importer.process;
    ctl.run(&on(&source, &format!("{ROOT} set /secret 1")));
    let is_copied = || keys(target.address, "GET", "/secret").status == 200;
    let is_decided = || (import.try_wait().unwrap().is_some() || is_copied()).then_some(());
    let decided = Wait::up_to(2 * TIMEOUT).blocking("the import ends", is_decided);
    decided.unwrap();
    import.kill().unwrap();
    assert_eq!(import.wait().unwrap().code(), Some(1));
    importer.wait_for_log("could read /secret");
    assert!(!is_copied());
    assert_eq!(keys(target.address, "GET", "/public/key").status, 200);
}
