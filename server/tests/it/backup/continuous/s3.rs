//! Tests against a mock of an S3 bucket that throttles, and that has Object Lock.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use super::*;

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Bytes>,
    throttles_until: Option<Instant>,
}

impl Bucket {
    fn respond(&mut self, head: &Parts, body: Bytes) -> (u16, Bytes) {
        let name = head
            .uri
            .path()
            .trim_start_matches("/bucket")
            .trim_start_matches('/');
        if self.throttles_until.is_some_and(|it| Instant::now() < it) {
            (503, "<Error><Code>SlowDown</Code></Error>".into())
        } else if head.method == Method::PUT {
            if !head.headers.contains_key("x-amz-checksum-sha256") {
                return (400, "Object Lock needs a checksum".into());
            }
            self.objects.insert(name.to_owned(), body);
            (200, Bytes::new())
        } else if name.is_empty() {
            (200, self.list(head.uri.query().unwrap_or_default()).into())
        } else {
            (self.objects.get(name)).map_or((404, Bytes::new()), |it| (200, it.clone()))
        }
    }

    fn list(&self, query: &str) -> String {
        let prefix = query.split('&').find_map(|it| it.strip_prefix("prefix="));
        let prefix = prefix.unwrap_or_default().replace("%2F", "/");
        let entries = self.objects.iter().filter_map(|(name, bytes)| {
            Some(match name.strip_prefix(&prefix)?.split_once('/') {
                Some((folder, _)) if query.contains("delimiter=") => {
                    format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                }
                _ => format!(
                    "<Contents><Key>{name}</Key><Size>{}</Size>\
                     <LastModified>2027-01-01T00:00:00Z</LastModified></Contents>",
                    bytes.len()
                ),
            })
        });
        let entries = String::from_iter(BTreeSet::from_iter(entries));
        format!("<ListBucketResult>{entries}</ListBucketResult>")
    }
}

async fn serve(listener: TcpListener, bucket: Arc<Mutex<Bucket>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let bucket = Arc::clone(&bucket);
        let service = service_fn(move |request| handle(Arc::clone(&bucket), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn handle(
    bucket: Arc<Mutex<Bucket>>,
    request: Request<Incoming>,
) -> http::Result<http::Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.expect("a body").to_bytes();
    let (mut status, body) = bucket.lock().expect("no panic").respond(&head, body);
    let mut response = http::Response::builder().header("etag", "1");
    if status == 200 && head.headers.contains_key("range") {
        // The objects are so small that the first range covers them.
        status = 206;
        let range = format!("bytes 0-{}/{}", body.len() - 1, body.len());
        response = response.header("content-range", range);
    }
    response.status(status).body(Full::new(body))
}

async fn restore_while_throttled_for(time: Duration) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let (url, bucket) = (
        format!("s3://bucket --s3-endpoint http://{address}"),
        Arc::default(),
    );
    tokio::spawn(serve(listener, Arc::clone(&bucket)));
    let cluster = Cluster::start(1, &[]).await;
    succeeds(&cluster, "put key kept");

    let backup = format!("backup full --to {url}");
    fails(&cluster, &backup, &["needs a checksum"]);
    let output = command(&cluster, &backup)
        .env("AWS_CHECKSUM_ALGORITHM", "sha256")
        .output();
    let output = output.expect("quoratectl runs");
    assert!(output.status.success(), "{}", text(&output));

    bucket.lock().expect("no panic").throttles_until = Some(Instant::now() + time);
    let printed = succeeds(
        &cluster,
        &format!("snapshot restore --data-dir new --from {url} --at latest"),
    );
    assert!(
        printed.contains("503 Service Unavailable; waiting"),
        "{printed}"
    );
    assert_eq!(
        extract(&cluster, &format!("--from {url} --at latest"))["key"],
        "kept"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_waits_for_a_store_that_throttles() {
    restore_while_throttled_for(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; the `stress` gate runs it"]
async fn a_restore_outlasts_a_minute_of_throttling() {
    restore_while_throttled_for(Duration::from_secs(65)).await;
}
