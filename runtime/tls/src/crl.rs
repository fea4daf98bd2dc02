//! Certificate revocation lists of version 1 or 2.
//!
//! A list applies to every issuer of the name that it carries (RFC 5280 §6.3.3), so it still covers
//! the certificates from before a CA's key was replaced. It also applies to the CA whose key signed
//! it, whatever the name. Tools encode one name in different ways, so names are normalized.
//!
//! As in etcd, a CA without a list has revoked nothing, and a list stays in force after its
//! `nextUpdate` time.

use std::collections::BTreeSet;

use rustls::{CertificateError, Error};
use tracing::warn;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::num_bigint::BigUint;
use x509_parser::x509::X509Name;

use super::error::reject;
use super::pem::PemFile;
use super::x509::{Signed, display, is_self_issued};

/// How the normalized names of the CAs from `quoratectl init` begin.
const INIT_AUTHORITIES: [&[u8]; 2] = [b"quorateclient-ca", b"quoratepeer-ca"];

#[derive(Clone, Debug, Default)]
pub(super) struct Crls(Vec<Crl>);

#[derive(Clone, Debug)]
struct Crl {
    der: Vec<u8>,
    issuer: NormalName,
    serials: BTreeSet<BigUint>,
    /// The public key of the trusted CA that signed the list, if any did.
    signer: Option<Vec<u8>>,
}

/// The attribute types and values of a name, regardless of order, string type, case and spaces.
type NormalName = BTreeSet<(Vec<u8>, Vec<u8>)>;

impl Crls {
    /// Adds the lists in `file`, and warns of those that none of the `trusted` public keys signed.
    pub(super) fn add(&mut self, file: &PemFile, trusted: &[&[u8]]) -> Result<(), String> {
        for der in file.revocations()? {
            let (_, list) = x509_parser::parse_x509_crl(&der)
                .map_err(|_| file.wrong("not a certificate revocation list in PEM or DER"))?;
            let signer = trusted.iter().find(|key| is_signed_by(&der, key));
            if signer.is_none() {
                let text = format!(
                    "the revocation list of {} matches no trusted CA by its signature; unless it \
                     comes from an intermediate CA or the issuer of a pinned certificate, replace \
                     it",
                    display(list.issuer())
                );
                warn!("{}", file.wrong(text));
            }
            let entries = list.iter_revoked_certificates();
            self.0.push(Crl {
                der: der.to_vec(),
                issuer: normalize(list.issuer()),
                serials: entries.map(|entry| entry.serial().clone()).collect(),
                signer: signer.map(|key| key.to_vec()),
            });
        }
        Ok(())
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_serial(&self, serial: &BigUint) -> bool {
        self.0.iter().any(|list| list.serials.contains(serial))
    }

    /// Whether an entry of `earlier` is missing that a still `trusted` CA of `quoratectl init` had
    /// signed. Those lists only grow, whereas other CAs drop expired entries.
    pub(super) fn is_older_than(&self, earlier: &Self, trusted: &[&[u8]]) -> bool {
        let is_ours = |name: &[u8]| INIT_AUTHORITIES.iter().any(|it| name.starts_with(it));
        earlier.0.iter().any(|list| {
            list.signer
                .as_deref()
                .is_some_and(|it| trusted.contains(&it))
                && list.issuer.iter().any(|(_, name)| is_ours(name))
                && !list.serials.iter().all(|it| self.has_serial(it))
        })
    }

    pub(super) fn check(
        &self,
        cert: &X509Certificate<'_>,
        issuer: &X509Certificate<'_>,
    ) -> Result<(), Error> {
        let (key, name) = (issuer.public_key().raw, normalize(issuer.subject()));
        let (mut has_valid_list, mut has_invalid_list) = (false, false);
        for list in &self.0 {
            let is_listed = list.serials.contains(&cert.serial);
            let names_issuer = list.issuer == name;
            // `signer` is the trusted CA that signed the list. Without one, only the issuer's own
            // signature makes the list valid.
            let is_valid = match &list.signer {
                Some(signer) => names_issuer || signer == key,
                None => (is_listed || names_issuer) && is_signed_by(&list.der, key),
            };
            // Even a list with a bad signature revokes, if it names the issuer.
            if is_listed && (is_valid || names_issuer) {
                return Err(CertificateError::Revoked.into());
            }
            has_valid_list |= is_valid;
            has_invalid_list |= names_issuer && !is_valid;
        }
        // A list that neither the issuer nor a trusted CA signed may be missing entries.
        if has_invalid_list && !has_valid_list {
            return Err(reject(
                "the revocation list for the certificate's CA has an invalid or unsupported \
                 signature; replace the CRL file",
            ));
        }
        Ok(())
    }

    /// Whether a pinned certificate is revoked. Its issuer may be unknown. A
    /// self-signed certificate has no CA that could publish a list for it, so it is revoked if any
    /// list has its serial number.
    pub(super) fn is_trusted_cert_revoked(&self, cert: &X509Certificate<'_>) -> bool {
        let lists = self.0.iter();
        let mut lists = lists.filter(|list| list.serials.contains(&cert.serial));
        lists.any(|list| {
            is_self_issued(cert)
                || match &list.signer {
                    // The signature on a trusted certificate may use an unsupported algorithm.
                    Some(key) if is_signed_by(cert.as_raw(), key) => true,
                    Some(_) | None => list.issuer == normalize(cert.issuer()),
                }
        })
    }
}

fn is_signed_by(der: &[u8], key: &[u8]) -> bool {
    Signed::parse(der).is_some_and(|signed| signed.verify(key).is_ok())
}

fn normalize(name: &X509Name<'_>) -> NormalName {
    let attributes = name.iter_attributes().map(|attribute| {
        let value = attribute.attr_value();
        let mut text = if value.tag() == Tag::BmpString {
            let units = value.data.as_chunks().0.iter();
            let units: Vec<_> = units.map(|&unit| u16::from_be_bytes(unit)).collect();
            String::from_utf16_lossy(&units).into_bytes()
        } else {
            value.data.to_vec()
        };
        text.retain(|&byte| byte != b' ');
        text.make_ascii_lowercase();
        (attribute.attr_type().as_bytes().to_vec(), text)
    });
    attributes.collect()
}
