//! Lets a second thread, the *standby*, accept on a TCP listener while the listener's own threads,
//! the *primary*, are stalled. `probes::standby` uses this to respond to liveness probes.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, OwnedSemaphorePermit, mpsc};

/// A connection that the standby has accepted and passes to the primary. The permits limit how many
/// can be queued.
type Passed = (std::net::TcpStream, OwnedSemaphorePermit);

/// The side of the listener that its own threads accept on.
#[derive(Debug)]
pub(crate) struct Primary {
    listener: TcpListener,
    accepted: Arc<AtomicU64>,
    passed: Mutex<mpsc::UnboundedReceiver<Passed>>,
}

/// The side of the listener that the second thread accepts on.
#[derive(Debug)]
pub(crate) struct Standby {
    listener: std::net::TcpListener,
    accepted: Arc<AtomicU64>,
    passed: mpsc::UnboundedSender<Passed>,
}

/// Creates both sides, which replace `listener`.
pub(super) fn pair(listener: &TcpListener) -> io::Result<(Primary, Standby)> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let socket: std::net::TcpListener = listener.as_fd().try_clone_to_owned()?.into();
    let primary = Primary {
        listener: TcpListener::from_std(socket.try_clone()?)?,
        accepted: Arc::default(),
        passed: Mutex::new(receiver),
    };
    let standby = Standby {
        listener: socket,
        accepted: Arc::clone(&primary.accepted),
        passed: sender,
    };
    Ok((primary, standby))
}

impl Primary {
    /// The next connection from the standby, or else from the socket. Cancel-safe.
    pub(super) async fn accept(&self) -> io::Result<TcpStream> {
        let stream = tokio::select! {
            biased;
            Some((stream, _)) = async { self.passed.lock().await.recv().await } => {
                TcpStream::from_std(stream)
            }
            accepted = self.listener.accept() => accepted.map(|(stream, _)| stream),
        };
        self.accepted.fetch_add(1, Ordering::Relaxed);
        stream
    }
}

impl Standby {
    /// The nonblocking socket.
    pub(crate) const fn listener(&self) -> &std::net::TcpListener {
        &self.listener
    }

    /// The number of connections that the primary has taken.
    pub(crate) fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Queues a nonblocking connection for the primary, which releases `permit`.
    pub(crate) fn hand_to_primary(
        &self,
        stream: std::net::TcpStream,
        permit: OwnedSemaphorePermit,
    ) {
        // If the listener has stopped, this closes the connection.
        let _ = self.passed.send((stream, permit));
    }
}
