//! Tests that a connection survives a burst of HTTP/2 frames, such as accumulates in a socket while
//! the member is paused.

use super::raw_http2::{Connection, begin_call, message};
use super::*;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::support::http2::{CANCEL, DATA, END_STREAM, RST_STREAM, frame};

/// The server shares this thread, so it finds the whole burst in its socket.
#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn thousands_of_canceled_calls_keep_the_watches_of_their_connection() {
    let server = TestServer::start(&[]).await;
    let mut connection = Connection::open(server.address).await;
    let mut burst = Vec::new();
    for stream in (3_u32..).step_by(2).take(3000) {
        // Alternate between a complete unary call and an open stream.
        let (method, flags) = if stream % 4 == 1 {
            ("KV/Range", END_STREAM)
        } else {
            ("Lease/LeaseKeepAlive", 0)
        };
        burst.extend(begin_call(stream, method));
        burst.extend(message(stream, flags, &()));
        burst.extend(frame(RST_STREAM, 0, stream, &CANCEL));
    }
    connection.send(&burst).await;
    connection.ping().await;
    put(&connect(server.address), "a", "1").await;
    // The watch that `Connection::open` created on stream 1 gets the event.
    connection.wait_for(DATA, 1).await;
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn keepalives_that_queue_during_an_outage_keep_their_connection() {
    let mut cluster = Cluster::start(2, &[]).await;
    put(&connect(cluster.addresses()[0]), "b", "").await;
    let mut connection = Connection::open(cluster.addresses()[0]).await;
    cluster.kill(1);
    for stream in [3, 5, 7, 9] {
        connection
            .send(&begin_call(stream, "Lease/LeaseKeepAlive"))
            .await;
        let renewal = message(stream, 0, &pb::LeaseKeepAliveRequest { id: 1 });
        connection.send(&renewal.repeat(15_000)).await;
    }
    connection.ping().await;
}
