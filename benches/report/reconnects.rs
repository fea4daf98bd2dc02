//! Connects thousands of TLS clients to one member at once, as happens after its restart.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::time::Duration;

use hyper::HeaderMap;
use quorate_benches::server::processor_time;
use quorate_client::{GrpcClient, GrpcSettings};
use quorate_proto as pb;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::page::{count, number, table};
use crate::settings::Settings;
use crate::tls::{Certificates, P256, RSA_4096, Setup, TlsMember};

// gRPC's defaults for connection backoff.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(120);
const BACKOFF_FACTOR: f64 = 1.6;
const JITTER: f64 = 0.2;

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let mut rows = Vec::new();
    for (key_name, key) in [("ECDSA P-256", P256), ("RSA-4096", RSA_4096)] {
        let certificates = Certificates::new(key)?;
        for setup in [Setup::Quorate, Setup::Etcd] {
            let member = TlsMember::start(settings, setup, &certificates)?;
            let cells = measure(settings, &member)?;
            let row = format!("{key_name} | {} | {cells}", member.contender.name);
            println!("{row}");
            rows.push(row);
        }
    }
    let heading = "Server key | Server | Clients served | Time until all are served | \
                   Failed attempts | Server CPU | Client CPU";
    let clients = count(settings.reconnect_clients);
    Ok(table(heading, &rows) + &format!("\nOne run each, with {clients} clients."))
}

/// Returns the measured cells of one row, and prints the reasons of the failed attempts.
#[tokio::main(flavor = "current_thread")]
async fn measure(settings: &Settings, member: &TlsMember) -> io::Result<String> {
    let TlsMember { contender, target } = member;
    let grpc = GrpcSettings {
        // `connect` has the timeout, since it must include the handshake.
        connect_timeout: BACKOFF_MAX,
        skips_verification: true,
        ..GrpcSettings::default()
    };
    // This list keeps the connections of served clients open until the end.
    let mut clients = Vec::new();
    for _ in 0..settings.reconnect_clients {
        let client = GrpcClient::with_settings(&target.endpoints[0], &target.trust, grpc);
        let mut client = client.map_err(io::Error::other)?;
        // etcd's clients do not send quorate's header for failover.
        client.set_headers(HeaderMap::new());
        clients.push(client);
    }
    let server_before = contender.cluster.processor_time()?;
    let client_before = processor_time(std::process::id())?;
    let (started, limit) = (Instant::now(), settings.reconnect_timeout);
    let tasks = clients.iter().cloned().map(|client| async move {
        let mut errors = Vec::new();
        let result = timeout_at(started + limit, connect(&client, &mut errors)).await;
        (result.is_ok(), errors)
    });
    let (mut served, mut failures) = (0, BTreeMap::<String, u64>::new());
    for (is_served, errors) in JoinSet::from_iter(tasks).join_all().await {
        served += u64::from(is_served);
        for error in errors {
            *failures.entry(error).or_default() += 1;
        }
    }
    let seconds = |time: Duration| format!("{} s", number(time.as_secs_f64()));
    let time = match served == settings.reconnect_clients {
        true => seconds(started.elapsed()),
        false => format!("over {}", seconds(limit)),
    };
    for (error, times) in &failures {
        println!("  {times} × {error}");
    }
    let cells = [
        count(served),
        time,
        count(failures.values().sum()),
        seconds(contender.cluster.processor_time()? - server_before),
        seconds(processor_time(std::process::id())? - client_before),
    ];
    Ok(cells.join(" | "))
}

/// Retries until a linearizable get succeeds, and adds the error of each failed attempt.
async fn connect(client: &GrpcClient, errors: &mut Vec<String>) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let request = pb::RangeRequest {
            key: "/bench".into(),
            ..pb::RangeRequest::default()
        };
        match timeout(CONNECT_TIMEOUT.max(backoff), client.range(request)).await {
            Ok(Ok(_)) => return,
            Ok(Err(status)) => errors.push(status.message().to_owned()),
            Err(_) => errors.push("the client's timeout expired".to_owned()),
        }
        // Each `RandomState` has different keys, so this is a random number from -1 to 1.
        let random = RandomState::new().hash_one(0).cast_signed() as f64 / i64::MAX as f64;
        sleep(backoff.mul_f64(1.0 + JITTER * random)).await;
        backoff = backoff.mul_f64(BACKOFF_FACTOR).min(BACKOFF_MAX);
    }
}
