//! Reports readiness and shutdown to a service manager, by the protocol of `sd_notify(3)`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tracing::warn;

/// Sends `state` to `NOTIFY_SOCKET`, if that is set. A failure is logged.
pub fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    let send = |to| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &to);
    if let Err(error) = address(&socket).and_then(send) {
        warn!(%error, ?socket, "cannot notify systemd");
    }
}

/// A leading `@` selects Linux's abstract socket namespace.
fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt as _;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
