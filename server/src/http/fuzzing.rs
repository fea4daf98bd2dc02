//! Access to a private stream adapter, for its fuzz target.

use tokio::io::AsyncRead;

use super::quirks::authority::LenientAuthority;

/// Reads the client's side of an HTTP/2 connection as the server does.
pub fn lenient_authority(stream: impl AsyncRead + Unpin) -> impl AsyncRead + Unpin {
    LenientAuthority::new(stream)
}
