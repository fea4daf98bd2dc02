//! Tests that the server tells core which keepalives may wait for others.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream;
use tokio::time::sleep;

use super::*;

const LEASE: i64 = 7;

struct Renewals(
    mpsc::Sender<pb::LeaseKeepAliveRequest>,
    Streaming<pb::LeaseKeepAliveResponse>,
);

impl Renewals {
    async fn open(client: &GrpcClient) -> Self {
        let (sender, mut receiver) = mpsc::channel(1);
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        let responses = client.streaming("/etcdserverpb.Lease/LeaseKeepAlive", requests);
        let mut this = Self(sender, responses.await.expect("a stream"));
        this.renew(LEASE).await;
        this
    }

    async fn renew(&mut self, id: i64) {
        let request = pb::LeaseKeepAliveRequest { id };
        self.0.send(request).await.expect("an open stream");
        let response = self.1.message().await.expect("no error");
        assert_eq!(response.expect("a response").ttl, 600);
    }
}

async fn raft_index(client: &GrpcClient) -> u64 {
    let status = client.unary("/etcdserverpb.Maintenance/Status", pb::StatusRequest {});
    let status: pb::StatusResponse = status.await.expect("a status");
    status.raft_index
}

#[tokio::test]
async fn the_keepalives_of_idle_streams_share_entries() {
    let (_server, client) = start_with_client(&[]).await;
    grant(&client, LEASE, 600).await;
    let streams = join_all((0..40).map(|_| Renewals::open(&client))).await;
    let before = raft_index(&client).await;
    // Without a hold, each would find no batch in flight, and get an entry of its own.
    let renew = async |(mut stream, position): (Renewals, u64)| {
        sleep(Duration::from_millis(600 + 20 * position)).await;
        stream.renew(LEASE).await;
    };
    join_all(streams.into_iter().zip(0..).map(renew)).await;
    let entries = raft_index(&client).await - before;
    assert!((1..20).contains(&entries), "{entries} entries");
}

#[tokio::test]
async fn a_stream_that_renews_without_a_pause_is_not_held() {
    let (_server, client) = start_with_client(&[]).await;
    grant(&client, LEASE, 600).await;
    let mut stream = Renewals::open(&client).await;
    // With holds of 250 ms, these would outlast the timeout.
    let renewals = async {
        for _ in 0..5 * TIMEOUT.as_secs() {
            stream.renew(LEASE).await;
        }
    };
    timeout(TIMEOUT, renewals).await.expect("no holds");
}

#[tokio::test]
async fn streams_that_renew_in_turn_are_not_held_beside_a_shorter_lease() {
    let (_server, client) = start_with_client(&[]).await;
    grant(&client, LEASE, 600).await;
    grant(&client, LEASE + 1, 600).await;
    grant(&client, LEASE + 2, 300).await;
    let streams = join_all((0..40).map(|_| Renewals::open(&client))).await;
    sleep(Duration::from_millis(600)).await;
    // With holds of up to 250 ms, these would take 10 s.
    let renewals = async {
        for mut stream in streams {
            stream.renew(LEASE + 1).await;
        }
    };
    let limit = Duration::from_secs(8);
    timeout(limit, renewals).await.expect("no holds");
}
