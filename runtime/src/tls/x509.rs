//! Certificate parsing, and an adapter that lets webpki validate X.509 version 1 certificates.
//!
//! webpki parses only version 3. A version 1 certificate differs from a version 3 certificate
//! without extensions only by lacking the version field. [`Leaf`] inserts that field, and has the
//! issuer's signature verified over the original bytes. All path validation thus stays in webpki.
//! Intermediates are never adapted, so a version 1 certificate cannot act as one.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use rustls::{CertificateError, Error};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::crypto::ALGORITHMS;

/// The DER encoding of `version [0] EXPLICIT INTEGER 2`, which means version 3.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];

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
        if leaf.parsed.version() == X509Version::V1 && leaf.parsed.extensions().is_empty() {
            let (fields, signature) = split(split(original)?.0)?;
            // Re-encoding must not repair a header that webpki would refuse.
            if sequence(&[&sequence(&[fields]), signature]) != original {
                return Err(CertificateError::BadEncoding.into());
            }
            let tbs = sequence(&[VERSION_3, fields]);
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
