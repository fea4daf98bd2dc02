//! The validity of the configured certificate files and whether they are usable, as metrics.

use std::fmt;
use std::path::{Path, PathBuf};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use quorate_health::status::Validity;
use quorate_runtime::Node;
use quorate_tls::PemFile;
use x509_parser::parse_x509_certificate;

use crate::config::{ClientTls, Settings};

/// For each certificate file: its flag, its path, and the path of its key unless it is a CA bundle.
/// The files are read at each scrape, because they can be replaced.
#[derive(Debug)]
struct CertificateFiles(Vec<(&'static str, PathBuf, Option<PathBuf>)>);

pub(crate) fn register(node: &Node, settings: &Settings) {
    let mut files = Vec::new();
    let pair =
        |flag, pair: Option<(PathBuf, PathBuf)>| pair.map(|(cert, key)| (flag, cert, Some(key)));
    let bundle = |flag, path: Option<PathBuf>| path.map(|path| (flag, path, None));
    if let Some(tls) = settings.client_tls.clone() {
        files.extend(pair("cert-file", tls.pair));
        files.extend(bundle("trusted-ca-file", tls.trusted_ca));
    }
    if let Some(tls) = ClientTls::for_peers(&settings.cluster.tls) {
        files.extend(pair("peer-cert-file", tls.pair));
        files.extend(bundle("peer-trusted-ca-file", tls.trusted_ca));
    }
    let outgoing = settings.peer_tls.client_pair.clone();
    files.extend(pair("peer-client-cert-file", outgoing));
    if !files.is_empty() {
        let collector = Box::new(CertificateFiles(files));
        node.metrics()
            .register(|registry| registry.register_collector(collector));
    }
}

impl Collector for CertificateFiles {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let validities = Vec::from_iter(self.0.iter().filter_map(|(flag, path, key)| {
            Some(([("flag", *flag)], validity(path, key.is_none())?))
        }));
        let mut metric = encoder.encode_descriptor(
            "quorate_certificate_expiry_seconds",
            "When the certificate file of a flag expires, in seconds since the Unix epoch",
            None,
            MetricType::Gauge,
        )?;
        for (labels, validity) in &validities {
            metric
                .encode_family(labels)?
                .encode_gauge(&validity.expiry.cast_signed())?;
        }
        let mut metric = encoder.encode_descriptor(
            "quorate_certificate_lifetime_seconds",
            "How long the certificate file of a flag is valid in all, in seconds",
            None,
            MetricType::Gauge,
        )?;
        for (labels, validity) in &validities {
            metric
                .encode_family(labels)?
                .encode_gauge(&validity.lifetime.cast_signed())?;
        }
        let mut metric = encoder.encode_descriptor(
            "quorate_certificate_unusable",
            "1 if the certificate file of a flag, or its key, cannot be loaded",
            None,
            MetricType::Gauge,
        )?;
        for (flag, path, key) in &self.0 {
            let is_unusable = load(path, key.as_deref()).is_err();
            metric
                .encode_family(&[("flag", *flag)])?
                .encode_gauge(&i64::from(is_unusable))?;
        }
        Ok(())
    }
}

fn load(path: &Path, key: Option<&Path>) -> Result<(), String> {
    let file = PemFile::read(path)?;
    match key {
        Some(key) => file.with_key(&PemFile::read(key)?).map(drop),
        None => file.certificates().map(drop),
    }
}

/// A chain expires with its first certificate to expire. A CA bundle often keeps retired CAs, and
/// expires with its last.
fn validity(path: &Path, is_bundle: bool) -> Option<Validity> {
    let certificates = PemFile::read(path).ok()?.certificates().ok()?;
    let parsed = certificates
        .iter()
        .filter_map(|der| parse_x509_certificate(der).ok());
    let times = parsed.map(|(_, certificate)| Validity::of(&certificate));
    if is_bundle { times.max() } else { times.min() }
}
