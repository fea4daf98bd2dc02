//! Searches for a valid chain from a presented certificate to a trusted CA.
//!
//! The rules are those of Go's `crypto/x509`, which etcd uses; the interoperability test
//! `certificate_chains` compares the two. webpki's path validation does not fit: it ignores the
//! restrictions on a trusted CA and the key usage of issuers, and refuses version 1 certificates,
//! URI constraints and critical policies.
//!
//! Any remote host can present a chain, so forged certificates must not make the search expensive.
//! Issuer and subject names first select the certificates that could lie on a path. Signatures are
//! then verified from the trusted CAs downward, so that no key is used before a trusted CA has
//! vouched for it.
//!
//! After each valid signature, it tries to build a path upward from L along the signatures verified
//! so far, and checks the CAs' restrictions.

use std::collections::{BTreeMap, BTreeSet};

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, Error};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::crl::Crls;
use super::error::reject;
use super::usage::{self, Role};
use super::x509::{Signed, alternative_names, display, is_self_issued};
use super::{constraints, policies};

#[cfg(test)]
mod tests;

/// The limit on signatures that fail to verify, besides one for each trusted CA that the chain
/// names. An honest chain has such failures only where several CAs share a name.
const MISMATCHES_MAX: usize = 6;
/// The limit on valid signatures, which only real CAs can supply.
const SIGNATURES_MAX: usize = 32;
/// The limit on issuers that are added to a path, which also limits its length.
const STEPS_MAX: usize = 100;
/// The limit on comparisons of a name with a name constraint.
const NAME_COMPARISONS_MAX: usize = 250_000;

pub(super) struct Search<'a> {
    pub(super) anchors: &'a [X509Certificate<'a>],
    pub(super) intermediates: &'a [X509Certificate<'a>],
    pub(super) crls: &'a Crls,
    pub(super) role: Role,
    pub(super) now: UnixTime,
}

struct Candidate<'a> {
    cert: &'a X509Certificate<'a>,
    is_trusted: bool,
    /// The positions, among the candidates, of the CAs whose signature on it has been verified.
    /// Each of them is *authentic*: trusted, or signed by an authentic CA.
    signers: Vec<usize>,
}

struct SearchState<'a> {
    /// The end entity, then the intermediates, then the trusted CAs.
    candidates: Vec<Candidate<'a>>,
    /// Starts with the end entity. Each certificate is signed by the next.
    path: Vec<&'a X509Certificate<'a>>,
    /// Whether a key has signed a candidate, for each pair tried so far. Renewed CA certificates
    /// share a key, so this saves verifying the same signature again.
    verified: BTreeMap<(usize, &'a [u8]), bool>,
    mismatches_left: usize,
    signatures_left: usize,
    steps_left: usize,
    comparisons_left: usize,
    /// Why the first issuer that did sign was refused.
    refusal: Option<Error>,
    /// Why a signature did not verify. It is reported only without a `refusal`, since it may just
    /// mean that another CA with the same name was tried.
    mismatch: Option<Error>,
}

const LEAF: usize = 0;

impl<'a> Search<'a> {
    pub(super) fn run(&self, leaf: &'a X509Certificate<'a>) -> Result<(), Error> {
        let mut state = SearchState {
            candidates: self.candidates(leaf),
            path: vec![leaf],
            verified: BTreeMap::new(),
            mismatches_left: MISMATCHES_MAX + self.anchors.len(),
            signatures_left: SIGNATURES_MAX,
            steps_left: STEPS_MAX,
            comparisons_left: NAME_COMPARISONS_MAX,
            refusal: None,
            mismatch: None,
        };
        match self.verify_from_anchors(&mut state) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(limit) => return Err(state.refusal.unwrap_or(limit)),
        }
        if leaf.is_ca() && is_self_issued(leaf) && state.refusal.is_none() {
            return Err(reject(
                "the certificate is a self-signed CA certificate and is not itself trusted; add \
                 it to the trusted CA file, or use one that a trusted CA issued",
            ));
        }
        let invalid_intermediate = || {
            let presented = state.candidates.iter().skip(1).filter(|it| !it.is_trusted);
            let mut causes = presented.map(|it| (it.cert, check_intermediate(it.cert)));
            causes.find_map(|(ca, checked)| Some(invalid_ca(ca, checked.err()?)))
        };
        let cause = state
            .refusal
            .or(state.mismatch)
            .or_else(invalid_intermediate);
        Err(cause.unwrap_or_else(|| CertificateError::UnknownIssuer.into()))
    }

    /// The certificates to which issuer names lead from `leaf`, without duplicates.
    fn candidates(&self, leaf: &'a X509Certificate<'a>) -> Vec<Candidate<'a>> {
        let mut by_subject = BTreeMap::<_, Vec<_>>::new();
        for ca in self.intermediates {
            by_subject
                .entry(ca.subject().as_raw())
                .or_default()
                .push(ca);
        }
        let (mut names, mut unvisited) = (BTreeSet::new(), vec![leaf]);
        while let Some(cert) = unvisited.pop() {
            let name = cert.issuer().as_raw();
            names.insert(name);
            unvisited.extend(by_subject.remove(name).unwrap_or_default());
        }
        let anchors = self.anchors.iter();
        let mut seen: BTreeSet<_> = anchors.clone().map(|ca| ca.as_raw()).collect();
        let intermediates = self.intermediates.iter();
        let intermediates = intermediates.filter(|ca| seen.insert(ca.as_raw()));
        let issuers = (intermediates.map(|ca| (ca, false)))
            .chain(anchors.map(|ca| (ca, true)))
            .filter(|(ca, _)| names.contains(ca.subject().as_raw()));
        let all = [(leaf, false)].into_iter().chain(issuers);
        all.map(|(cert, is_trusted)| Candidate {
            cert,
            is_trusted,
            signers: Vec::new(),
        })
        .collect()
    }

    /// Verifies signatures from the trusted CAs downward, until they complete a valid chain.
    fn verify_from_anchors(&self, state: &mut SearchState<'a>) -> Result<bool, Error> {
        // Pairs of an authentic issuer and a certificate that names it. The newest pair is tried
        // first, so the search follows one chain down to the leaf before it verifies the signatures
        // of another.
        let mut untried = Vec::new();
        for anchor in (0..state.candidates.len()).rev() {
            if state.candidates[anchor].is_trusted {
                untried.extend(state.issuer_child_pairs(anchor));
            }
        }
        while !untried.is_empty() {
            // Prefer a certificate without a verified signer. A second signer of the same
            // certificate matters only if the first yields no valid chain.
            let is_new = |&(_, child): &(_, usize)| state.candidates[child].signers.is_empty();
            let next = untried.iter().rposition(is_new);
            let (issuer, child) = untried.remove(next.unwrap_or(untried.len() - 1));
            if !state.verify(issuer, child)? {
                continue;
            }
            state.candidates[child].signers.push(issuer);
            // With its first signer, an intermediate becomes authentic, so its key may be used.
            if child != LEAF && state.candidates[child].signers.len() == 1 {
                untried.extend(state.issuer_child_pairs(child));
            }
            if self.extend_path(LEAF, state)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Tries each known signer of `child`, the end of the path. An error ends the whole search.
    fn extend_path(&self, child: usize, state: &mut SearchState<'a>) -> Result<bool, Error> {
        for issuer in state.candidates[child].signers.clone() {
            let candidate = &state.candidates[issuer];
            let (ca, is_trusted) = (candidate.cert, candidate.is_trusted);
            consume_budget(&mut state.steps_left)?;
            if state.path.iter().any(|cert| is_same_entity(cert, ca)) {
                continue;
            }
            let checked = self.check_issuer(ca, is_trusted, state.path.len() - 1);
            let mut checked = checked.map_err(|cause| invalid_ca(ca, &cause));
            if is_trusted {
                checked = checked.and_then(|()| self.check_chain(ca, state));
            }
            match checked {
                Ok(()) if is_trusted => return Ok(true),
                Ok(()) => {
                    state.path.push(ca);
                    if self.extend_path(issuer, state)? {
                        return Ok(true);
                    }
                    state.path.pop();
                }
                Err(error) => {
                    state.refusal.get_or_insert(error);
                }
            }
        }
        Ok(false)
    }

    /// Checks `ca` as an issuer with this many `intermediates` between it and the leaf.
    fn check_issuer(
        &self,
        ca: &X509Certificate<'_>,
        is_trusted: bool,
        intermediates: usize,
    ) -> Result<(), String> {
        // Do not look up a self-issued root: its own revocation list may name another certificate
        // that happens to have the root's serial number.
        if is_trusted && !is_self_issued(ca) && self.crls.is_trusted_cert_revoked(ca) {
            return Err("is revoked".to_owned());
        }
        usage::check_issuer(ca, intermediates, self.role, self.now)
    }

    /// The checks that involve several certificates. They run only once the path is known to lead
    /// to a trusted CA, so a forged chain cannot cause their cost.
    fn check_chain(
        &self,
        anchor: &X509Certificate<'_>,
        state: &mut SearchState<'_>,
    ) -> Result<(), Error> {
        let path = &state.path;
        for (depth, cert) in path.iter().enumerate() {
            let issuer = path.get(depth + 1).map_or(anchor, |issuer| issuer);
            self.crls.check(cert, issuer)?;
            constraints::check(issuer, &path[..=depth], &mut state.comparisons_left)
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

impl SearchState<'_> {
    /// `issuer` with each certificate that names it and could be part of a chain.
    fn issuer_child_pairs(&self, issuer: usize) -> impl Iterator<Item = (usize, usize)> {
        let name = self.candidates[issuer].cert.subject().as_raw();
        let children = self.candidates.iter().enumerate().filter(move |(at, it)| {
            *at != issuer
                && !it.is_trusted
                && it.cert.issuer().as_raw() == name
                && (*at == LEAF || check_intermediate(it.cert).is_ok())
        });
        children.map(move |(child, _)| (issuer, child))
    }

    /// Whether `issuer` signed `child`. An error ends the whole search.
    fn verify(&mut self, issuer: usize, child: usize) -> Result<bool, Error> {
        let key = self.candidates[issuer].cert.public_key().raw;
        if let Some(&is_signed) = self.verified.get(&(child, key)) {
            consume_budget(&mut self.steps_left)?;
            return Ok(is_signed);
        }
        let signed = Signed::parse(self.candidates[child].cert.as_raw());
        let signed = signed.ok_or(Error::from(CertificateError::BadEncoding));
        let result = signed.and_then(|signed| signed.verify(key));
        let is_signed = result.is_ok();
        self.verified.insert((child, key), is_signed);
        match result {
            Ok(()) => consume_budget(&mut self.signatures_left)?,
            Err(error) => {
                self.mismatch.get_or_insert(error);
                consume_budget(&mut self.mismatches_left)?;
            }
        }
        Ok(is_signed)
    }
}

fn consume_budget(left: &mut usize) -> Result<(), Error> {
    *left =
        (left.checked_sub(1)).ok_or_else(|| reject("the chain has too many possible issuers"))?;
    Ok(())
}

fn check_intermediate(ca: &X509Certificate<'_>) -> Result<(), &'static str> {
    if ca.version() != X509Version::V3 {
        Err("is an intermediate, which must be version 3")
    } else if ca.is_ca() {
        Ok(())
    } else {
        Err("is not a CA")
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
