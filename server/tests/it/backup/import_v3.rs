//! Tests of `import --from-v3`, with quorate as the source. tests/interop/etcd/import_v3.py uses
//! etcd.

use quorate_client::GrpcClient;
use quorate_proto as pb;
use serde_json::json;
use tonic::Code;

use super::{Ctl, on, value};
use crate::support::cluster::Cluster;
use crate::support::process::Process;
use crate::support::tls_files::TlsFiles;
use crate::support::v3::{
    assert_fails, connect, enable_auth, get, grant, op, put, put_request, range_request, revoke,
    txn_request,
};
use crate::support::{assert_contains, errors};

fn import(source: &Process, target: &Process, flags: &str) -> String {
    on(
        target,
        format!("import --from-v3={} {flags}", source.address).trim_end(),
    )
}

async fn contents(client: &GrpcClient) -> (i64, Vec<pb::KeyValue>) {
    let response = client
        .range(range_request("\0", "\0"))
        .await
        .expect("a range");
    (response.header.expect("a header").revision, response.kvs)
}

#[tokio::test]
async fn keys_keep_their_revisions_and_leases() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let from = connect(source.address);
    grant(&from, -7, 600).await;
    grant(&from, 8, 900).await;
    for key in ["\0", "/a", "/a", "/a/b", "/a/"] {
        put(&from, key, "\0value").await;
    }
    put(&from, "large", &"x".repeat(1_500_000)).await;
    // More than one page, and more than one batch.
    for group in 0..11 {
        let puts = (0..100).map(|n| {
            let put = put_request(&format!("/many/{n}/{group}"), &"x".repeat(300));
            let put = pb::PutRequest { lease: -7, ..put };
            op(pb::request_op::Request::RequestPut(put))
        });
        from.txn(txn_request(puts)).await.unwrap();
    }
    let (revision, kvs) = contents(&from).await;
    assert_eq!(
        ctl.json(&import(&source, &target, "")),
        json!({"keys": 1105, "leases": 2, "revision": revision})
    );

    drop(target);
    let target = ctl.serve("target");
    let to = connect(target.address);
    let imported = contents(&to).await;
    assert!(imported.1 == kvs);
    assert_eq!(value(&target, "/a/b"), "\0value");
    ctl.run(&import(&source, &target, ""));
    assert!(
        contents(&to).await == imported,
        "a second run changes nothing"
    );

    let resumed = pb::RangeRequest {
        revision: revision + 1,
        ..range_request("/a", "")
    };
    assert_fails(to.range(resumed).await, errors::COMPACTED);
    assert!(put(&to, "/a", "new").await > revision);
    assert_eq!(get(&to, "/a").await.unwrap().version, 3);
    let unused = to.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 8, keys: false });
    assert_eq!(unused.await.unwrap().granted_ttl, 900);
    revoke(&to, -7).await;
    assert_eq!(contents(&to).await.1.len(), 5);
}

#[tokio::test]
async fn the_largest_put_can_be_imported() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let from = connect(source.address);
    grant(&from, -1, 600).await;
    let request = |length| pb::PutRequest {
        lease: -1,
        ..put_request("key", &"x".repeat(length))
    };
    // The default request limit is 1.5 MiB, of which the request's other fields take 20 bytes.
    let largest = (3 << 19) - 20;
    from.put(request(largest + 1)).await.unwrap_err();
    from.put(request(largest)).await.unwrap();
    ctl.run(&import(&source, &target, ""));
    assert!(contents(&connect(target.address)).await.1 == contents(&from).await.1);
}

#[tokio::test]
async fn existing_keys_change_only_on_request() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    let (from, to) = (connect(source.address), connect(target.address));
    for key in ["app/both", "app/new", "other"] {
        put(&from, key, "source").await;
    }
    for key in ["app/both", "app/extra", "app0"] {
        put(&to, key, "target").await;
    }
    let before = contents(&to).await;
    let line = |flags: &str| import(&source, &target, flags);
    ctl.fails(&line(""), "different contents at app/both;");
    ctl.fails(&line("--follow"), "use `quoratectl move`");
    ctl.fails(&line("--prefix=app0 --prune"), "--prune would delete all");
    ctl.fails(&import(&target, &target, ""), "the same cluster");
    grant(&from, 255, 900).await;
    grant(&to, 255, 600).await;
    ctl.fails(&line("--overwrite"), "another lease with ID ff");
    let replace = line("--prefix=app/ --prune --overwrite");
    let plan = ctl.json(&format!("{replace} --dry-run"));
    assert_eq!(plan["write"], json!(["app/both", "app/new"]));
    assert_eq!(plan["delete"], json!(["app/extra"]));
    assert_eq!(contents(&to).await, before);

    ctl.run(&replace);
    let expected = [&contents(&from).await.1[..2], &before.1[2..]].concat();
    assert_eq!(contents(&to).await.1, expected);
}

#[tokio::test]
async fn only_root_may_import() {
    let ctl = Ctl::new();
    let (source, target) = (ctl.serve("source"), ctl.serve("target"));
    put(&connect(source.address), "key", "value").await;
    enable_auth(target.address, "app", ["READWRITE", "\0", "\0"]).await;
    let line = |flags| import(&source, &target, flags);
    ctl.fails(&line(""), "user name is empty");
    ctl.fails(&line("--username=app:secret"), "permission denied");
    assert_eq!(ctl.json(&line("--username=root:secret"))["keys"], 1);
}

#[test]
fn an_import_refuses_endpoints_of_two_clusters() {
    let ctl = Ctl::new();
    let servers = ["source", "target", "other"].map(|name| ctl.serve(name));
    let [source, target, other] = servers.each_ref().map(|it| it.address);
    let line = format!("--endpoints={target},{other} import --from-v3={source}");
    ctl.fails(&line, "two clusters");
    for flag in ["--from", "--from-v3"] {
        let line = format!("--endpoints={target} import {flag}={other},{source}");
        ctl.fails(&line, "two clusters");
    }
}

#[tokio::test]
async fn skipping_verification_covers_the_source_unless_it_has_a_ca() {
    let ctl = Ctl::new();
    let mut clusters = [(); 2].map(|()| Cluster::new(1, &["--auto-tls"]));
    let [source, target] = (clusters.each_ref()).map(|it| format!("https://{}", it.addresses()[0]));
    for (cluster, url) in clusters.iter_mut().zip([&source, &target]) {
        let urls = ["listen", "advertise"].map(|it| format!("--{it}-client-urls={url}"));
        cluster.set_flags(0, urls.to_vec());
        cluster.run_until_logged(0, "ready to serve").await;
    }
    let at = |url, line: &str| format!("--insecure-skip-tls-verify --endpoints={url} {line}");
    ctl.run(&at(&source, "put /a 1"));
    let files = TlsFiles::new();
    let other_ca = files.flag("from-ca-file", "ca");
    for flag in ["--from-v3", "--from"] {
        let line = at(&target, &format!("import {flag}={source} --dry-run"));
        assert_eq!(ctl.json(&line)["write"], json!(["/a"]));
        let verified = format!("{line} {other_ca} --total-timeout=2s");
        let output = ctl.command(&verified).output().unwrap();
        assert!(!output.status.success(), "{output:?}");
        assert_contains(&String::from_utf8_lossy(&output.stderr), "certificate");
    }
}

#[tokio::test]
async fn the_server_refuses_impossible_keys() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    let client = connect(server.address);
    for (revision, key, create_revision, mod_revision, version, lease) in [
        (i64::MAX, "a", 2, 3, 2, 0),
        (-1, "a", 2, 3, 2, 0),
        (9, "", 2, 3, 2, 0),
        (9, "a", 0, 3, 2, 0),
        (9, "a", 4, 3, 2, 0),
        (9, "a", 2, 10, 2, 0),
        (9, "a", 2, 3, 0, 0),
        (9, "a", 2, 3, i64::MAX, 0),
        (9, "a", 2, 3, 2, 77),
    ] {
        let kv = pb::KeyValue {
            key: key.into(),
            create_revision,
            mod_revision,
            version,
            lease,
            ..Default::default()
        };
        let request = pb::ImportRequest {
            revision,
            kvs: vec![kv],
        };
        let result: Result<pb::ImportResponse, _> = client
            .unary("/quoratepb.Migration/Import", request.clone())
            .await;
        let code = result.map_err(|status| status.code());
        assert!(
            matches!(code, Err(Code::InvalidArgument | Code::NotFound)),
            "{request:?}"
        );
    }
    assert_eq!(contents(&client).await, (1, Vec::new()));
}
