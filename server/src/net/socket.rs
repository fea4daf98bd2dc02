//! Listeners and connections over either TCP or a Unix domain socket.

use std::fmt::Debug;
use std::fs;
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Weak;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tracing::debug;

use super::standby::{self, Primary, Standby};

/// The limit on unsent bytes in a socket's buffer (`TCP_NOTSENT_LOWAT`). The kernel would otherwise
/// queue megabytes of a large response, and the small responses of the same HTTP/2 connection would
/// wait behind them. This does not limit the data in flight.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// A listening socket. A socket file is removed when this is dropped.
#[derive(Debug)]
pub(crate) enum Acceptor {
    Tcp(TcpListener),
    /// A TCP listener on which a second thread, the standby, accepts while this listener's own
    /// threads are stalled. It also yields the connections that the standby has accepted.
    WithStandby(Primary),
    Unix(UnixListener, PathBuf),
}

impl Acceptor {
    /// Listens at `path`. Replaces a socket left by a crash, but no live socket and no other file.
    pub(crate) fn unix(path: &Path) -> io::Result<Self> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket
            && let Err(error) = std::os::unix::net::UnixStream::connect(path)
            && error.kind() == io::ErrorKind::ConnectionRefused
        {
            fs::remove_file(path)?;
        }
        Ok(Self::Unix(UnixListener::bind(path)?, path.to_owned()))
    }

    /// Lets another thread accept too, if this is a TCP listener.
    pub(crate) fn add_standby(&mut self) -> io::Result<Option<Standby>> {
        let Self::Tcp(listener) = self else {
            return Ok(None);
        };
        let (primary, standby) = standby::pair(listener)?;
        *self = Self::WithStandby(primary);
        Ok(Some(standby))
    }

    pub(crate) async fn accept(&self) -> io::Result<Stream> {
        let stream = match self {
            Self::Tcp(listener) => listener.accept().await?.0,
            Self::WithStandby(primary) => primary.accept().await?,
            Self::Unix(listener, _) => {
                return Ok(Stream::new(Socket::Unix(listener.accept().await?.0)));
            }
        };
        // Nagle's algorithm would delay the events of a watch.
        if let Err(error) = stream.set_nodelay(true) {
            debug!(%error, "cannot set TCP_NODELAY");
        }
        #[cfg(target_os = "linux")]
        if let Err(error) = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
        {
            debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
        }
        Ok(stream.into())
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            // If this fails, the next start replaces the file.
            let _ = fs::remove_file(path);
        }
    }
}

/// An accepted connection.
#[derive(Debug)]
pub(crate) struct Stream {
    socket: Socket,
    observer: Option<Weak<dyn ReadObserver>>,
    /// The bytes that [`Stream::read_ahead`] has taken from the socket.
    ahead: Vec<u8>,
    filter: Option<Box<dyn ReadFilter>>,
}

#[derive(Debug)]
enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// Learns how much is read from a [`Stream`] after another layer has taken it over.
pub(crate) trait ReadObserver: Debug + Send + Sync {
    fn on_read(&self, bytes: usize);
}

/// Edits what is read from a [`Stream`] after another layer has taken it over.
pub(crate) trait ReadFilter: Debug + Send + Sync {
    fn edit(&mut self, bytes: &mut [u8]);
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::new(Socket::Tcp(stream))
    }
}

impl Stream {
    const fn new(socket: Socket) -> Self {
        Self {
            socket,
            observer: None,
            ahead: Vec::new(),
            filter: None,
        }
    }

    pub(crate) fn observe(&mut self, observer: Weak<dyn ReadObserver>) {
        self.observer = Some(observer);
    }

    /// Lets the caller inspect the first `bytes_max` bytes of a connection. Each call reads at
    /// least one more byte, and returns all bytes so far. Later reads yield them again. A socket's
    /// `peek` would keep returning the same bytes, and never show that the client has closed.
    pub(crate) async fn read_ahead(&mut self, bytes_max: usize) -> io::Result<&[u8]> {
        let mut more = vec![0; bytes_max - self.ahead.len()];
        let length = match &mut self.socket {
            Socket::Tcp(stream) => stream.read(&mut more).await?,
            Socket::Unix(stream) => stream.read(&mut more).await?,
        };
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.ahead.extend_from_slice(&more[..length]);
        Ok(&self.ahead)
    }

    /// Whether the client of a TCP connection is known to have closed it.
    pub(crate) fn is_closed(&self) -> bool {
        let Socket::Tcp(stream) = &self.socket else {
            return false;
        };
        matches!(stream.peek(&mut [0]).now_or_never(), Some(Ok(0) | Err(_)))
    }

    /// The input that waits in the kernel, or 0 if that is unknown.
    pub(crate) fn unread_bytes(&self) -> u64 {
        let bytes = match &self.socket {
            Socket::Tcp(stream) => rustix::io::ioctl_fionread(stream),
            Socket::Unix(stream) => rustix::io::ioctl_fionread(stream),
        };
        bytes.unwrap_or(0)
    }

    pub(crate) fn filter(&mut self, filter: Box<dyn ReadFilter>) {
        self.filter = Some(filter);
    }

    /// The remote address of a TCP connection.
    pub(crate) fn remote(&self) -> io::Result<Option<SocketAddr>> {
        match &self.socket {
            Socket::Tcp(stream) => stream.peer_addr().map(Some),
            Socket::Unix(_) => Ok(None),
        }
    }

    /// The local and the remote address. A Unix socket counts as loopback.
    pub(crate) fn ips(&self) -> io::Result<[IpAddr; 2]> {
        Ok(match &self.socket {
            Socket::Tcp(stream) => {
                [stream.local_addr()?, stream.peer_addr()?].map(|end| end.ip().to_canonical())
            }
            Socket::Unix(_) => [Ipv4Addr::LOCALHOST.into(); 2],
        })
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        ready!(match &mut this.socket {
            _ if !this.ahead.is_empty() => {
                let length = this.ahead.len().min(buffer.remaining());
                buffer.put_slice(this.ahead.drain(..length).as_slice());
                Poll::Ready(Ok(()))
            }
            Socket::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Socket::Unix(stream) => Pin::new(stream).poll_read(context, buffer),
        })?;
        if let Some(observer) = this.observer.as_ref().and_then(Weak::upgrade) {
            observer.on_read(buffer.filled().len() - before);
        }
        if let Some(filter) = &mut this.filter {
            filter.edit(&mut buffer.filled_mut()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().socket {
            Socket::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Socket::Unix(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Copying a small response is cheaper than `writev`, which goes through the file layer.
        let mut buffer = [0; 2048];
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if let Some(flat) = buffer.get_mut(..length) {
            io::Write::write_vectored(&mut &mut *flat, slices)?;
            return self.poll_write(context, flat);
        }
        match &mut self.get_mut().socket {
            Socket::Tcp(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Socket::Unix(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().socket {
            Socket::Tcp(stream) => Pin::new(stream).poll_flush(context),
            Socket::Unix(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().socket {
            Socket::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Socket::Unix(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
