//! Measures what stalled watchers cost the server and the other watchers of the same key.
//!
//! `cargo bench -p quorate-benches --bench watchers [-- --stall SECONDS --stalled N]`. Fails if an
//! event is missing, duplicated or out of order.
#![allow(clippy::print_stdout, reason = "a bench prints")]

use std::cell::{Cell, RefCell};
use std::io;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quorate_benches::server::Server;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};

/// The load during the stall: active watchers, writers, event rate and value size.
const READERS: usize = 20;
const WRITERS: usize = 32;
const EVENTS_PER_SECOND: f64 = 5000.0;
const STALL_BYTES: usize = 256;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if !arguments.iter().any(|argument| argument == "--bench") {
        return ExitCode::SUCCESS;
    }
    let number = |name: &str, fallback: usize| {
        let at = arguments.iter().position(|argument| argument == name);
        let given = at.and_then(|at| arguments.get(at + 1)?.parse().ok());
        given.unwrap_or(fallback)
    };
    let stall = Duration::from_secs(number("--stall", 10) as u64);
    let server = Server::quorate("quorate", &[]);
    match server.and_then(|server| run_local(measure_stall(&server, stall, number("--stalled", 1))))
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("the bench failed: {error}");
            ExitCode::FAILURE
        }
    }
}

fn nanos(nanos: u64) -> Duration {
    Duration::from_micros(nanos / 1000)
}

fn run_local<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    LocalSet::new().block_on(&runtime, work)
}

/// What all watchers of a run have seen together.
struct Tally {
    /// When each event was sent.
    sent: RefCell<Vec<Instant>>,
    /// How many watchers received each event.
    received: RefCell<Vec<usize>>,
    latency: RefCell<Histogram<u64>>,
    watchers: usize,
    /// The number of events that all watchers have received.
    delivered: Cell<usize>,
    changed: Notify,
    failure: RefCell<Option<String>>,
}

impl Tally {
    fn new(watchers: usize) -> Rc<Self> {
        Rc::new(Self {
            sent: RefCell::default(),
            received: RefCell::default(),
            latency: RefCell::new(
                Histogram::new(3).expect("three significant digits are supported"),
            ),
            watchers,
            delivered: Cell::new(0),
            changed: Notify::new(),
            failure: RefCell::default(),
        })
    }

    /// Records the send time of a new event, and returns its sequence number.
    fn record_send(&self) -> usize {
        self.sent.borrow_mut().push(Instant::now());
        self.received.borrow_mut().push(0);
        self.received.borrow().len() - 1
    }

    fn receive(&self, event: usize, now: Instant) {
        let delay = now.duration_since(self.sent.borrow()[event]);
        let delay = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        let _ = self.latency.borrow_mut().record(delay);
        let received = &mut self.received.borrow_mut()[event];
        *received += 1;
        if *received == self.watchers {
            self.delivered.set(self.delivered.get() + 1);
            self.changed.notify_one();
        }
    }

    fn fail(&self, description: String) {
        self.failure.borrow_mut().get_or_insert(description);
        self.changed.notify_one();
    }

    async fn wait_for_events(&self, done: usize) -> io::Result<()> {
        while self.delivered.get() < done {
            let woken =
                tokio::time::timeout(Duration::from_secs(30), self.changed.notified()).await;
            if let Some(description) = self.failure.borrow().as_ref() {
                return Err(io::Error::other(description.clone()));
            }
            if woken.is_err() {
                let description =
                    format!("only {} of {done} events reached all", self.delivered.get());
                return Err(io::Error::other(description));
            }
        }
        Ok(())
    }
}

/// Reads a watch to its end, checking that every event arrives once and in order. Only the watched
/// key is written, so the indexes are consecutive.
async fn watch(mut stream: TcpStream, mut buffer: Vec<u8>, tally: Rc<Tally>) {
    let mut next = None;
    loop {
        let mut begin = 0;
        let now = Instant::now();
        while let Some(end) = find(&buffer[begin..], b"\n") {
            if let Some((number, index)) = event(&buffer[begin..begin + end]) {
                if next.is_some_and(|next| next != index) {
                    return tally.fail(format!("event {index} instead of {next:?}"));
                }
                next = Some(index + 1);
                tally.receive(number, now);
            }
            begin += end + 1;
        }
        buffer.drain(..begin);
        match stream.read_buf(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
    }
}

/// Parses an event line into the sequence number in its value and its index.
fn event(line: &[u8]) -> Option<(usize, u64)> {
    let after = |name: &[u8]| Some(&line[find(line, name)? + name.len()..]);
    let number = after(b"\"value\":\"")?.get(..8)?;
    let index = after(b"\"modifiedIndex\":")?;
    let digits = index.iter().take_while(|byte| byte.is_ascii_digit());
    let index = &index[..digits.count()];
    let number = std::str::from_utf8(number).ok()?.parse().ok()?;
    let index = std::str::from_utf8(index).ok()?.parse().ok()?;
    Some((number, index))
}

/// Measures the active watchers with and without `slow` stalled ones, which later resume reading.
async fn measure_stall(server: &Server, span: Duration, slow: usize) -> io::Result<()> {
    let address = server.address;
    let target = "/v2/keys/stall?wait=true&stream=true";
    for slow in [0, slow] {
        let tally = Tally::new(READERS);
        for _ in 0..READERS {
            let (stream, rest) = open(TcpStream::connect(address).await?, target).await?;
            spawn_local(watch(stream, rest, Rc::clone(&tally)));
        }
        let mut stalled = Vec::new();
        for _ in 0..slow {
            let socket = TcpSocket::new_v4()?;
            socket.set_recv_buffer_size(16 << 10)?;
            stalled.push(open(socket.connect(address).await?, target).await?);
        }
        let (began, before) = (Instant::now(), server.resident()?);
        let mut writers = Vec::new();
        for _ in 0..WRITERS {
            let mut stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let tally = Rc::clone(&tally);
            writers.push(spawn_local(async move {
                while began.elapsed() < span {
                    let due = began.elapsed().as_secs_f64() * EVENTS_PER_SECOND;
                    if tally.sent.borrow().len() as f64 >= due {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        continue;
                    }
                    let number = tally.record_send();
                    let value = format!("{number:08}{:x<STALL_BYTES$}", "");
                    put(&mut stream, "stall", &value).await?;
                }
                Ok::<_, io::Error>(())
            }));
        }
        for writer in writers {
            writer.await.map_err(io::Error::other)??;
        }
        let events = tally.sent.borrow().len();
        tally.wait_for_events(events).await?;
        let grown = server.resident()?.saturating_sub(before) / 1024;
        let latency = tally.latency.borrow().clone();
        println!(
            "{slow} stalled: {events} events in {:.1?}, p50 {:?}, p99 {:?}, p99.9 {:?}, max {:?}, \
             RSS +{grown} KiB",
            began.elapsed(),
            nanos(latency.value_at_quantile(0.5)),
            nanos(latency.value_at_quantile(0.99)),
            nanos(latency.value_at_quantile(0.999)),
            nanos(latency.max()),
        );
        for (stream, rest) in stalled.into_iter().take(1) {
            let resumed = Tally::new(1);
            for _ in 0..events {
                resumed.record_send();
            }
            let began = Instant::now();
            spawn_local(watch(stream, rest, Rc::clone(&resumed)));
            resumed.wait_for_events(events).await?;
            println!(
                "one resumes: all {events} events in {:.1?}, none missing",
                began.elapsed()
            );
        }
    }
    Ok(())
}

/// Sends a request and reads the response headers. Returns the stream and any bytes after them.
async fn open(mut stream: TcpStream, target: &str) -> io::Result<(TcpStream, Vec<u8>)> {
    let request = format!("GET {target} HTTP/1.1\r\nHost: bench\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut buffer = Vec::with_capacity(1024);
    loop {
        if let Some(end) = find(&buffer, b"\r\n\r\n") {
            buffer.drain(..end + 4);
            return Ok((stream, buffer));
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

async fn put(stream: &mut TcpStream, key: &str, value: &str) -> io::Result<()> {
    let request = format!(
        "PUT /v2/keys/{key} HTTP/1.1\r\nHost: bench\r\n\
         Content-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: {}\r\n\r\nvalue={value}",
        value.len() + 6
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::with_capacity(1024);
    // The response ends with its single-line JSON body.
    while !response.ends_with(b"}\n") {
        if stream.read_buf(&mut response).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    if response.starts_with(b"HTTP/1.1 20") {
        Ok(())
    } else {
        Err(io::Error::other(
            String::from_utf8_lossy(&response).into_owned(),
        ))
    }
}

fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    haystack
        .windows(needle.len())
        .position(|window| window == needle)
}
