//! Checks a certificate's common name and host names, by the rules of Go's `crypto/x509`.

use std::net::IpAddr;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, Error};
use x509_parser::extensions::GeneralName;

use super::error::reject;
use super::x509::parse;

/// A name that a certificate must carry, besides being trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameRule {
    /// This common name, or one in this comma-separated list: `--peer-cert-allowed-cn`.
    CommonName(String),
    /// A subject alternative name that matches this host.
    Host(ServerName<'static>),
}

impl NameRule {
    pub(super) fn check(&self, cert: &CertificateDer<'_>) -> Result<(), Error> {
        match self {
            Self::CommonName(wanted) => match common_name(cert) {
                Some(found) if is_allowed_name(wanted, &found) => Ok(()),
                found => Err(reject(format!(
                    "found {:?}, but --peer-cert-allowed-cn is {wanted:?}",
                    found.unwrap_or_default()
                ))),
            },
            Self::Host(host) => verify_host(cert, &host.to_str()),
        }
    }
}

/// Whether `--peer-cert-allowed-cn` admits `name`. etcd 3.4 takes the value as one name, which may
/// contain commas, and etcd 3.5 as a list.
#[must_use]
pub fn is_allowed_name(allowed: &str, name: &str) -> bool {
    allowed == name || !name.is_empty() && allowed.split(',').any(|listed| listed == name)
}

/// The common name of a certificate. Of several, the last one counts, as in etcd.
#[must_use]
pub fn common_name(cert: &CertificateDer<'_>) -> Option<String> {
    let cert = parse(cert).ok()?;
    let name = cert.subject().iter_common_name().last()?;
    name.as_str().ok().map(str::to_owned)
}

/// Checks that a subject alternative name matches `host`, a name or an IP address. Unlike the rules
/// for public web sites, these allow `*.service` and names whose last label is a number.
///
/// # Errors
/// No name matches, or the certificate is malformed.
pub fn verify_host(cert: &CertificateDer<'_>, host: &str) -> Result<(), Error> {
    let cert = parse(cert)?;
    let names = cert
        .subject_alternative_name()
        .map_err(|_| CertificateError::BadEncoding)?;
    let address = host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    let mut presented = Vec::new();
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        if let GeneralName::DNSName(pattern) = name {
            if address.is_none() && matches(pattern, host) {
                return Ok(());
            }
            presented.push(format!("DNS:{}", pattern.escape_debug()));
        } else if let GeneralName::IPAddress(bytes) = name
            && let Some(ip) = ip_address(bytes)
        {
            if address == Some(ip) {
                return Ok(());
            }
            presented.push(format!("IP:{ip}"));
        }
    }
    Err(match ServerName::try_from(host.to_owned()) {
        Ok(expected) => CertificateError::NotValidForNameContext {
            expected,
            presented,
        }
        .into(),
        Err(_) => reject(format!(
            "certificate not valid for name {host:?}, only for {presented:?}"
        )),
    })
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// A wildcard stands for exactly one label, the leftmost.
fn matches(pattern: &str, host: &str) -> bool {
    let relative = host.strip_suffix('.').unwrap_or(host);
    match (pattern.strip_prefix("*."), relative.split_once('.')) {
        (Some(parent), Some((label, rest))) => {
            !label.is_empty() && parent.eq_ignore_ascii_case(rest)
        }
        _ => pattern.eq_ignore_ascii_case(relative) || pattern.eq_ignore_ascii_case(host),
    }
}
