//! What `move run` and a relay say to each other, and the key with which both prove who they are.
//!
//! Both ends of the control port present the certificate in `relay.pem`, and trust no other. So it
//! is protected even if the stores have no TLS, and no client of theirs can direct a relay.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use quorate_tls::{PemFile, provider};
use rustls::pki_types::ServerName;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result};
use crate::moving::lines::Lines;
use crate::moving::plan::Side;

/// If a connection to a client port begins with this, the relay responds with its
/// [`Report::process`]. That shows `move run` which URLs lead to which relay.
pub(in crate::moving) const GREETING: &[u8] = b"GET /quorate-move HTTP/1.0\r\n\r\n";

/// The name in the certificate.
const NAME: &str = "quorate-relay";

pub(in crate::moving) type Connection = Lines<TlsStream<TcpStream>>;

/// What a relay does with a new connection. Any change also closes the old ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::moving) enum Route {
    /// Closes it. A new process may have missed a switch, so it begins with this.
    Close,
    Hold,
    To(Side),
}

#[derive(Deserialize, Serialize)]
pub(in crate::moving) enum Request {
    /// The response is a [`Report`].
    Report,
    /// Likewise. `move run` is looking after etcd's leases, so the relay need not.
    Heartbeat,
    /// Likewise. This has an effect only if it names the last report, so a delayed one has none.
    Direct {
        process: u64,
        version: u64,
        route: Route,
    },
    /// The response is [`Members`].
    Probe,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
pub(in crate::moving) struct Report {
    /// A random number for each start.
    pub(in crate::moving) process: u64,
    /// Counts the accepted [`Request::Direct`].
    pub(in crate::moving) version: u64,
    pub(in crate::moving) route: Route,
    /// The clients that are connected to a store.
    pub(in crate::moving) forwarded: usize,
    /// The connections that a store has not closed, including those whose clients are gone.
    pub(in crate::moving) open: usize,
}

/// The ID of the member at each of a relay's URLs, or why the relay cannot do its work.
pub(in crate::moving) type Members = std::result::Result<Vec<(Side, u64)>, String>;

pub(in crate::moving) struct Key {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Key {
    pub(in crate::moving) fn read_or_create(path: &Path) -> Result<Self> {
        if !path.try_exists().map_err(in_file(path))? {
            // It is valid for thousands of years, so neither a clock nor a slow move matters.
            let pair = rcgen::generate_simple_self_signed([NAME.to_owned()]).map_err(Error::new)?;
            let text = pair.cert.pem() + &pair.signing_key.serialize_pem();
            let mut file = AtomicFile::create(path)?;
            (file.temporary.write_all(text.as_bytes())).map_err(in_file(path))?;
            file.commit()?;
        }
        Self::read(path)
    }

    pub(in crate::moving) fn read(path: &Path) -> Result<Self> {
        let file = PemFile::read(path).map_err(Error::new)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(file.certificates().map_err(Error::new)?);
        let pair = file.with_key(&file).map_err(Error::new)?;
        Self::new(pair, Arc::new(roots)).map_err(in_file(path))
    }

    fn new(
        pair: Arc<SingleCertAndKey>,
        roots: Arc<RootCertStore>,
    ) -> std::result::Result<Self, Box<dyn std::error::Error>> {
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients.build()?)
            .with_cert_resolver(pair.clone());
        let client = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_cert_resolver(pair);
        Ok(Self {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
        })
    }

    pub(in crate::moving) async fn accept(&self, stream: TcpStream) -> Result<Connection> {
        stream.set_nodelay(true)?;
        Ok(Lines::new(self.acceptor.accept(stream).await?.into()))
    }

    pub(in crate::moving) async fn connect(&self, stream: TcpStream) -> Result<Connection> {
        stream.set_nodelay(true)?;
        let name = ServerName::try_from(NAME).map_err(Error::new)?;
        let stream = self
            .connector
            .connect(name, stream)
            .await
            .map_err(|error| {
                Error::new(format!(
                    "this is no control port of a relay that has this move's relay.pem ({error})"
                ))
            })?;
        Ok(Lines::new(stream.into()))
    }
}
