//! Makes fresh handshakes with this member's advertised client URLs. Blocks.
//!
//! A member may be unable to reach its own URL, and does not know which CAs its clients trust. So a
//! handshake is an obstacle only if it gets less far than an earlier one.

use std::error::Error;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::{Trust, dial, unverified_tls_config};
use quorate_health::status::{Obstacle, ObstacleKind};
use quorate_tls::{PemFile, Verifier, explain, verify_host};
use quorate_util::endpoint::uses_tls;
use rustls::ClientConnection;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use url::Url;

use crate::config::{ClientTls, Settings};

const INTERVAL: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(3);

/// The last step that a handshake has passed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    None,
    Connected,
    /// The certificate is valid now.
    Current,
    /// It is for the URL's host.
    Named,
    /// It is from a CA in `--trusted-ca-file`.
    Trusted,
}

struct Target {
    url: String,
    best: Progress,
    /// Why the last handshake got less far.
    error: Option<String>,
    /// The one before it failed too, so the cause is not a file that was being replaced.
    is_confirmed: bool,
}

pub(super) struct ClientUrls {
    targets: Vec<Target>,
    tls: Option<ClientTls>,
    files: Vec<PemFile>,
    due: Instant,
}

impl ClientUrls {
    pub(super) fn new(settings: &Settings) -> Self {
        let targets = settings.advertise_client_urls.iter().map(|url| Target {
            url: url.clone(),
            best: Progress::None,
            error: None,
            is_confirmed: false,
        });
        Self {
            targets: targets.filter(|it| it.url.starts_with("http")).collect(),
            tls: settings.client_tls.clone(),
            files: Vec::new(),
            // A load balancer at that URL may not be ready for a member that has just started. TLS
            // files count as changed, so they are checked at once, before they can be replaced.
            due: Instant::now() + INTERVAL,
        }
    }

    pub(super) fn obstacles(&mut self, may_connect: bool) -> Vec<Obstacle> {
        let tls = self.tls.as_ref();
        let cert = tls.and_then(|it| PemFile::read(&it.pair.as_ref()?.0).ok());
        let trusted = tls.and_then(|it| PemFile::read(it.trusted_ca.as_ref()?).ok());
        let files = Vec::from_iter(cert.into_iter().chain(trusted.clone()));
        let has_changed = files != self.files;
        if may_connect && (has_changed || Instant::now() >= self.due) {
            for target in &mut self.targets {
                target.check(trusted.as_ref());
            }
            // The listeners may not have loaded a changed file yet.
            let is_settled = !has_changed && self.targets.iter().all(|it| it.error.is_none());
            self.due = Instant::now() + if is_settled { INTERVAL } else { Duration::ZERO };
            self.files = files;
        }
        let failing = self.targets.iter().filter(|it| it.is_confirmed);
        let errors = failing.filter_map(|it| it.error.as_ref());
        errors.map(|it| ObstacleKind::ClientUrl.with(it)).collect()
    }
}

impl Target {
    fn check(&mut self, trusted: Option<&PemFile>) {
        let mut progress = Progress::None;
        let error = handshake(&self.url, trusted, &mut progress).err();
        self.best = self.best.max(progress);
        self.is_confirmed = self.error.is_some();
        self.error = error
            .filter(|_| progress < self.best)
            .map(|error| format!("{}: {}", self.url, explain(&error.to_string())));
    }
}

fn handshake(
    url: &str,
    trusted: Option<&PemFile>,
    progress: &mut Progress,
) -> Result<(), Box<dyn Error>> {
    let addresses = Url::parse(url)?.socket_addrs(|| None)?;
    let mut streams = addresses
        .iter()
        .flat_map(|it| TcpStream::connect_timeout(it, TIMEOUT));
    let stream = streams.next().ok_or("it accepts no connection")?;
    *progress = Progress::Connected;
    if !uses_tls(url) {
        return Ok(());
    }
    let host = dial::server_name(&dial::uri(url)?)?;
    let chain = served_chain(stream, host.clone())?;
    let (cert, intermediates) = chain.split_first().ok_or("it sends no certificate")?;
    let (_, parsed) = x509_parser::parse_x509_certificate(cert)?;
    if !parsed.validity().is_valid() {
        return Err("the certificate is expired or not yet valid".into());
    }
    *progress = Progress::Current;
    verify_host(cert, &host.to_str())?;
    *progress = Progress::Named;
    if let Some(trusted) = trusted {
        let verifier = Verifier::new(trusted)?;
        verifier.verify_server_cert(cert, intermediates, &host, &[], UnixTime::now())?;
        *progress = Progress::Trusted;
    }
    Ok(())
}

/// Leaves before the server can miss a client certificate, which it would log.
fn served_chain(
    mut stream: TcpStream,
    host: ServerName<'static>,
) -> Result<Vec<CertificateDer<'static>>, Box<dyn Error>> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut tls = ClientConnection::new(Arc::new(unverified_tls_config(&Trust::default())?), host)?;
    let began = Instant::now();
    loop {
        if let Some(chain) = tls.peer_certificates() {
            return Ok(chain.to_vec());
        }
        tls.write_tls(&mut stream)?;
        if began.elapsed() > TIMEOUT || tls.read_tls(&mut stream)? == 0 {
            return Err("the TLS handshake does not finish".into());
        }
        tls.process_new_packets()?;
    }
}
