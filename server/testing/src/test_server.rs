//! Runs a member on a thread of its own, until its handle is dropped.

use std::ffi::OsString;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::error::{Cause, Error};
use crate::member::{start_in, temporary_directory};

/// How long a stop waits for work that may still write to the data directory: an unfinished
/// startup, or a blocking task.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A one-member cluster in this process. See the [crate's example](crate).
///
/// Dropping it closes its connections, stops the member and removes its directory. That blocks the
/// thread briefly; [`stop`](Self::stop) does the same without blocking.
#[derive(Debug)]
#[must_use = "the server stops when it is dropped"]
pub struct TestServer {
    location: Location,
    thread: ServerThread,
}

#[derive(Debug)]
struct Location {
    endpoints: Vec<String>,
    data_dir: PathBuf,
}

/// Stops and joins the thread on drop.
#[derive(Debug)]
struct ServerThread {
    stop: watch::Sender<()>,
    result: oneshot::Receiver<Result<(), Error>>,
    handle: Option<JoinHandle<()>>,
}

impl TestServer {
    /// Starts an empty server on 127.0.0.1, and waits until it serves requests.
    ///
    /// # Errors
    ///
    /// The system cannot provide a temporary directory, a port, a thread or a file descriptor.
    pub async fn start() -> Result<Self, Error> {
        Self::spawn(Vec::new()).await
    }

    /// Like [`start`](Self::start), with flags of the `quorate` program, most of which are etcd's.
    /// The logging flags have no effect.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let server = quorate_testing::TestServer::start_with(["--max-request-bytes=1024"]).await?;
    /// let mut client = etcd_client::Client::connect(server.endpoints(), None).await?;
    /// assert!(client.put("large", vec![0; 2048], None).await.is_err());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As for `start`. Also, a flag is invalid or selects another data directory.
    pub async fn start_with(
        flags: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Self, Error> {
        Self::spawn(flags.into_iter().map(Into::into).collect()).await
    }

    /// The URLs to give to a client, such as `http://127.0.0.1:41873`.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.location.endpoints
    }

    /// The temporary data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.location.data_dir
    }

    /// Closes all connections, stops the member and removes its directory.
    ///
    /// # Errors
    ///
    /// The member had failed, for example on a disk error, or the directory cannot be removed.
    pub async fn stop(mut self) -> Result<(), Error> {
        self.thread.finish().await
    }

    async fn spawn(flags: Vec<OsString>) -> Result<Self, Error> {
        let (stop, stop_requested) = watch::channel(());
        let (started, location) = oneshot::channel();
        let (ended, result) = oneshot::channel();
        let handle = thread::Builder::new()
            .name("quorate-test".to_owned())
            .spawn(move || drop(ended.send(serve(flags, started, stop_requested))))
            .map_err(|error| Cause::System("start a thread", error))?;
        let mut thread = ServerThread {
            stop,
            result,
            handle: Some(handle),
        };
        match location.await {
            Ok(location) => Ok(Self { location, thread }),
            Err(_) => thread.finish().await.and(Err(Cause::Panic.into())),
        }
    }
}

impl ServerThread {
    async fn finish(&mut self) -> Result<(), Error> {
        self.stop.send_replace(());
        (&mut self.result).await.map_err(|_| Cause::Panic)?
    }
}

impl Drop for ServerThread {
    fn drop(&mut self) {
        self.stop.send_replace(());
        if let Some(handle) = self.handle.take() {
            // The panic hook has already reported any panic.
            let _ = handle.join();
        }
    }
}

/// The server's thread, from startup to the removal of the directory.
fn serve(
    flags: Vec<OsString>,
    started: oneshot::Sender<Location>,
    mut stop: watch::Receiver<()>,
) -> Result<(), Error> {
    let flags = peer_flags()?.into_iter().chain(flags).collect();
    let clients = runtime()?;
    let directory = temporary_directory()?;
    let mut startup_stop = stop.clone();
    let abandoned = async {
        let _ = startup_stop.changed().await;
        sleep(STOP_TIMEOUT).await;
    };
    let startup = run_until(&clients, start_in(directory.path(), flags), abandoned);
    let Some(Ok((server, endpoint))) = startup else {
        // Removing the directory needs file descriptors, and startup may have failed for lack of
        // them. Ending the runtime first frees some.
        clients.shutdown_timeout(STOP_TIMEOUT);
        return startup.transpose().map(drop);
    };
    let _ = started.send(Location {
        endpoints: vec![endpoint],
        data_dir: directory.path().to_owned(),
    });

    let (shut_down, shutdown) = oneshot::channel::<()>();
    let mut running = pin!(server.run(async { drop(shutdown.await) }));
    let ended = run_until(&clients, &mut running, stop.changed());
    // A graceful shutdown would wait for clients, whose thread may be the one that waits in `drop`.
    // Ending their runtime first closes the connections.
    clients.shutdown_timeout(STOP_TIMEOUT);
    drop(shut_down);
    match ended {
        Some(result) => result,
        None => runtime()?.block_on(running),
    }
    .map_err(Cause::Server)?;
    let removed = directory.close();
    Ok(removed.map_err(|error| Cause::System("remove the temporary directory", error))?)
}

/// A member needs its peer URL before it starts, so the port is found in advance. If another
/// process takes it meanwhile, the member still starts, because it has no peers.
fn peer_flags() -> Result<[OsString; 2], Cause> {
    let address = TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .map_err(|error| Cause::System("find a free port", error))?;
    let names = ["listen-peer-urls", "initial-advertise-peer-urls"];
    Ok(names.map(|name| format!("--{name}=http://{address}").into()))
}

/// The result of `work`, or `None` if `cancel` completes first.
fn run_until<T>(
    runtime: &Runtime,
    work: impl Future<Output = T>,
    cancel: impl Future,
) -> Option<T> {
    runtime.block_on(async {
        tokio::select! {
            result = work => Some(result),
            _ = cancel => None,
        }
    })
}

fn runtime() -> Result<Runtime, Cause> {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Cause::System("create a runtime", error))
}
