//! Parses certificates, and verifies the signatures on certificates and revocation lists.

use rustls::pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer};
use rustls::{CertificateError, Error};
use webpki::RawPublicKeyEntity;
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::x509::X509Name;

use super::crypto::ALGORITHMS;
use super::error::reject;

pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const SEQUENCE: u8 = 0x30;

#[cfg(test)]
thread_local! {
    /// The key of each signature that this thread has checked.
    pub(super) static KEYS_USED: std::cell::RefCell<Vec<Vec<u8>>> = Default::default();
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], cert)) => Ok(cert),
        Ok(_) | Err(_) => Err(CertificateError::BadEncoding.into()),
    }
}

pub(super) fn extensions<'c, 'a>(
    cert: &'c X509Certificate<'a>,
) -> impl Iterator<Item = &'c ParsedExtension<'a>> {
    cert.extensions()
        .iter()
        .map(X509Extension::parsed_extension)
}

pub(super) fn alternative_names<'c>(cert: &'c X509Certificate<'_>) -> &'c [GeneralName<'c>] {
    match cert.subject_alternative_name() {
        Ok(Some(names)) => &names.value.general_names,
        Ok(None) | Err(_) => &[],
    }
}

pub(super) fn is_self_issued(cert: &X509Certificate<'_>) -> bool {
    cert.subject().as_raw() == cert.issuer().as_raw()
}

/// A name for the log. The remote side chooses it, so it is escaped and shortened.
pub(super) fn display(name: &X509Name<'_>) -> String {
    name.to_string().escape_debug().take(200).collect()
}

/// The parts of a certificate or revocation list that its signature involves.
pub(super) struct Signed<'a> {
    data: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> Signed<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let [data, algorithm, signature] = elements(der)?[..] else {
            return None;
        };
        // The signed data repeats the algorithm, as its first sequence.
        let mut fields = elements(data)?.into_iter();
        if fields.find(|field| field.starts_with(&[SEQUENCE]))? != algorithm {
            return None;
        }
        Some(Self {
            data,
            algorithm: contents(algorithm, SEQUENCE)?,
            // A bit string starts with its number of unused bits, which must be zero.
            signature: contents(signature, BIT_STRING)?.strip_prefix(&[0])?,
        })
    }

    pub(super) fn verify(&self, key: &[u8]) -> Result<(), Error> {
        let all = ALGORITHMS.all.iter().copied();
        let mut algorithms = all
            .filter(|known| known.signature_alg_id().as_ref() == self.algorithm)
            .peekable();
        if algorithms.peek().is_none() {
            Err(reject(
                "the certificate's signature algorithm is unsupported (SHA-1, for example)",
            ))
        } else if is_valid_signature(algorithms, key, self.data, self.signature) {
            Ok(())
        } else {
            Err(reject(
                "the certificate's signature does not verify: it comes from another CA of the \
                 same name, or the CA's RSA key is shorter than 2048 bits",
            ))
        }
    }
}

pub(super) fn is_valid_signature(
    mut algorithms: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
    key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    #[cfg(test)]
    KEYS_USED.with_borrow_mut(|keys| keys.push(key.to_vec()));
    RawPublicKeyEntity::try_from(&SubjectPublicKeyInfoDer::from(key)).is_ok_and(|key| {
        algorithms.any(|algorithm| key.verify_signature(algorithm, message, signature).is_ok())
    })
}

/// The contents of `der`, which must be exactly one value with this tag.
pub(super) fn contents(der: &[u8], tag: u8) -> Option<&[u8]> {
    let (rest, value) = Any::from_der(der).ok()?;
    (rest.is_empty() && der.starts_with(&[tag])).then_some(value.data)
}

/// The elements of a sequence, with their headers.
pub(super) fn elements(der: &[u8]) -> Option<Vec<&[u8]>> {
    let mut der = contents(der, SEQUENCE)?;
    let mut elements = Vec::new();
    while !der.is_empty() {
        let (rest, _) = Any::from_der(der).ok()?;
        elements.push(&der[..der.len() - rest.len()]);
        der = rest;
    }
    Some(elements)
}
