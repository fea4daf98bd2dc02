//! Certificate parsing, and an adapter for end-entity certificates that etcd accepts and webpki
//! does not: version 1, `CA:TRUE`, or critical certificate policies.
//!
//! [`Leaf`] inserts the version field or removes those extensions, and has the issuer's signature
//! verified over the original bytes. All path validation thus stays in webpki.
//! Intermediates are never adapted, so a version 1 certificate cannot act as one.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use rustls::{CertificateError, Error};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::OID_X509_EXT_CERTIFICATE_POLICIES;
use x509_parser::x509::X509Version;

use super::crypto::ALGORITHMS;

/// The DER encoding of `version [0] EXPLICIT INTEGER 2`, which means version 3.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];

/// The first byte of the field `extensions [3] EXPLICIT`.
const EXTENSIONS_TAG: u8 = 0xa3;

/// The encoded IDs of the basic constraints and certificate policies extensions. Neither limits
/// what an end entity may do here, because no policy is ever required.
const IGNORED_EXTENSIONS: [&[u8]; 2] = [&[6, 3, 0x55, 0x1d, 0x13], &[6, 3, 0x55, 0x1d, 0x20]];

/// Parses a certificate of any version.
pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], cert)) => Ok(cert),
        Ok(_) | Err(_) => Err(CertificateError::BadEncoding.into()),
    }
}

/// Splits off the first DER value: its contents, and the bytes after it.
pub(super) fn split(der: &[u8]) -> Result<(&[u8], &[u8]), Error> {
    let (rest, value) = Any::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok((value.data, rest))
}

/// Wraps encoded values in a DER sequence.
pub(super) fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| writer.next().write_der(&parts.concat()));
    })
}

/// Splits concatenated DER values, keeping their headers.
fn values(mut der: &[u8]) -> Result<Vec<&[u8]>, Error> {
    let mut values = Vec::new();
    while !der.is_empty() {
        let (value, rest) = der.split_at(der.len() - split(der)?.1.len());
        values.push(value);
        der = rest;
    }
    Ok(values)
}

/// Whether webpki would refuse an end entity for one of [`IGNORED_EXTENSIONS`]. A self-signed CA
/// keeps that refusal, whose message suggests pinning it.
fn has_ignored_extension(cert: &X509Certificate<'_>) -> bool {
    let mut extensions = cert.iter_extensions();
    cert.is_ca() && cert.subject() != cert.issuer()
        || extensions.any(|it| it.critical && it.oid == OID_X509_EXT_CERTIFICATE_POLICIES)
}

/// Encodes the to-be-signed `fields` without [`IGNORED_EXTENSIONS`].
fn without_ignored_extensions(fields: &[u8]) -> Result<Vec<u8>, Error> {
    let mut fields = values(fields)?;
    let Some(list @ [EXTENSIONS_TAG, ..]) = fields.pop() else {
        return Err(CertificateError::BadEncoding.into());
    };
    let mut kept = Vec::new();
    for extension in values(split(split(list)?.0)?.0)? {
        let (contents, _) = split(extension)?;
        if !IGNORED_EXTENSIONS.iter().any(|id| contents.starts_with(id)) {
            kept.push(extension);
        }
    }
    let list = yasna::construct_der(|writer| {
        writer.write_tagged(yasna::Tag::context(3), |writer| {
            writer.write_der(&sequence(&kept));
        });
    });
    if !kept.is_empty() {
        fields.push(&list);
    }
    Ok(sequence(&fields))
}

/// An end-entity certificate in a form that webpki parses.
#[derive(Debug)]
pub(super) struct Leaf<'a> {
    pub(super) parsed: X509Certificate<'a>,
    /// The encoding to pass to webpki.
    pub(super) der: CertificateDer<'a>,
    /// The to-be-signed part of `der`, if it differs from the original.
    adapted_tbs: Option<Vec<u8>>,
}

impl<'a> Leaf<'a> {
    pub(super) fn new(original: &'a [u8]) -> Result<Self, Error> {
        let mut leaf = Self {
            parsed: parse(original)?,
            der: original.into(),
            adapted_tbs: None,
        };
        let version = leaf.parsed.version();
        let is_version_1 = version == X509Version::V1 && leaf.parsed.extensions().is_empty();
        if is_version_1 || has_ignored_extension(&leaf.parsed) {
            let (fields, signature) = split(split(original)?.0)?;
            // Re-encoding must not repair a header that webpki would refuse.
            if sequence(&[&sequence(&[fields]), signature]) != original {
                return Err(CertificateError::BadEncoding.into());
            }
            let tbs = if is_version_1 {
                sequence(&[VERSION_3, fields])
            } else {
                without_ignored_extensions(fields)?
            };
            leaf.der = sequence(&[&tbs, signature]).into();
            leaf.adapted_tbs = Some(tbs);
        }
        Ok(leaf)
    }

    /// The algorithms with which to validate a chain that starts at this certificate.
    pub(super) fn algorithms(&self) -> Vec<OverOriginal<'_>> {
        let adapt = |&inner| OverOriginal {
            inner,
            adapted: self.adapted_tbs.as_deref(),
            original: self.parsed.tbs_certificate.as_ref(),
        };
        ALGORITHMS.all.iter().map(adapt).collect()
    }
}

/// Verifies a signature over `original` when asked about `adapted`, and others unchanged.
#[derive(Debug)]
pub(super) struct OverOriginal<'a> {
    inner: &'static dyn SignatureVerificationAlgorithm,
    adapted: Option<&'a [u8]>,
    original: &'a [u8],
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let is_adapted = self.adapted == Some(message);
        let message = if is_adapted { self.original } else { message };
        self.inner.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}
