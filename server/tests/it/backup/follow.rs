//! Tests of `import --from-v3 --follow`, with quorate as the source.
//! tests/interop/etcd/migration.py uses etcd.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{ChildStderr, Stdio};

use quorate_harness::Signal;
use quorate_proto as pb;

use super::import_v3::contents;
use super::{Ctl, on};
use crate::support::cluster::Cluster;
use crate::support::process::{Process, spawn};
use crate::support::v3::{
    connect, delete, enable_auth, get, grant, put, put_leased, put_request, revoke,
};

pub(super) struct Importer {
    pub(super) process: quorate_harness::Process,
    stderr: Lines<BufReader<ChildStderr>>,
}

fn import_line(source: &Process, target: &Process, flags: &str) -> String {
    let line = format!("import --from-v3={} --follow {flags}", source.address);
    on(target, line.trim_end())
}

impl Importer {
    pub(super) fn start(ctl: &Ctl, line: &str) -> Self {
        let mut command = ctl.command(line);
        let mut child = spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()));
        let lines = BufReader::new(child.stderr.take().expect("its output")).lines();
        let mut importer = Self {
            process: child,
            stderr: lines,
        };
        importer.wait_for_log("Following changes");
        importer
    }

    pub(super) fn wait_for_log(&mut self, text: &str) {
        let mut output = Vec::new();
        // A v3 import prints a line every few seconds, so this ends. A v2 import may stay silent.
        for line in self.stderr.by_ref().map_while(Result::ok).take(100) {
            if line.contains(text) {
                return;
            }
            output.push(line);
        }
        panic!("expected {text:?}: {output:?}");
    }

    /// Sends SIGINT, on which the import copies the last changes and exits.
    pub(super) fn cut_over(mut self) {
        self.process.signal(Signal::INT).expect("a signal");
        let output: Vec<_> = self.stderr.by_ref().map_while(Result::ok).collect();
        assert!(
            self.process.wait().expect("it ends").success(),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn the_cutover_includes_late_changes_and_undoes_other_writers() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let (from, to) = (connect(source.address), connect(target.address));
    for key in ["a", "b", "c", "d"] {
        put(&from, key, "first").await;
    }
    grant(&from, 1, 600).await;
    put(&to, "a", "other").await;
    ctl.fails(&import_line(&source, &target, ""), "Nothing was changed");
    let flags = "--overwrite --prune --prefix=";
    let mut importer = Importer::start(&ctl, &import_line(&source, &target, flags));
    let revision = put(&from, "a", "second").await;
    importer.wait_for_log(&format!("Copied revision {revision}; lag 0"));
    assert_eq!(get(&to, "a").await, get(&from, "a").await);

    put(&to, "b", "intruder").await;
    put(&to, "extra", "intruder").await;
    delete(&to, "c", "").await;
    grant(&to, 3, 600).await;
    delete(&from, "d", "").await;
    revoke(&from, 1).await;
    grant(&from, 2, 700).await;
    put_leased(&from, b"e", b"leased", 2).await;
    importer.cut_over();
    let (source_revision, expected) = contents(&from).await;
    let (target_revision, found) = contents(&to).await;
    assert_eq!(found, expected);
    assert!(target_revision > source_revision + 1);
    let leases = to.lease_leases(pb::LeaseLeasesRequest {}).await;
    assert_eq!(leases.expect("a list").leases, [pb::LeaseStatus { id: 2 }]);
}

/// Copies the data directory of a lone member, which is stopped meanwhile.
async fn copy_data(cluster: &mut Cluster) {
    cluster.shut_down(0).await;
    cluster.save_data(0);
    cluster.run(0);
    cluster.leader().await;
}

/// Kills a lone member, and starts it again from the copy of its data directory.
async fn replace_data(cluster: &mut Cluster) {
    cluster.revert_data(0);
    cluster.run(0);
    cluster.leader().await;
}

#[tokio::test]
async fn a_source_that_went_back_to_an_older_copy_is_compared_again() {
    let (ctl, mut source) = (Ctl::new(), Cluster::start(1, &[]).await);
    let (target, address) = (ctl.serve("target"), source.addresses()[0]);
    put(&connect(address), "a", "first").await;
    copy_data(&mut source).await;
    let line = on(&target, &format!("import --from-v3={address} --follow"));
    let mut importer = Importer::start(&ctl, &line);
    let revision = put(&connect(address), "a", "lost").await;
    importer.wait_for_log(&format!("Copied revision {revision}; lag 0"));

    let signal = |signal| importer.process.signal(signal).expect("a signal");
    signal(Signal::STOP);
    replace_data(&mut source).await;
    assert_eq!(put(&connect(address), "a", "new").await, revision);
    signal(Signal::CONT);
    importer.cut_over();
    let found = get(&connect(target.address), "a").await.expect("the key");
    assert_eq!(found.value, "new");
}

#[tokio::test]
async fn an_import_refuses_endpoints_of_two_clusters() {
    let ctl = Ctl::new();
    let servers = ["source", "target", "other"].map(|name| ctl.serve(name));
    let [source, target, other] = servers.each_ref().map(|it| it.address);
    let line = format!("--endpoints={target},{other} import --from-v3={source} --follow");
    ctl.fails(&line, "two clusters");
    for flag in ["--from", "--from-v3"] {
        let line = format!("--endpoints={target} import {flag}={other},{source}");
        ctl.fails(&line, "two clusters");
    }
}

#[tokio::test]
async fn a_v2_source_that_went_back_to_an_empty_copy_does_not_empty_the_target() {
    let (ctl, mut source) = (Ctl::new(), Cluster::start(1, &[]).await);
    let (target, address) = (ctl.serve("target"), source.addresses()[0]);
    copy_data(&mut source).await;
    put(&connect(address), "/a", "only copy").await;
    let line = on(&target, &format!("import --from={address} --follow"));
    let mut importer = Importer::start(&ctl, &line);
    replace_data(&mut source).await;
    importer.process.signal(Signal::INT).expect("a signal");
    importer.wait_for_log("emptied or restored");
    assert!(!importer.process.wait().expect("it ends").success());
    assert!(get(&connect(target.address), "/a").await.is_some());
}

#[tokio::test]
async fn a_prefix_is_followed_without_touching_other_keys() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let (from, to) = (connect(source.address), connect(target.address));
    put(&to, "own", "kept").await;
    put(&from, "in/a", "1").await;
    let importer = Importer::start(&ctl, &import_line(&source, &target, "--prefix=in/"));
    put(&from, "in/b", "2").await;
    put(&from, "out", "3").await;
    // The cutover must not wait for the writers of other keys.
    let cutover = tokio::task::spawn_blocking(|| importer.cut_over());
    while !cutover.is_finished() {
        put(&from, "out", "4").await;
    }
    cutover.await.expect("a cutover");
    let keys: Vec<_> = contents(&to).await.1.into_iter().map(|kv| kv.key).collect();
    assert_eq!(keys, ["in/a", "in/b", "own"]);
}

#[tokio::test]
async fn a_lease_with_keys_outside_the_prefix_is_neither_adopted_nor_replaced() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let (from, to) = (connect(source.address), connect(target.address));
    for (lease, prefix, ttl) in [(1, "same/", 600), (2, "other/", 700)] {
        let (inside, outside) = (format!("{prefix}key"), format!("own{lease}"));
        for (client, key, ttl) in [(&from, &inside, 600), (&to, &outside, ttl)] {
            grant(client, lease, ttl).await;
            put_leased(client, key.as_bytes(), b"leased", lease).await;
        }
        let flags = format!("--prefix={prefix}");
        ctl.fails(&import_line(&source, &target, &flags), "outside the prefix");
        assert!(get(&to, &outside).await.is_some());
        assert_eq!(get(&to, &inside).await, None);
    }
}

#[tokio::test]
async fn users_are_copied_before_keys_and_a_restricted_reader_cannot_expose_them() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let mut from = connect(source.address);
    put(&from, "key", "secret").await;
    enable_auth(source.address, "app", ["READ", "\0", "\0"]).await;
    ctl.fails(
        &import_line(&source, &target, "--from-username=app:secret"),
        "--skip-users",
    );
    let flags = "--from-username=app:secret --skip-users";
    ctl.fails(&import_line(&source, &target, flags), "would widen access");
    let mut to = connect(target.address);
    assert_eq!(get(&to, "key").await, None);

    let importer = Importer::start(
        &ctl,
        &import_line(&source, &target, "--from-username=root:secret"),
    );
    assert!(to.put(put_request("anonymous", "")).await.is_err());
    from.authenticate("root", "secret").await.expect("a token");
    let change = pb::AuthUserChangePasswordRequest {
        name: "app".into(),
        password: "new".into(),
        ..Default::default()
    };
    let changed = from
        .unary("/etcdserverpb.Auth/UserChangePassword", change)
        .await;
    let _: pb::AuthUserChangePasswordResponse = changed.expect("a new password");
    importer.cut_over();
    assert!(to.authenticate("app", "secret").await.is_err());
    to.authenticate("app", "new").await.expect("a token");
    assert_eq!(get(&to, "key").await, get(&from, "key").await);
    assert!(to.put(put_request("key", "")).await.is_err());
}
