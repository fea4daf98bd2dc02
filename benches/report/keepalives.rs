//! Renews many leases on each stream, as a client library's `KeepAlive` does.

use std::io;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::GrpcClient;
use quorate_client::Trust;
use quorate_proto as pb;

use crate::contender::Contender;
use crate::sample::Sample;

const STREAMS: usize = 4;
const LEASES_PER_STREAM: usize = 2500;
const GRANTS_IN_FLIGHT: usize = 64;
const TTL_SECONDS: i64 = 3600;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Grants new leases, and renews all of them in repeated passes for `duration`. The sample's
/// latencies are those of whole passes.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(contender: &Contender, duration: Duration) -> io::Result<Sample> {
    let url = format!("http://{}", contender.cluster.leader()?.address);
    let measure = async {
        let holders = try_join_all((0..STREAMS).map(|_| Holder::new(&url))).await?;
        let (before, started) = (contender.cluster.processor_time()?, Instant::now());
        let mut passes = Vec::new();
        while passes.is_empty() || started.elapsed() < duration {
            let pass = Instant::now();
            try_join_all(holders.iter().map(Holder::renew_all)).await?;
            passes.push(pass.elapsed().as_secs_f64());
        }
        let total = (passes.len() * STREAMS * LEASES_PER_STREAM) as f64;
        passes.sort_by(f64::total_cmp);
        let quantile = |permille: usize| passes[passes.len() * permille / 1000];
        Ok(contender.logged(Sample {
            rate: total / passes.iter().sum::<f64>(),
            p50: quantile(500),
            p99: quantile(990),
            p999: quantile(999),
            cpu: (contender.cluster.processor_time()? - before).as_secs_f64() / total,
        }))
    };
    tokio::time::timeout(TIMEOUT + duration, measure).await?
}

struct Holder {
    client: GrpcClient,
    leases: Vec<i64>,
}

impl Holder {
    async fn new(url: &str) -> io::Result<Self> {
        let client = GrpcClient::new(url, &Trust::default()).map_err(io::Error::other)?;
        let request = pb::LeaseGrantRequest {
            id: 0,
            ttl: TTL_SECONDS,
        };
        let leases = stream::iter(0..LEASES_PER_STREAM)
            .map(|_| client.lease_grant(request))
            .buffer_unordered(GRANTS_IN_FLIGHT)
            .map_ok(|lease| lease.id)
            .try_collect()
            .await
            .map_err(io::Error::other)?;
        Ok(Self { client, leases })
    }

    async fn renew_all(&self) -> io::Result<()> {
        let requests = stream::iter(self.leases.clone()).map(|id| pb::LeaseKeepAliveRequest { id });
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        let responses = self.client.streaming(path, requests).await;
        let mut responses = responses.map_err(io::Error::other)?;
        for &id in &self.leases {
            let response: Option<pb::LeaseKeepAliveResponse> =
                responses.message().await.map_err(io::Error::other)?;
            if response.is_none_or(|it| (it.id, it.ttl) != (id, TTL_SECONDS)) {
                return Err(io::Error::other(format!("lease {id} was not renewed")));
            }
        }
        Ok(())
    }
}
