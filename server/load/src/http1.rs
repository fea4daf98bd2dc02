//! A minimal HTTP/1.1 client. A general one would cost as much CPU time as the server under test.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BytesMut};
use http::Uri;
use httparse::Status;
use quorate_client::dial::{self, Socket};
use quorate_client::{tcp, tls_config, unverified_tls_config};
use quorate_util::DnsCache;
use quorate_util::endpoint::uses_tls;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;

use crate::plan::Target;

const BUFFER_BYTES: usize = 8 << 10;
const HEAD_BYTES_MAX: usize = 64 << 10;

pub(super) struct Endpoint {
    url: String,
    uri: Uri,
    addresses: Vec<SocketAddr>,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    headers: String,
}

impl Endpoint {
    pub(super) async fn resolve(url: &str, target: &Target) -> io::Result<Self> {
        let uri = dial::uri(url).map_err(io::Error::other)?;
        let host = uri
            .host()
            .ok_or_else(|| io::Error::other("the URL has no host"))?;
        let (tls, default_port) = if uses_tls(url) {
            let config = if target.grpc.skips_verification {
                unverified_tls_config(&target.trust)
            } else {
                tls_config(&target.trust)
            };
            let config = config.map_err(io::Error::other)?;
            (
                Some((Arc::new(config).into(), dial::server_name(&uri)?)),
                443,
            )
        } else {
            (None, 80)
        };
        let authority = format!("{host}:{}", uri.port_u16().unwrap_or(default_port));
        let mut headers = format!("Host: {authority}\r\n");
        if let Some((user, password)) = &target.credentials {
            let encoded = STANDARD.encode(format!("{user}:{password}"));
            headers += &format!("Authorization: Basic {encoded}\r\n");
        }
        let addresses = match dial::socket_path(&uri) {
            Some(_) => Vec::new(),
            None => DnsCache::default().addresses(&authority).await?,
        };
        Ok(Self {
            url: url.to_owned(),
            uri,
            addresses,
            tls,
            headers,
        })
    }

    pub(super) async fn connect(&self) -> io::Result<Connection> {
        let failed = |error| io::Error::other(format!("cannot connect to {}: {error}", self.url));
        let stream: Box<dyn Socket> = if let Some(path) = dial::socket_path(&self.uri) {
            Box::new(UnixStream::connect(path).await.map_err(failed)?)
        } else {
            let stream = tcp::connect(self.addresses.iter().copied()).await;
            let stream = stream.map_err(failed)?;
            stream.set_nodelay(true)?;
            Box::new(stream)
        };
        let socket: Box<dyn Socket> = match &self.tls {
            Some((tls, name)) => Box::new(tls.connect(name.clone(), stream).await.map_err(failed)?),
            None => stream,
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
        let base = self.uri.path().trim_end_matches('/');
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
