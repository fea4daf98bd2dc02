//! Runs the `etcd-client` crate as a client in `server/tests/interop/trouble`, which measures how
//! client libraries cope with faults.
//!
//! The arguments are root's password, which may be empty, and a list of endpoints for each client
//! instance. Each instance writes, watches and renews a lease, and prints the lines that
//! `protocol.py` there describes.

#![expect(clippy::print_stdout, reason = "the test reads these lines")]

use std::time::Duration;

use etcd_client::{Client, ConnectOptions, Error};
use tokio::time::{interval, sleep, timeout};

const PERIOD: Duration = Duration::from_millis(250);
const DEADLINE: Duration = Duration::from_secs(7);
const TTL_SECONDS: i64 = 15;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let mut arguments = std::env::args().skip(1);
    let mut options = ConnectOptions::new().with_auto_token_refresh(true);
    if let Some(password) = arguments.next().filter(|password| !password.is_empty()) {
        options = options.with_user("root", password);
    }
    for (instance, list) in arguments.enumerate() {
        let endpoints: Vec<_> = list.split(',').collect();
        let client = Client::connect(&endpoints, Some(options.clone())).await?;
        tokio::spawn(call(instance, client));
        // The streams use only the first endpoint. The library picks an endpoint at random and
        // reopens no stream, so otherwise chance would decide how many streams a member's failure
        // ends.
        let client = Client::connect(&endpoints[..1], Some(options.clone())).await?;
        let (watch, lease) = (watch(instance, client.clone()), lease(instance, client));
        tokio::spawn(async move { println!("{instance} dead {:?}", watch.await) });
        tokio::spawn(async move { println!("{instance} lost {:?}", lease.await) });
    }
    std::future::pending().await
}

async fn call(instance: usize, client: Client) {
    let mut ticks = interval(PERIOD);
    for number in 0..u64::MAX {
        ticks.tick().await;
        let mut client = client.clone();
        tokio::spawn(async move {
            println!("{instance} call {number}");
            match timeout(DEADLINE, client.put("written", "", None)).await {
                Ok(Ok(_)) => println!("{instance} ok {number}"),
                Ok(Err(error)) => println!("{instance} failed {number} {error}"),
                Err(error) => println!("{instance} failed {number} {error}"),
            }
        });
    }
}

async fn watch(instance: usize, mut client: Client) -> Result<(), Error> {
    let mut stream = client.watch("watched", None).await?;
    while let Some(response) = stream.message().await?.filter(|it| !it.canceled()) {
        for pair in response.events().iter().filter_map(|event| event.kv()) {
            println!("{instance} event {}", pair.value_str()?);
        }
    }
    Ok(())
}

async fn lease(instance: usize, mut client: Client) -> Result<(), Error> {
    let id = client.lease_grant(TTL_SECONDS, None).await?.id();
    let (mut keeper, mut responses) = client.lease_keep_alive(id).await?;
    loop {
        keeper.keep_alive().await?;
        if responses.message().await?.is_none_or(|it| it.ttl() <= 0) {
            return Ok(());
        }
        println!("{instance} renewed");
        sleep(Duration::from_secs(1)).await;
    }
}
