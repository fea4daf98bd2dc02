//! Decides whether the certificate of a client, peer or server is trusted.
//!
//! A certificate is trusted if webpki finds a valid chain from it to a CA in the trusted file, or
//! if it is pinned, that is, itself in that file. Either way it must be within its validity period,
//! allowed for its role and not revoked, and must carry the required names. The same goes for the
//! validity and revocation of the CA, which webpki does not check.

use std::cell::Cell;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, VerifiedPath};
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::crl::Crl;
use super::crypto::ALGORITHMS;
use super::error::{from_webpki, reject};
use super::names::{NameRule, verify_host};
use super::pem::PemFile;
use super::x509::{Leaf, parse, sequence};

/// A certificate verifier for either side of a connection. The default one trusts nothing.
#[derive(Clone, Debug, Default)]
pub struct Verifier {
    pinned: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    /// The certificate of each anchor, in the same order.
    anchor_certs: Vec<CertificateDer<'static>>,
    /// Sent to clients, which choose their certificate by them.
    issuers: Vec<DistinguishedName>,
    crls: Vec<Crl>,
    rules: Vec<NameRule>,
    /// Checked in place of the handshake's server name.
    host: Option<String>,
}

#[derive(Clone, Copy)]
enum Role {
    Client,
    Server,
}

impl ExtendedKeyUsageValidator for Role {
    /// Applies webpki's rule, but also accepts `anyExtendedKeyUsage`, as etcd does.
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        const ANY: [usize; 5] = [2, 5, 29, 37, 0];
        let usage = match self {
            Self::Client => KeyUsage::client_auth(),
            Self::Server => KeyUsage::server_auth(),
        };
        match usage.validate(purposes) {
            Err(webpki::Error::RequiredEkuNotFoundContext(found))
                if found.present.iter().any(|purpose| *purpose == ANY) =>
            {
                Ok(())
            }
            result => result,
        }
    }
}

impl Verifier {
    /// Trusts the certificates in `trusted`, and those issued by the CAs among them.
    ///
    /// # Errors
    /// The file has no usable certificate.
    pub fn new(trusted: &PemFile) -> Result<Self, String> {
        let mut verifier = Self::default();
        for der in trusted.certificates()? {
            let (Ok(cert), Ok(anchor)) = (parse(&der), webpki::anchor_from_trusted_cert(&der))
            else {
                continue;
            };
            let issuer = if may_issue(&cert) {
                verifier.anchors.push(anchor.to_owned());
                verifier.anchor_certs.push(der.clone());
                cert.subject()
            } else {
                cert.issuer()
            };
            verifier.issuers.push(issuer.as_raw().to_vec().into());
            verifier.pinned.push(der.clone());
        }
        if verifier.pinned.is_empty() {
            return Err(trusted.wrong("no usable CA certificate"));
        }
        Ok(verifier)
    }

    /// Also refuses the certificates that `file` revokes.
    ///
    /// # Errors
    /// The file does not hold revocation lists.
    pub fn with_crls(mut self, file: Option<&PemFile>) -> Result<Self, String> {
        if let Some(file) = file {
            let invalid = || file.wrong("not a certificate revocation list in PEM or DER");
            for der in file.revocations()? {
                self.crls.push(Crl::parse(&der).ok_or_else(invalid)?);
            }
        }
        Ok(self)
    }

    /// Also requires all of `rules`.
    #[must_use]
    pub fn with_names(mut self, rules: impl IntoIterator<Item = NameRule>) -> Self {
        self.rules.extend(rules);
        self
    }

    /// A copy for connecting to `host`, which need not be a valid TLS server name.
    pub(crate) fn for_host(&self, host: &str) -> Self {
        Self {
            host: Some(host.to_owned()),
            ..self.clone()
        }
    }

    fn verify(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<(), Error> {
        let leaf = Leaf::new(cert)?;
        let end_entity = EndEntityCert::try_from(&leaf.der).map_err(from_webpki)?;
        if self.pinned.iter().any(|pinned| pinned == cert) {
            self.check_pinned(&leaf.parsed, role, now)?;
        } else {
            let adapted = leaf.algorithms();
            let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
                adapted.iter().map(|algorithm| algorithm as _).collect();
            // webpki's errors cannot say that the CA is at fault.
            let ca_error: Cell<Option<Error>> = Cell::new(None);
            let check = |path: &VerifiedPath<'_>| -> Result<(), webpki::Error> {
                self.check_revocation(path)?;
                self.check_anchor(path.anchor(), now).map_err(|error| {
                    ca_error.set(Some(error));
                    webpki::Error::UnknownIssuer
                })
            };
            end_entity
                .verify_for_usage(
                    &algorithms,
                    &self.anchors,
                    intermediates,
                    now,
                    role,
                    None,
                    Some(&check),
                )
                .map_err(|error| ca_error.take().unwrap_or_else(|| from_webpki(error)))?;
        }
        self.rules.iter().try_for_each(|rule| rule.check(cert))
    }

    /// Checks that a trusted CA is valid and not revoked. A CA that was renewed with the same key
    /// may have several certificates in the file, and one good one is enough.
    fn check_anchor(&self, anchor: &TrustAnchor<'_>, now: UnixTime) -> Result<(), Error> {
        let mut error = Error::from(CertificateError::UnknownIssuer);
        for (known, der) in self.anchors.iter().zip(&self.anchor_certs) {
            if known != anchor {
                continue;
            }
            let ca = parse(der)?;
            let (from, to) = (ca.validity().not_before, ca.validity().not_after);
            // A root may share its serial number with a certificate that it has revoked.
            let is_root = ca.subject() == ca.issuer();
            let cause = if now < unix_time(from) {
                format!("is not valid before {from}")
            } else if now > unix_time(to) {
                format!("expired on {to}")
            } else if !is_root && self.crls.iter().any(|crl| crl.revokes(&ca)) {
                "is revoked".to_owned()
            } else {
                return Ok(());
            };
            error = reject(format!("the trusted CA {} {cause}", ca.subject()));
        }
        Err(error)
    }

    fn check_pinned(
        &self,
        cert: &X509Certificate<'_>,
        role: Role,
        time: UnixTime,
    ) -> Result<(), CertificateError> {
        let not_before = unix_time(cert.validity().not_before);
        let not_after = unix_time(cert.validity().not_after);
        let usage = cert
            .extended_key_usage()
            .map_err(|_| CertificateError::BadEncoding)?;
        let allows_role = usage.is_none_or(|usage| match role {
            Role::Client => usage.value.any || usage.value.client_auth,
            Role::Server => usage.value.any || usage.value.server_auth,
        });
        if time < not_before {
            Err(CertificateError::NotValidYetContext { time, not_before })
        } else if time > not_after {
            Err(CertificateError::ExpiredContext { time, not_after })
        } else if !allows_role {
            Err(CertificateError::InvalidPurpose)
        } else if self.crls.iter().any(|crl| crl.revokes(cert)) {
            Err(CertificateError::Revoked)
        } else {
            Ok(())
        }
    }

    /// Checks each certificate of a valid chain against the lists of its issuer.
    fn check_revocation(&self, path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
        let mut issuer_key = sequence(&[path.anchor().subject_public_key_info.as_ref()]).into();
        let leaf: &webpki::Cert<'_> = path.end_entity();
        for link in path.intermediate_certificates().rev().chain([leaf]) {
            let der = link.der();
            let cert = parse(&der).map_err(|_| webpki::Error::BadDer)?;
            if self.crls.iter().any(|crl| crl.revokes(&cert)) {
                return Err(webpki::Error::CertRevoked);
            }
            // A list that the issuer did not sign may be missing entries.
            let mut lists = self.crls.iter().filter(|crl| crl.covers(&cert)).peekable();
            if lists.peek().is_some() && !lists.any(|crl| crl.is_signed_by(&issuer_key)) {
                return Err(webpki::Error::InvalidCrlSignatureForPublicKey);
            }
            issuer_key = link.subject_public_key_info();
        }
        Ok(())
    }
}

/// Whether a trusted certificate is a CA. Pinning a client's certificate must not let that client
/// issue certificates for other users. Version 1 roots have no extension that could say so.
fn may_issue(cert: &X509Certificate<'_>) -> bool {
    cert.is_ca() || cert.version() == X509Version::V1 && cert.subject() == cert.issuer()
}

fn unix_time(time: ASN1Time) -> UnixTime {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(cert, intermediates, Role::Server, now)?;
        verify_host(cert, self.host.as_deref().unwrap_or(&server_name.to_str()))?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &Leaf::new(cert)?.der, dss, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &Leaf::new(cert)?.der, dss, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.issuers
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(cert, intermediates, Role::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, &Leaf::new(cert)?.der, dss, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, &Leaf::new(cert)?.der, dss, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
