//! Reports readiness and shutdown to a service manager, by the protocol of `sd_notify(3)`, and
//! marks the priority of lines for its journal, as in `sd-daemon(3)`.

use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tracing::{Level, warn};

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

/// Whether systemd has connected `stream` to the journal. A child process inherits the variable
/// even if its output goes elsewhere, so this compares the stream's identity with it.
pub(crate) fn is_journal(stream: impl AsFd) -> bool {
    let (Ok(journal), Ok(file)) = (std::env::var("JOURNAL_STREAM"), rustix::fs::fstat(stream))
    else {
        return false;
    };
    journal == format!("{}:{}", file.st_dev, file.st_ino)
}

/// Starts each line of `text` with the syslog priority for `level`, which the journal removes.
pub(crate) fn with_priority(level: Level, text: &[u8]) -> Vec<u8> {
    let priority: &[u8] = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    let lines = text.split_inclusive(|&byte| byte == b'\n');
    Vec::from_iter(lines.flat_map(|line| [priority, line])).concat()
}

/// Prints a message on stderr without the log, and with its priority if that is the journal.
pub fn print(level: Level, message: impl Display) {
    let mut text = format!("{message}\n").into_bytes();
    if is_journal(io::stderr()) {
        text = with_priority(level, &text);
    }
    let _ = io::stderr().write_all(&text);
}
