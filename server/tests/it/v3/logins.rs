//! Tests of token lifetimes, of what a client may see without being a user, and of access control
//! after a crash.

use std::time::{Duration, Instant};

use futures_util::stream;
use tokio::time::sleep;

use super::*;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::support::session::Session;
use crate::support::tls_files::{BOTH, TlsFiles};

const TTL: Duration = Duration::from_secs(4);

async fn keepalives(
    client: &GrpcClient,
) -> (
    mpsc::Sender<pb::LeaseKeepAliveRequest>,
    Streaming<pb::LeaseKeepAliveResponse>,
) {
    let (sender, mut receiver) = mpsc::channel(1);
    let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
    let responses = client.streaming("/etcdserverpb.Lease/LeaseKeepAlive", requests);
    (sender, responses.await.expect("a stream"))
}

async fn login(server: &TestServer) -> GrpcClient {
    connect_as_user(server.address, "root").await
}

#[tokio::test]
async fn use_extends_a_simple_token_and_an_expired_one_starts_nothing_on_open_streams() {
    let simple = TestServer::start(&["--auth-token-ttl=4"]).await;
    let jwt = TestServer::start(&["--auth-token=jwt,ttl=4s"]).await;
    for server in [&simple, &jwt] {
        Session::anonymous(server.address).enable_auth().await;
    }
    let (fixed, idle) = (login(&jwt).await, login(&simple).await);
    let (reader, renewer) = (login(&simple).await, login(&simple).await);
    let mut watches = Watches::open(&idle, watch_request("a", "", 0)).await;
    let (idle_renewals, mut idle_responses) = keepalives(&idle).await;
    let (renewals, mut responses) = keepalives(&renewer).await;
    let renewal = pb::LeaseKeepAliveRequest { id: 1 };

    let start = Instant::now();
    while start.elapsed() < TTL + Duration::from_millis(500) {
        get(&reader, "a").await;
        let _ = fixed.range(range_request("a", "")).await;
        renewals.send(renewal).await.unwrap();
        responses.message().await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    put(&renewer, "a", "1").await;
    for client in [&fixed, &idle] {
        let result = client.range(range_request("a", "")).await;
        assert_fails(result, errors::INVALID_TOKEN);
    }

    assert_eq!(watches.next().await.unwrap().events.len(), 1);
    watches.create(watch_request("b", "", 0)).await;
    let rejection = watches.next().await.unwrap();
    assert!(rejection.canceled, "{rejection:?}");
    assert!(rejection.cancel_reason.ends_with("invalid auth token"));
    idle_renewals.send(renewal).await.unwrap();
    assert_fails(idle_responses.message().await, errors::INVALID_TOKEN);
}

#[tokio::test]
async fn a_trusted_certificate_without_a_user_may_only_observe_and_use_empty_leases() {
    let files = TlsFiles::new();
    let named = (files.path("cert"), files.path("key"));
    let unnamed = files.authority.sign("", |params| {
        params.distinguished_name = rcgen::DistinguishedName::new();
        let organization = rcgen::DnType::OrganizationName;
        params.distinguished_name.push(organization, "probes");
    });
    let unnamed = files.save("unnamed", unnamed);
    let ca = files.flag("trusted-ca-file", "ca");
    let server = files.serve(&[BOTH, "--client-cert-auth", &ca]).await;
    Session::anonymous(server.address).enable_auth().await;

    let list = async |client: &GrpcClient, path| {
        let result = client.unary::<(), ()>(path, ()).await;
        result.err().map(|status| status.code())
    };
    // As in etcd 3.7, these need credentials but no user.
    let served = [
        "/etcdserverpb.Maintenance/Alarm",
        "/etcdserverpb.Maintenance/Status",
        "/etcdserverpb.Cluster/MemberList",
        "/etcdserverpb.Lease/LeaseGrant",
        "/etcdserverpb.Lease/LeaseTimeToLive",
        "/etcdserverpb.Lease/LeaseLeases",
    ];
    for pair in [named, unnamed] {
        let client = files.grpc_client(server.address, Some(pair));
        for path in served.into_iter().chain(["/etcdserverpb.Auth/AuthStatus"]) {
            assert_eq!(list(&client, path).await, None, "{path}");
        }
        // `etcdctl endpoint health` accepts exactly this error.
        let read = client.range(range_request("health", "")).await;
        assert_fails(read, errors::PERMISSION_DENIED);
        for path in [
            "/etcdserverpb.Auth/AuthDisable",
            "/etcdserverpb.Maintenance/HashKV",
        ] {
            assert_eq!(list(&client, path).await, Some(Code::PermissionDenied));
        }
        let disarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate.into(),
            ..Default::default()
        };
        let disarmed = client.unary::<_, ()>(served[0], disarm).await;
        assert_fails(disarmed, errors::PERMISSION_DENIED);
    }
    for path in served {
        let anonymous = list(&connect(server.address), path).await;
        assert_eq!(anonymous, Some(Code::InvalidArgument));
    }
}

#[tokio::test]
async fn without_v2_the_member_list_needs_a_login() {
    let server = TestServer::start(&["--enable-v2=false"]).await;
    assert_eq!(server.get("/admin/members").await.status, 200);
    let root = Session::anonymous(server.address).enable_auth().await;
    root.add_user("user", &[]).await;
    let user = root.login("user").await;
    let wrong = format!("Basic {}", b64("user:wrong"));
    for (path, admitted) in [
        ("/admin/members", 200),
        ("/admin/members/", 200),
        ("/admin/members/leader", 200),
        ("/admin/members/changes?after=0", 409),
    ] {
        for (credential, status) in [
            ("", 401),
            (&*wrong, 401),
            (&*user.basic, admitted),
            (&*user.token, admitted),
        ] {
            let mut client = server.client().await;
            let headers = [("Authorization", credential)];
            let response = client.open_with(path, &headers).await;
            assert_eq!(response.status, status, "{path} {credential}");
        }
    }
    user.ok("cluster/member/list", json!({})).await;
}

/// Starts the members that are down, and waits for a write.
async fn start_and_write(cluster: &mut Cluster, members: &[usize], root: &Session) {
    for &member in members {
        cluster.run_until_serving(member).await;
    }
    let write = async || {
        let put = r#"{"key":"</secret>","value":"<1>"}"#;
        let response = root.call("kv/put", put).await;
        response["error"].is_null()
    };
    cluster.eventually("a write succeeds", write).await;
}

/// Leaves member 0 alone, with everything since its last checkpoint unapplied.
async fn crash_without_quorum(cluster: &mut Cluster) {
    cluster.kill(1);
    cluster.crash(0).await;
}

#[tokio::test]
async fn a_crash_without_a_quorum_undoes_neither_authentication_nor_a_revocation() {
    const READ: &str = r#"{"key":"</secret>","serializable":true}"#;
    const WATCH: &str = r#"{"create_request":{"key":"</secret>","start_revision":1}}"#;
    let assert_refused = async |client: &Session, error: &str| {
        let (_, _, _, watch, read, status) = tokio::join!(
            client.fails("kv/range", READ, error),
            client.fails("auth/user/list", "{}", "no leader"),
            client.fails("auth/user/get", r#"{"name":"root"}"#, error),
            client.call("watch", WATCH),
            client.v2("GET", "keys/secret?quorum=false", ""),
            client.v2("GET", "auth/users", ""),
        );
        let reason = watch["result"]["cancel_reason"].as_str();
        assert!(reason.is_some_and(|it| it.ends_with(error)), "{watch}");
        assert_eq!((read.status, status.status), (401, 401));
    };
    let mut cluster = Cluster::start(2, &[]).await;
    let anonymous = Session::anonymous(cluster.addresses()[0]);
    start_and_write(&mut cluster, &[], &anonymous).await;
    // Stopping writes a checkpoint.
    cluster.stop(0).await;
    start_and_write(&mut cluster, &[0], &anonymous).await;
    let root = anonymous.enable_auth().await;
    crash_without_quorum(&mut cluster).await;
    assert_refused(&anonymous, "user name is empty").await;
    assert_eq!(root.ok("kv/range", READ).await["count"], "1");

    start_and_write(&mut cluster, &[1], &root).await;
    root.add_user("app", &[["READ", "/secret", ""]]).await;
    let app = root.login("app").await;
    app.ok("kv/range", READ).await;
    cluster.stop(0).await;
    start_and_write(&mut cluster, &[0], &root).await;
    let revocation = json!({"name": "app", "role": "app"});
    root.ok("auth/user/revoke", revocation).await;
    crash_without_quorum(&mut cluster).await;
    assert_refused(&app, "permission denied").await;
    root.ok("kv/range", READ).await;
}
