//! Certificate revocation lists of version 1 or 2.
//!
//! As in etcd, a CA without a list has revoked nothing, and a list stays in force after its
//! `nextUpdate` time.

use std::collections::BTreeSet;

use rustls::pki_types::SubjectPublicKeyInfoDer;
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;
use x509_parser::num_bigint::BigUint;

use super::crypto::ALGORITHMS;
use super::x509::split;

/// One CA's list.
#[derive(Clone, Debug)]
pub(super) struct Crl {
    issuer: Vec<u8>,
    serials: BTreeSet<BigUint>,
    signed: Vec<u8>,
    algorithm: Vec<u8>,
    signature: Vec<u8>,
}

impl Crl {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let (_, list) = x509_parser::parse_x509_crl(der).ok()?;
        let (_, after_signed) = split(split(der).ok()?.0).ok()?;
        let entries = list.iter_revoked_certificates();
        Some(Self {
            issuer: list.issuer().as_raw().to_vec(),
            serials: entries.map(|entry| entry.serial().clone()).collect(),
            signed: list.tbs_cert_list.as_ref().to_vec(),
            algorithm: split(after_signed).ok()?.0.to_vec(),
            signature: list.signature_value.data.to_vec(),
        })
    }

    /// Whether this list names the issuer of `cert` as its own.
    pub(super) fn covers(&self, cert: &X509Certificate<'_>) -> bool {
        self.issuer == cert.issuer().as_raw()
    }

    /// A self-signed certificate has no CA to revoke it, so any list can.
    pub(super) fn revokes(&self, cert: &X509Certificate<'_>) -> bool {
        (self.covers(cert) || cert.subject() == cert.issuer())
            && self.serials.contains(&cert.serial)
    }

    pub(super) fn is_signed_by(&self, key: &SubjectPublicKeyInfoDer<'_>) -> bool {
        let Ok(key) = RawPublicKeyEntity::try_from(key) else {
            return false;
        };
        ALGORITHMS.all.iter().any(|&algorithm| {
            algorithm.signature_alg_id().as_ref() == self.algorithm.as_slice()
                && key
                    .verify_signature(algorithm, &self.signed, &self.signature)
                    .is_ok()
        })
    }
}
