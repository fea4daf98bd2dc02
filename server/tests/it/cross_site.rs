//! Tests of the protection against cross-site requests, with the headers that browsers send. The
//! `console` CI gate uses a real browser.

use crate::auth::{as_root, create_users_and_roles};
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::support::process::Process;

type Headers = &'static [(&'static str, &'static str)];

const FOREIGN: (&str, &str) = ("Origin", "http://b.example");
const LISTED: (&str, &str) = ("Origin", "http://a.example");
const CROSS_SITE: (&str, &str) = ("Sec-Fetch-Site", "cross-site");
const NO_CORS: (&str, &str) = ("Sec-Fetch-Mode", "no-cors");
/// root:rp
const PASSWORD: (&str, &str) = ("Authorization", "Basic cm9vdDpycA==");

async fn status(client: &mut Client, request: &str, headers: &[(&str, &str)]) -> u16 {
    let (method, target) = request.split_once(' ').expect("a method and a target");
    client.ask_with(method, target, headers, "").await.status
}

#[tokio::test]
async fn unlisted_sites_reach_no_route_of_a_member_or_a_proxy() {
    let cors = "--cors=http://a.example";
    let member = TestServer::start(&[cors]).await;
    let cluster = Cluster::start(1, &[]).await;
    let proxy = crate::proxy::start(&cluster, &[cors]).await;
    let foreign: [Headers; 8] = [
        &[FOREIGN],
        &[("Origin", "null")],
        &[("Origin", "http://test:8080")],
        &[("Referer", "http://b.example/http://a.example")],
        &[CROSS_SITE, NO_CORS],
        &[("Sec-Fetch-Site", "same-site")],
        &[CROSS_SITE, ("Origin", "http://test")],
        &[FOREIGN, ("Upgrade", "websocket")],
    ];
    let allowed: [Headers; 7] = [
        &[],
        &[LISTED, CROSS_SITE],
        &[("Referer", "http://a.example/page"), CROSS_SITE],
        &[("Origin", "http://test")],
        // Behind a reverse proxy.
        &[("Origin", "https://test")],
        &[FOREIGN, ("Sec-Fetch-Site", "same-origin")],
        &[("Sec-Fetch-Site", "none")],
    ];
    for server in [member, proxy] {
        let mut client = server.client().await;
        for headers in foreign {
            for request in [
                "POST /v2/keys/queue?value=1",
                "GET /v2/keys/",
                "GET /new",
                "GET /admin/status",
                "GET /%61dmin/backup",
                "GET /health/../admin/backup",
                "GET /metrics",
                "POST /v3/auth/disable",
                "GET /v3/watch",
            ] {
                let status = status(&mut client, request, headers).await;
                assert_eq!(status, 403, "{request} {headers:?}");
            }
            assert_eq!(status(&mut client, "GET /ui/", headers).await, 200);
        }
        assert_eq!(status(&mut client, "GET /v2/keys/queue", &[]).await, 404);
        for headers in allowed {
            let status = status(&mut client, "POST /v2/keys/queue?value=1", headers).await;
            assert_eq!(status, 201, "{headers:?}");
        }
    }
}

#[tokio::test]
async fn no_other_site_is_allowed_by_default() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    for request in ["POST /v2/keys/a", "POST /v3/kv/put", "GET /admin/history"] {
        assert_eq!(
            status(&mut client, request, &[FOREIGN]).await,
            403,
            "{request}"
        );
    }
    let preflight = client.ask_with("OPTIONS", "/v2/keys/a", &[FOREIGN], "");
    assert_eq!(preflight.await.header("Access-Control-Allow-Origin"), None);
    let own = [("Origin", "http://test")];
    assert_eq!(status(&mut client, "POST /v2/keys/a", &own).await, 201);
}

#[tokio::test]
async fn a_page_cannot_reach_the_keys_by_dns_rebinding() {
    const BROWSER: (&str, &str) = ("Accept-Language", "");
    let (_scratch, server) =
        Process::in_scratch(&["--advertise-client-urls=http://kv.example:2379"]);
    let mut client = Client::connect(server.address).await;
    let cases: [(&str, Headers, u16); 8] = [
        ("b.example:2379", &[BROWSER], 421),
        ("b.example", &[BROWSER, FOREIGN], 421),
        ("b.example:2379", &[], 200),
        ("kv.example:2379", &[BROWSER], 200),
        ("10.0.0.1:2379", &[BROWSER], 200),
        ("db1:2379", &[BROWSER], 200),
        // Behind a reverse proxy with TLS.
        ("b.example", &[BROWSER, ("Sec-Fetch-Mode", "cors")], 200),
        (
            "b.example",
            &[BROWSER, ("Origin", "https://b.example")],
            200,
        ),
    ];
    for (host, headers, expected) in cases {
        let request = format!("GET http://{host}/v2/keys/");
        let found = status(&mut client, &request, headers).await;
        assert_eq!(found, expected, "{host}: {headers:?}");
    }
}

#[tokio::test]
async fn cross_site_passwords_are_refused_if_the_browser_may_have_added_them() {
    let server = TestServer::start(&["--cors=*"]).await;
    let mut client = server.client().await;
    create_users_and_roles(&mut client).await;
    as_root(&mut client, "PUT", "/v2/auth/enable", "").await;
    let cases: [(&str, Headers, u16); 10] = [
        ("POST /v2/keys/a", &[], 201),
        ("POST /v2/keys/a", &[FOREIGN], 403),
        ("POST /v2/keys/a", &[FOREIGN, CROSS_SITE, NO_CORS], 403),
        ("GET /new", &[FOREIGN], 403),
        ("GET /admin/backup", &[CROSS_SITE, NO_CORS], 403),
        ("GET /v2/keys/a", &[("Referer", "http://b.example/")], 403),
        ("GET /v3/watch", &[FOREIGN, ("Upgrade", "websocket")], 403),
        ("GET /v2/keys/a", &[FOREIGN, CROSS_SITE], 200),
        ("PUT /v2/keys/b", &[FOREIGN, CROSS_SITE], 201),
        (
            "POST /v2/keys/a",
            &[FOREIGN, ("Content-Type", "application/json")],
            201,
        ),
    ];
    for (request, headers, expected) in cases {
        let status = status(&mut client, request, &[headers, &[PASSWORD]].concat()).await;
        assert_eq!(status, expected, "{request} {headers:?}");
    }
    // The cross-site requests allowed above are safe only because CORS forbids credentials, so the
    // page's script, not the browser, must have supplied the password.
    let preflight = client.ask_with("OPTIONS", "/v2/keys/a", &[FOREIGN], "");
    let preflight = preflight.await;
    assert_eq!(preflight.header("Access-Control-Allow-Origin"), Some("*"));
    assert_eq!(preflight.header("Access-Control-Allow-Credentials"), None);
}
