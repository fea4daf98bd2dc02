//! A minimal HTTP/1.1 client. A general one would cost as much CPU time as the server under test.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BytesMut};
use http::Uri;
use httparse::Status;
use quorate_client::{tcp, tls_config};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::lookup_host;
use tokio_rustls::TlsConnector;

use crate::plan::Target;

const BUFFER_BYTES: usize = 8 << 10;
const HEAD_BYTES_MAX: usize = 64 << 10;

trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Socket for T {}

/// A resolved client URL.
pub(super) struct Endpoint {
    url: Uri,
    addresses: Vec<SocketAddr>,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    /// The header lines that every request has.
    headers: String,
}

impl Endpoint {
    pub(super) async fn resolve(url: &str, target: &Target) -> io::Result<Self> {
        let url: Uri = url.parse().map_err(io::Error::other)?;
        let authority = url
            .authority()
            .ok_or_else(|| io::Error::other("the URL has no host"))?;
        let host = authority.host().trim_matches(['[', ']']);
        let (tls, default_port) = if url.scheme_str() == Some("https") {
            let config = tls_config(&target.trust).map_err(io::Error::other)?;
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            (Some((Arc::new(config).into(), name)), 443)
        } else {
            (None, 80)
        };
        let mut headers = format!("Host: {authority}\r\n");
        if let Some((user, password)) = &target.credentials {
            let encoded = STANDARD.encode(format!("{user}:{password}"));
            headers += &format!("Authorization: Basic {encoded}\r\n");
        }
        let addresses = lookup_host((host, url.port_u16().unwrap_or(default_port)))
            .await?
            .collect();
        Ok(Self {
            url,
            addresses,
            tls,
            headers,
        })
    }

    pub(super) async fn connect(&self) -> io::Result<Connection> {
        let failed = |error| io::Error::other(format!("cannot connect to {}: {error}", self.url));
        let stream = tcp::connect(self.addresses.iter().copied())
            .await
            .map_err(failed)?;
        stream.set_nodelay(true)?;
        let socket: Box<dyn Socket> = match &self.tls {
            Some((tls, name)) => Box::new(tls.connect(name.clone(), stream).await.map_err(failed)?),
            None => Box::new(stream),
        };
        Ok(Connection {
            socket,
            input: BytesMut::new(),
        })
    }

    /// Replaces `output` with a request whose form is the concatenation of `form`.
    pub(super) fn encode(
        &self,
        output: &mut Vec<u8>,
        method: &str,
        path: std::fmt::Arguments<'_>,
        form: &[&[u8]],
    ) -> io::Result<()> {
        output.clear();
        let base = self.url.path().trim_end_matches('/');
        write!(output, "{method} {base}{path} HTTP/1.1\r\n{}", self.headers)?;
        if !form.is_empty() {
            let length: usize = form.iter().map(|part| part.len()).sum();
            output.extend_from_slice(b"Content-Type: application/x-www-form-urlencoded\r\n");
            write!(output, "Content-Length: {length}\r\n")?;
        }
        output.extend_from_slice(b"\r\n");
        form.iter()
            .try_for_each(|part| io::Write::write_all(output, part))
    }
}

/// What the generator needs from the head of a response.
pub(super) struct Head {
    pub(super) status: u16,
    pub(super) closes: bool,
    /// `None` for a chunked body.
    length: Option<u64>,
}

pub(super) struct Connection {
    socket: Box<dyn Socket>,
    input: BytesMut,
}

impl Connection {
    /// Sends an encoded request and reads the head of the response.
    pub(super) async fn send(&mut self, request: &[u8]) -> io::Result<Head> {
        self.socket.write_all(request).await?;
        self.socket.flush().await?;
        loop {
            self.receive().await?;
            if let Some((bytes, head)) = parse_head(&self.input)? {
                self.input.advance(bytes);
                return Ok(head);
            }
        }
    }

    /// Passes the body to `sink` as it arrives.
    pub(super) async fn read_body(
        &mut self,
        head: &Head,
        mut sink: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        if let Some(length) = head.length {
            return self.read(length, &mut sink).await;
        }
        loop {
            let size = httparse::parse_chunk_size(&self.input);
            let size = size.map_err(|_| io::Error::other("invalid chunk size in the response"))?;
            let Status::Complete((bytes, length)) = size else {
                self.receive().await?;
                continue;
            };
            self.input.advance(bytes);
            self.read(length, &mut sink).await?;
            self.read(2, |_line_break| {}).await?;
            if length == 0 {
                return Ok(());
            }
        }
    }

    async fn read(&mut self, mut length: u64, mut sink: impl FnMut(&[u8])) -> io::Result<()> {
        while length > 0 {
            if self.input.is_empty() {
                self.receive().await?;
            }
            let bytes = self
                .input
                .len()
                .min(usize::try_from(length).unwrap_or(usize::MAX));
            sink(&self.input[..bytes]);
            self.input.advance(bytes);
            length -= bytes as u64;
        }
        Ok(())
    }

    async fn receive(&mut self) -> io::Result<()> {
        if self.input.len() > HEAD_BYTES_MAX {
            return Err(io::Error::other("the response headers are too long"));
        }
        self.input.reserve(BUFFER_BYTES);
        if self.socket.read_buf(&mut self.input).await? == 0 {
            return Err(io::Error::other("the server closed the connection"));
        }
        Ok(())
    }
}

/// The head and its size in bytes, once it is complete.
fn parse_head(input: &[u8]) -> io::Result<Option<(usize, Head)>> {
    let mut headers = [httparse::EMPTY_HEADER; 48];
    let mut response = httparse::Response::new(&mut headers);
    let Status::Complete(bytes) = response.parse(input).map_err(io::Error::other)? else {
        return Ok(None);
    };
    let header = |name| {
        let found = response
            .headers
            .iter()
            .find(|header| header.name.eq_ignore_ascii_case(name));
        str::from_utf8(found?.value).ok()
    };
    let head = Head {
        status: response.code.unwrap_or_default(),
        closes: header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")),
        length: header("content-length").and_then(|length| length.parse().ok()),
    };
    Ok(Some((bytes, head)))
}
