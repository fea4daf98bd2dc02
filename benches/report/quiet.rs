//! Measures what most clusters serve: one request at a time, a watch for each connection, and a few
//! keepalives. Nothing is batched there, so each request pays for its own wakeups and syncs.

use std::io;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use futures_util::stream;
use quorate_benches::cluster::Site;
use quorate_client::{GrpcClient, Trust};
use quorate_load::{Api, Workload};
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::{interval_at, timeout};

use crate::contender::{Contender, etcd_name};
use crate::page::table;
use crate::sample::Metric::{Cpu, P50};
use crate::sample::{Sample, interleave};
use crate::settings::Settings;

/// The kernel counts CPU time in ticks of 10 ms, of which a shorter run would have too few.
const DURATION_MIN: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);
const CALLS_PER_SECOND: u32 = 500;
const CONNECTIONS: usize = 200;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const TTL_SECONDS: i64 = 10;

#[derive(Clone, Copy)]
enum Call {
    Lock,
    Watch,
    TimeToLive,
    Status,
    Keepalive,
}

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let duration = settings.duration.max(DURATION_MIN);
    let paced = |workload| {
        let mut plan = settings.plan(workload, 64);
        (plan.rate, plan.duration) = (Some(CALLS_PER_SECOND.into()), duration);
        plan
    };
    let mut events = settings.fan_out(1, CONNECTIONS);
    (events.connections, events.window, events.duration) = (CONNECTIONS, 1, duration);
    let plans = [
        ("put", paced(Workload::Put)),
        ("get", paced(Workload::Get)),
        ("an event to 200 connections", events),
    ];
    let calls = [
        ("lock and unlock", Call::Lock),
        ("create and cancel a watch", Call::Watch),
        ("TimeToLive with keys", Call::TimeToLive),
        ("Status", Call::Status),
        ("keepalives of 200 connections", Call::Keepalive),
    ];
    let mut rows = Vec::new();
    for (members, size) in [(1, "1 member"), (3, "3 members")] {
        let pair = Contender::v3_pair(settings, members, &Site::LOOPBACK)?;
        // Measures `load` on quorate and etcd, and adds a row to the table.
        let mut add = |name, load: &dyn Fn(&Contender) -> io::Result<Sample>| {
            println!("{size}, {name}");
            let samples = interleave(settings.rounds, &pair, load)?;
            let (cpu, latency) = (
                Cpu.compare(&samples[0], &samples[1]),
                P50.beside_etcd(&samples),
            );
            rows.push(format!("{size}, {name} | {cpu} | {latency}"));
            io::Result::Ok(())
        };
        for (name, plan) in &plans {
            pair.iter().try_for_each(|it| it.fill(Api::V3, plan))?;
            add(*name, &|it| it.measure(Api::V3, plan))?;
        }
        for (name, call) in calls {
            add(name, &|it| measure(it, call, duration))?;
        }
    }
    let etcd = etcd_name(&settings.etcd3)?;
    let heading = format!("Server CPU for | quorate | {etcd} | Ratio | p50 (etcd)");
    let method = format!("Medians of {} rounds of {duration:?}.", settings.rounds);
    Ok([table(&heading, &rows), method].join("\n"))
}

#[tokio::main(flavor = "current_thread")]
async fn measure(contender: &Contender, call: Call, duration: Duration) -> io::Result<Sample> {
    let cluster = &contender.cluster;
    let (addresses, period) = match call {
        Call::Keepalive => {
            let all = cluster.addresses().into_iter().cycle();
            (Vec::from_iter(all.take(CONNECTIONS)), RENEWAL_INTERVAL)
        }
        Call::Lock | Call::Watch | Call::TimeToLive | Call::Status => (
            vec![cluster.leader()?.address],
            Duration::from_secs(1) / CALLS_PER_SECOND,
        ),
    };
    let measure = async {
        let connect = |address| Client::new(format!("http://{address}"), call, duration);
        let clients = try_join_all(addresses.iter().map(connect)).await?;
        let (before, started) = (cluster.processor_time()?, Instant::now());
        let run = async |(position, mut client): (usize, Client)| {
            // The clients are spread evenly over the period.
            let offset = period.mul_f64(position as f64 / addresses.len() as f64);
            let mut ticks = interval_at((started + offset).into(), period);
            let mut latencies = Vec::new();
            while ticks.tick().await.into_std() < started + duration && started.elapsed() < duration
            {
                let sent = Instant::now();
                client.call(call).await?;
                latencies.push(sent.elapsed().as_secs_f64());
            }
            io::Result::Ok(latencies)
        };
        let latencies = try_join_all(clients.into_iter().enumerate().map(run)).await?;
        let (mut latencies, cpu) = (latencies.concat(), cluster.processor_time()? - before);
        latencies.sort_by(f64::total_cmp);
        let quantile = |permille: usize| latencies[latencies.len() * permille / 1000];
        Ok(contender.logged(Sample {
            rate: latencies.len() as f64 / started.elapsed().as_secs_f64(),
            p50: quantile(500),
            p99: quantile(990),
            p999: quantile(999),
            cpu: cpu.as_secs_f64() / latencies.len() as f64,
        }))
    };
    timeout(TIMEOUT + duration, measure).await?
}

/// A connection with a lease, and with a stream for keepalives and one for watches.
struct Client {
    grpc: GrpcClient,
    lease: i64,
    keepalives: Exchange<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>,
    watches: Exchange<pb::WatchRequest, pb::WatchResponse>,
}

impl Client {
    async fn new(url: String, call: Call, duration: Duration) -> io::Result<Self> {
        let grpc = GrpcClient::new(&url, &Trust::default()).map_err(io::Error::other)?;
        let ttl = match call {
            Call::Keepalive => TTL_SECONDS,
            Call::Lock | Call::Watch | Call::TimeToLive | Call::Status => {
                TTL_SECONDS + duration.as_secs().cast_signed()
            }
        };
        let granted = grpc.lease_grant(pb::LeaseGrantRequest { id: 0, ttl }).await;
        let id = granted.map_err(io::Error::other)?.id;
        let renewal = pb::LeaseKeepAliveRequest { id };
        Ok(Self {
            keepalives: Exchange::open(&grpc, "/etcdserverpb.Lease/LeaseKeepAlive", renewal)
                .await?,
            watches: Exchange::open(&grpc, "/etcdserverpb.Watch/Watch", create_watch()).await?,
            lease: id,
            grpc,
        })
    }

    async fn call(&mut self, call: Call) -> io::Result<()> {
        let (grpc, id) = (&self.grpc, self.lease);
        let is_right = match call {
            Call::Lock => {
                let name = "/bench/lock".into();
                let lock = grpc.unary("/v3lockpb.Lock/Lock", pb::LockRequest { name, lease: id });
                let pb::LockResponse { key, .. } = lock.await.map_err(io::Error::other)?;
                let unlock = grpc.unary("/v3lockpb.Lock/Unlock", pb::UnlockRequest { key });
                let pb::UnlockResponse { header } = unlock.await.map_err(io::Error::other)?;
                header.is_some()
            }
            Call::Watch => {
                let watch_id = self.watches.send(create_watch()).await?.watch_id;
                let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
                let request_union = Some(cancel);
                let response = self.watches.send(pb::WatchRequest { request_union });
                response.await?.canceled
            }
            Call::TimeToLive => {
                let ttl = grpc.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true });
                ttl.await.map_err(io::Error::other)?.ttl > 0
            }
            Call::Status => {
                let status = grpc.unary("/etcdserverpb.Maintenance/Status", pb::StatusRequest {});
                let pb::StatusResponse { leader, .. } = status.await.map_err(io::Error::other)?;
                leader != 0
            }
            Call::Keepalive => {
                let renewed = self.keepalives.send(pb::LeaseKeepAliveRequest { id });
                renewed.await?.ttl == TTL_SECONDS
            }
        };
        (is_right.then_some(())).ok_or_else(|| io::Error::other("a response is wrong"))
    }
}

fn create_watch() -> pb::WatchRequest {
    let request = pb::WatchCreateRequest {
        key: "/bench/quiet".into(),
        ..Default::default()
    };
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(request)),
    }
}

/// A stream on which each request gets one response.
struct Exchange<Request, Response> {
    requests: mpsc::Sender<Request>,
    responses: tonic::Streaming<Response>,
}

impl<Request, Response> Exchange<Request, Response>
where
    Request: prost::Message + 'static,
    Response: prost::Message + Default + 'static,
{
    /// etcd accepts a stream only with its `first` request, whose response this drops.
    async fn open(grpc: &GrpcClient, path: &'static str, first: Request) -> io::Result<Self> {
        let (requests, mut receiver) = mpsc::channel(1);
        requests
            .try_send(first)
            .or(Err(io::ErrorKind::BrokenPipe))?;
        let stream = stream::poll_fn(move |context| receiver.poll_recv(context));
        let responses = grpc.streaming(path, stream).await;
        let mut this = Self {
            requests,
            responses: responses.map_err(io::Error::other)?,
        };
        this.receive().await?;
        Ok(this)
    }

    async fn send(&mut self, request: Request) -> io::Result<Response> {
        let sent = self.requests.send(request).await;
        sent.or(Err(io::ErrorKind::BrokenPipe))?;
        self.receive().await
    }

    async fn receive(&mut self) -> io::Result<Response> {
        let response = self.responses.message().await.map_err(io::Error::other)?;
        Ok(response.ok_or(io::ErrorKind::UnexpectedEof)?)
    }
}
