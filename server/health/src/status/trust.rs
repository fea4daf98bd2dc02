//! Summarizes CA bundles and revocation lists, so that `doctor` can compare those of the members.

use std::collections::BTreeSet;

use quorate_tls::PemFile;
use ring::digest::{Context, SHA256};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use x509_parser::x509::X509Name;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// How `quoratectl init` names its CAs. They follow each other in *generations*, and each signs for
/// both ends of a connection. Neither is known of other CAs.
const GENERATION_PREFIXES: [&str; 2] = ["quorate client-ca ", "quorate peer-ca "];

/// X.509's limit for a common name.
const NAME_CHARS_MAX: usize = 64;

/// What a member has loaded. A field is `None` without a trusted CA file.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct MemberTrust {
    /// The files for clients.
    pub client: Option<Trust>,
    /// The files for peers.
    pub peer: Option<Trust>,
}

/// One set of TLS files. The fingerprints ignore order, duplicates and PEM formatting.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Trust {
    /// The number of different trusted certificates.
    pub ca_count: usize,
    /// A hash of those certificates.
    pub ca_fingerprint: String,
    /// The number of revoked certificates.
    pub revoked_count: usize,
    /// Covers issuers and serial numbers, so a list that was only signed again has not changed.
    pub revoked_fingerprint: String,
    /// The names of the trusted generations, oldest first.
    pub generations: Vec<String>,
    /// The generation that has issued the own certificate, if one has.
    pub issuer: Option<String>,
}

impl Trust {
    /// Skips what is malformed. The code that uses the files reports that.
    pub fn of(bundle: &PemFile, lists: Option<&PemFile>, own: Option<&CertificateDer<'_>>) -> Self {
        let certificates = bundle.certificates().unwrap_or_default();
        let trusted = BTreeSet::from_iter(certificates.iter().map(|it| it.to_vec()));
        let revoked = lists.map(revoked_entries).unwrap_or_default();
        let own = own.and_then(|it| parse_x509_certificate(it).ok());
        Self {
            ca_count: trusted.len(),
            ca_fingerprint: fingerprint(&trusted),
            revoked_count: revoked.len(),
            revoked_fingerprint: fingerprint(&revoked),
            generations: generations(&certificates),
            issuer: own.and_then(|(_, it)| generation(it.issuer())),
        }
    }

    /// How many trusted generations are newer than `issuer`. `None` if that is not one of them.
    pub fn generations_after(&self, issuer: &str) -> Option<usize> {
        self.generations.iter().rev().position(|it| it == issuer)
    }

    /// Whether `issuer` is a generation that is no longer among the trusted ones.
    pub fn has_dropped(&self, issuer: &str) -> bool {
        is_generation(issuer)
            && !self.generations.is_empty()
            && self.generations_after(issuer).is_none()
    }
}

/// The common name, cut to a bounded length.
pub fn short_name(name: &X509Name<'_>) -> String {
    let name = name.iter_common_name().find_map(|it| it.as_str().ok());
    name.unwrap_or_default()
        .chars()
        .take(NAME_CHARS_MAX)
        .collect()
}

fn generation(name: &X509Name<'_>) -> Option<String> {
    Some(short_name(name)).filter(|name| is_generation(name))
}

fn is_generation(name: &str) -> bool {
    GENERATION_PREFIXES.iter().any(|it| name.starts_with(it))
}

fn generations(certificates: &[CertificateDer<'_>]) -> Vec<String> {
    let mut dated = Vec::new();
    for (_, parsed) in certificates
        .iter()
        .flat_map(|it| parse_x509_certificate(it))
    {
        let created = parsed.validity().not_before.timestamp();
        dated.extend(generation(parsed.subject()).map(|name| (created, name)));
    }
    // CAs of the same second keep the order in which `quoratectl cert` has written them.
    dated.sort_by_key(|&(created, _)| created);
    dated.dedup();
    dated.into_iter().map(|(_, name)| name).collect()
}

fn revoked_entries(file: &PemFile) -> BTreeSet<Vec<u8>> {
    let (lists, mut entries) = (file.revocations().unwrap_or_default(), BTreeSet::new());
    for (_, list) in lists.iter().flat_map(|it| parse_x509_crl(it)) {
        for entry in list.iter_revoked_certificates() {
            entries.insert([list.issuer().as_raw(), entry.raw_serial()].concat());
        }
    }
    entries
}

fn fingerprint(items: &BTreeSet<Vec<u8>>) -> String {
    let mut context = Context::new(&SHA256);
    for item in items {
        context.update(&(item.len() as u64).to_be_bytes());
        context.update(item);
    }
    let start = context.finish().as_ref().first_chunk().copied();
    format!("{:016x}", u64::from_be_bytes(start.unwrap_or_default()))
}
