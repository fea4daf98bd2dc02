//! Connects to a client URL over TCP or a Unix socket.
//!
//! hyper tells a connector only the scheme and authority of a request. A socket's path therefore
//! travels as user information: `unix:///run/kv` becomes `http://unix=%2Frun%2Fkv@localhost`.

use std::error::Error;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::task::{Context, Poll};
use std::{io, vec};

use futures_util::future::BoxFuture;
use http::Uri;
use http::uri::InvalidUri;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use quorate_util::DnsCache;
use quorate_util::endpoint::{Endpoint, uses_tls};
use quorate_util::zones::bare_host;
use rustls::pki_types::{DnsName, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tower_service::Service;

const SOCKET_PREFIX: &str = "unix=";

/// Converts a client URL of any scheme to an `http` or `https` URI for [`Dialer`].
pub fn uri(url: &str) -> Result<Uri, InvalidUri> {
    let socket_path = Endpoint::split(url).socket_path();
    let Some(path) = socket_path.filter(|path| !path.is_empty()) else {
        return url.parse();
    };
    let (scheme, host) = if uses_tls(url) {
        // As in etcd's client, the certificate must be for the file's name, without a port.
        let file = path.rsplit('/').next().unwrap_or(path);
        let name = file.split(':').next().unwrap_or(file);
        let is_host = DnsName::try_from(name).is_ok() || name.parse::<Ipv4Addr>().is_ok();
        ("https", if is_host { name } else { "localhost" })
    } else {
        ("http", "localhost")
    };
    let path = utf8_percent_encode(path, NON_ALPHANUMERIC);
    format!("{scheme}://{SOCKET_PREFIX}{path}@{host}").parse()
}

/// The path of the Unix socket that [`uri`] has encoded in this URI, if any.
#[must_use]
pub fn socket_path(uri: &Uri) -> Option<PathBuf> {
    let authority = uri.authority()?.as_str();
    let (path, _) = authority.strip_prefix(SOCKET_PREFIX)?.split_once('@')?;
    Some(OsString::from_vec(percent_decode_str(path).collect()).into())
}

/// The name that the server's certificate must have: the host's DNS name or IP address.
pub fn server_name(uri: &Uri) -> io::Result<ServerName<'static>> {
    let host = bare_host(uri.host().unwrap_or_default());
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

/// A TCP or Unix socket connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// A connector for hyper. One made by `From` uses only TCP, so that a redirect from a discovery
/// service cannot reach a local socket.
#[derive(Clone, Debug)]
pub struct Dialer {
    tcp: HttpConnector<Hosts>,
    allows_sockets: bool,
}

impl Dialer {
    pub(crate) fn for_members(tcp: HttpConnector<Hosts>) -> Self {
        Self {
            allows_sockets: true,
            ..tcp.into()
        }
    }
}

impl From<HttpConnector<Hosts>> for Dialer {
    fn from(mut tcp: HttpConnector<Hosts>) -> Self {
        tcp.enforce_http(false);
        Self {
            tcp,
            allows_sockets: false,
        }
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let path = socket_path(&uri).filter(|_| self.allows_sockets);
        let mut tcp = self.tcp.clone();
        Box::pin(async move {
            let socket: Box<dyn Socket> = match path {
                Some(path) => Box::new(UnixStream::connect(path).await?),
                None => Box::new(tcp.call(uri).await?.into_inner()),
            };
            Ok(TokioIo::new(socket))
        })
    }
}

/// A caching DNS resolver for hyper.
#[derive(Clone, Debug, Default)]
pub struct Hosts(DnsCache);

impl Service<Name> for Hosts {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, host: Name) -> Self::Future {
        let names = self.0.clone();
        // The connector replaces port 0 with the URL's port.
        Box::pin(async move { Ok(names.addresses(&format!("{host}:0")).await?.into_iter()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_socket_and_the_host_of_its_certificate() {
        for (url, path, host) in [
            (
                "unix:///run/a b@c?.sock",
                Some("/run/a b@c?.sock"),
                "localhost",
            ),
            ("unixs:///run/kv.sock", Some("/run/kv.sock"), "kv.sock"),
            (
                "unixs://127.0.0.1:2379",
                Some("127.0.0.1:2379"),
                "127.0.0.1",
            ),
            ("unixs://dir/%41", Some("dir/%41"), "localhost"),
            ("https://[fe80::1%25eth0]:1", None, "fe80::1"),
        ] {
            let uri = uri(url).expect("valid");
            assert_eq!(socket_path(&uri), path.map(PathBuf::from));
            assert_eq!(server_name(&uri).expect("valid").to_str(), host);
            assert_eq!(uri.scheme_str() == Some("https"), uses_tls(url));
        }
    }
}
