//! Searches for a valid chain from a presented certificate to a trusted CA.
//!
//! The rules are those of Go's `crypto/x509`, which etcd uses; the `certificate_chains` gate
//! compares the two. webpki's path validation does not fit: it ignores the restrictions on a
//! trusted CA and the key usage of issuers, and refuses version 1 certificates, URI constraints and
//! critical policies.

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, Error};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::crl::Crls;
use super::error::reject;
use super::usage::{self, Role};
use super::x509::{Signed, alternative_names, display, is_self_issued};
use super::{constraints, policies};

/// Limits on the work for one handshake. The first also limits the depth of the search.
const SIGNATURES_MAX: usize = 100;
const NAME_COMPARISONS_MAX: usize = 250_000;

/// The inputs of a search.
pub(super) struct Search<'a> {
    /// Trusted certificates that may issue others.
    pub(super) anchors: &'a [X509Certificate<'a>],
    /// The further certificates that the remote side sent, in any order.
    pub(super) intermediates: &'a [X509Certificate<'a>],
    pub(super) crls: &'a Crls,
    pub(super) role: Role,
    pub(super) now: UnixTime,
}

struct Progress<'a> {
    /// Starts with the end entity. Each certificate is signed by the next.
    path: Vec<&'a X509Certificate<'a>>,
    signatures_left: usize,
    comparisons_left: usize,
    /// Why the first issuer that did sign was refused.
    refusal: Option<Error>,
    /// Why a signature did not verify. This says less, since several CAs may share a name.
    mismatch: Option<Error>,
}

impl<'a> Search<'a> {
    /// Succeeds if any chain is valid. The caller has checked `leaf` itself.
    pub(super) fn run(&self, leaf: &'a X509Certificate<'a>) -> Result<(), Error> {
        let mut progress = Progress {
            path: vec![leaf],
            signatures_left: SIGNATURES_MAX,
            comparisons_left: NAME_COMPARISONS_MAX,
            refusal: None,
            mismatch: None,
        };
        if self.extend(leaf, &mut progress)? {
            return Ok(());
        }
        if leaf.is_ca() && is_self_issued(leaf) && progress.refusal.is_none() {
            return Err(reject(
                "the certificate is a self-signed CA certificate and is not itself trusted; add \
                 it to the trusted CA file, or use one that a trusted CA issued",
            ));
        }
        let cause = progress.refusal.or(progress.mismatch);
        Err(cause.unwrap_or_else(|| CertificateError::UnknownIssuer.into()))
    }

    /// Tries each issuer of `child`, the end of the path. An error ends the whole search.
    fn extend(
        &self,
        child: &X509Certificate<'_>,
        progress: &mut Progress<'a>,
    ) -> Result<bool, Error> {
        let signed = Signed::parse(child.as_raw()).ok_or(CertificateError::BadEncoding)?;
        let anchors = self.anchors.iter().map(|ca| (ca, true));
        for (ca, is_trusted) in anchors.chain(self.intermediates.iter().map(|ca| (ca, false))) {
            if ca.subject().as_raw() != child.issuer().as_raw()
                || progress.path.iter().any(|cert| is_same_entity(cert, ca))
            {
                continue;
            }
            progress.signatures_left = (progress.signatures_left.checked_sub(1))
                .ok_or_else(|| reject("the chain has too many possible issuers"))?;
            if let Err(error) = signed.verify(ca.public_key().raw) {
                progress.mismatch.get_or_insert(error);
                continue;
            }
            let checked = self.check_issuer(ca, is_trusted, progress.path.len() - 1);
            let mut checked = checked.map_err(|cause| invalid_ca(ca, &cause));
            if is_trusted {
                checked = checked.and_then(|()| self.check_chain(ca, progress));
            }
            match checked {
                Ok(()) if is_trusted => return Ok(true),
                Ok(()) => {
                    progress.path.push(ca);
                    if self.extend(ca, progress)? {
                        return Ok(true);
                    }
                    progress.path.pop();
                }
                Err(error) => drop(progress.refusal.get_or_insert(error)),
            }
        }
        Ok(false)
    }

    fn check_issuer(
        &self,
        ca: &X509Certificate<'_>,
        is_trusted: bool,
        intermediates: usize,
    ) -> Result<(), String> {
        if !is_trusted && ca.version() != X509Version::V3 {
            return Err("is an intermediate, which must be version 3".to_owned());
        }
        if !is_trusted && !ca.is_ca() {
            return Err("is not a CA".to_owned());
        }
        // A root may share its serial number with a certificate that it has revoked.
        if is_trusted && !is_self_issued(ca) && self.crls.revoke_trusted(ca) {
            return Err("is revoked".to_owned());
        }
        usage::check_issuer(ca, intermediates, self.role, self.now)
    }

    /// The checks that involve several certificates. They run only once the path is known to lead
    /// to a trusted CA, so a forged chain cannot cause their cost.
    fn check_chain(
        &self,
        anchor: &X509Certificate<'_>,
        progress: &mut Progress<'_>,
    ) -> Result<(), Error> {
        let path = &progress.path;
        for (depth, cert) in path.iter().enumerate() {
            let issuer = path.get(depth + 1).map_or(anchor, |issuer| issuer);
            self.crls.check(cert, issuer)?;
            constraints::check(issuer, &path[..=depth], &mut progress.comparisons_left)
                .map_err(|cause| invalid_ca(issuer, &cause))?;
        }
        if policies::are_satisfied(path) {
            Ok(())
        } else {
            Err(reject(
                "the chain has no certificate policy that its CAs' policy constraints allow",
            ))
        }
    }
}

/// Whether using both certificates in a chain would be a loop.
fn is_same_entity(a: &X509Certificate<'_>, b: &X509Certificate<'_>) -> bool {
    a.subject().as_raw() == b.subject().as_raw()
        && a.public_key().raw == b.public_key().raw
        && alternative_names(a) == alternative_names(b)
}

fn invalid_ca(ca: &X509Certificate<'_>, cause: &str) -> Error {
    reject(format!(
        "the chain has an unacceptable issuer: {} {cause}",
        display(ca.subject())
    ))
}
