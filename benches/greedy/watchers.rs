//! Measures what stalled v2 watchers cost the member and the other watchers of the same key.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use quorate_benches::load::summary;
use quorate_harness::http::Client;
use quorate_load::Report;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use super::Result;
use super::rig::{Measured, Rig};

/// The load during the stall: active watchers, writers, event rate and value size.
const READERS: usize = 20;
const WRITERS: usize = 32;
const EVENTS_PER_SECOND: f64 = 5000.0;
const PADDING_BYTES: usize = 256;

const STALLED_BUFFER_BYTES: u32 = 16 << 10;
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const KEY: &str = "/v2/keys/stall";

/// The value of the last write. Every other value starts with its send time in microseconds, from
/// which a watcher computes the latency.
const END: &str = "end";

type Watch = Lines<BufReader<TcpStream>>;

/// Measures the active watchers without and with `stalled` ones, of which one later resumes.
pub(crate) async fn run(rig: &mut Rig, stalled: usize) -> Result<Measured> {
    let baseline = rig.measure(stall(rig, 0)).await?;
    rig.record(&baseline);
    rig.measure(stall(rig, stalled)).await
}

/// Writes the key while `count` watchers do not read, and checks that the others get every event.
async fn stall(rig: &Rig, count: usize) -> Result<(String, ())> {
    let server = rig.leader();
    let active = try_join_all((0..READERS).map(|_| open(server.address, None))).await?;
    let mut stalled = Vec::new();
    for _ in 0..count {
        stalled.push(open(server.address, Some(STALLED_BUFFER_BYTES)).await?);
    }
    let duration = Duration::from_secs(rig.arguments.seconds.unwrap_or(10));
    let (began, before) = (Instant::now(), server.resident()?);
    let readers = FuturesUnordered::from_iter(active.into_iter().map(|it| read(it, began)));
    let (events, reports) = tokio::try_join!(
        write(server.address, began, duration),
        readers.try_collect::<Vec<_>>(),
    )?;
    let check = |report: &Report| match report.latency.len() {
        received if received == events => Ok(()),
        received => Err(format!("a watcher got {received} of {events} events")),
    };
    let mut total = Report {
        succeeded: events,
        elapsed: began.elapsed(),
        ..Report::default()
    };
    for report in reports {
        check(&report)?;
        total.latency += report.latency;
    }
    let grown = server.resident()?.saturating_sub(before) >> 10;
    let mut outcome = format!(
        "{count} stalled: {events} events, {}, RSS +{grown} KiB",
        summary(&total)
    );
    if let Some(watch) = stalled.pop() {
        let resumed = Instant::now();
        check(&read(watch, began).await?)?;
        outcome += &format!("; one resumed, and got all in {:.1?}", resumed.elapsed());
    }
    Ok((outcome, ()))
}

/// Opens a watch, and reads the head of its response.
async fn open(address: SocketAddr, buffer_bytes: Option<u32>) -> Result<Watch> {
    let socket = TcpSocket::new_v4()?;
    if let Some(bytes) = buffer_bytes {
        socket.set_recv_buffer_size(bytes)?;
    }
    let mut stream = socket.connect(address).await?;
    let request = format!("GET {KEY}?wait=true&stream=true HTTP/1.1\r\nHost: bench\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut lines = BufReader::new(stream).lines();
    while !lines.next_line().await?.ok_or("no response")?.is_empty() {}
    Ok(lines)
}

/// Writes the key for `duration`, and then [`END`]. Returns the number of writes before that.
async fn write(address: SocketAddr, began: Instant, duration: Duration) -> Result<u64> {
    let put = async |client: &mut Client, value: &str| -> Result<()> {
        let response = client.ask("PUT", KEY, &format!("value={value}")).await;
        if !response.is_done() {
            return Err(response.body.into());
        }
        Ok(())
    };
    let sent = Cell::new(0);
    let writer = |_| async {
        let mut client = Client::connect(address).await;
        while began.elapsed() < duration {
            if sent.get() as f64 >= began.elapsed().as_secs_f64() * EVENTS_PER_SECOND {
                sleep(Duration::from_millis(1)).await;
                continue;
            }
            sent.set(sent.get() + 1);
            let value = format!("{}{:x<PADDING_BYTES$}", began.elapsed().as_micros(), "");
            put(&mut client, &value).await?;
        }
        Result::<()>::Ok(())
    };
    try_join_all((0..WRITERS).map(writer)).await?;
    put(&mut Client::connect(address).await, END).await?;
    Ok(sent.get())
}

/// Reads a watch up to [`END`], and returns the latencies. Fails if an event is repeated or out of
/// order.
async fn read(mut watch: Watch, began: Instant) -> Result<Report> {
    let (mut report, mut last) = (Report::default(), 0);
    loop {
        let line = timeout(EVENT_TIMEOUT, watch.next_line()).await??;
        let line = line.ok_or("a watch ended")?;
        // The other lines delimit chunks.
        let Some((_, value)) = line.split_once(r#""value":""#) else {
            continue;
        };
        let (_, index) = value.split_once(r#""modifiedIndex":"#).ok_or("no index")?;
        let index = leading_number(index)?;
        if index <= last {
            return Err(format!("event {index} follows event {last}").into());
        }
        last = index;
        if value.starts_with(END) {
            return Ok(report);
        }
        let latency = began.elapsed() - Duration::from_micros(leading_number(value)?);
        report.latency.record(latency.as_nanos().try_into()?)?;
    }
}

fn leading_number(text: &str) -> Result<u64> {
    let mut parts = text.split(|it: char| !it.is_ascii_digit());
    Ok(parts.next().unwrap_or_default().parse()?)
}
