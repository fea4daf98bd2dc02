//! Decides whether the certificate of a client, peer or server is trusted.
//!
//! A certificate is trusted if a valid chain leads from it to a CA in the trusted file, or if it is
//! pinned, that is, itself in that file. Either way it must be within its validity period, allowed
//! for its role and not revoked, and must carry the required names.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    SignatureScheme,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::chain::Search;
use super::crl::Crls;
use super::crypto::ALGORITHMS;
use super::names::{NameRule, verify_host};
use super::pem::PemFile;
use super::usage::{self, Role};
use super::x509::{is_self_issued, is_valid_signature, parse};

/// A certificate verifier for either side of a connection. The default one trusts nothing.
#[derive(Clone, Debug, Default)]
pub struct Verifier {
    pinned: Vec<CertificateDer<'static>>,
    anchors: Vec<Anchor>,
    /// Sent to clients, which choose their certificate by them.
    issuers: Vec<DistinguishedName>,
    crls: Crls,
    rules: Vec<NameRule>,
    /// Checked in place of the handshake's server name.
    host: Option<String>,
}

#[derive(Clone, Debug)]
struct Anchor {
    der: CertificateDer<'static>,
    subject: Vec<u8>,
    public_key: Vec<u8>,
}

impl Verifier {
    /// Trusts the certificates in `trusted`, and those issued by the CAs among them.
    ///
    /// # Errors
    /// The file has no usable certificate.
    pub fn new(trusted: &PemFile) -> Result<Self, String> {
        let mut verifier = Self::default();
        for der in trusted.certificates()? {
            let Ok(cert) = parse(&der) else {
                continue;
            };
            let issuer = if may_issue(&cert) {
                verifier.anchors.push(Anchor {
                    der: der.clone(),
                    subject: cert.subject().as_raw().to_vec(),
                    public_key: cert.public_key().raw.to_vec(),
                });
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

    /// Also refuses the certificates that `file` revokes. Logs a warning for each list that no
    /// trusted CA has signed.
    ///
    /// # Errors
    /// The file does not hold revocation lists.
    pub fn with_crls(mut self, file: Option<&PemFile>) -> Result<Self, String> {
        if let Some(file) = file {
            let keys: Vec<_> = self.anchors.iter().map(|ca| &*ca.public_key).collect();
            self.crls.add(file, &keys)?;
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
    #[must_use]
    pub fn for_host(&self, host: &str) -> Self {
        Self {
            host: Some(host.to_owned()),
            ..self.clone()
        }
    }

    /// Whether a trusted CA has issued a client's certificate, whatever else is wrong with it.
    #[must_use]
    pub fn has_issued(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let find =
            |leaf| self.find_chain(&leaf, intermediates, &Crls::default(), Role::Client, now);
        self.pinned.iter().any(|it| it == cert) || parse(cert).and_then(find).is_ok()
    }

    /// Whether the chain of an open connection has been revoked since its handshake. Expiry alone,
    /// or the removal of its CA, ends no connection.
    #[must_use]
    pub fn has_revoked(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((cert, intermediates)) = chain.split_first() else {
            return false;
        };
        // Any list counts, because the successor of a removed CA revokes for it.
        let is_listed =
            |der: &CertificateDer<'_>| parse(der).is_ok_and(|it| self.crls.has_serial(&it.serial));
        // A listed intermediate may be one that the path does not need.
        let is_valid = |role| (self.verify(cert, intermediates, role, UnixTime::now())).is_ok();
        !self.crls.is_empty()
            && chain.iter().any(is_listed)
            && !is_valid(Role::Client)
            && !is_valid(Role::Server)
    }

    /// Checks that a reload would not make a revoked certificate work again by mistake.
    ///
    /// # Errors
    /// The revocation list is gone, or older than that of `earlier`.
    pub fn keeps_revocations_of(&self, earlier: &Self) -> Result<(), String> {
        let keys: Vec<_> = self.anchors.iter().map(|ca| &*ca.public_key).collect();
        let is_gone = self.crls.is_empty() && !earlier.crls.is_empty();
        if is_gone || self.crls.is_older_than(&earlier.crls, &keys) {
            return Err("the revocation list is missing or outdated; copy the current one".into());
        }
        Ok(())
    }

    fn verify(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<(), Error> {
        let leaf = parse(cert)?;
        usage::check(&leaf, role, now)?;
        if self.pinned.iter().any(|pinned| pinned == cert) {
            if self.crls.is_trusted_cert_revoked(&leaf) {
                return Err(CertificateError::Revoked.into());
            }
        } else {
            self.find_chain(&leaf, intermediates, &self.crls, role, now)?;
        }
        self.rules.iter().try_for_each(|rule| rule.check(cert))
    }

    fn find_chain(
        &self,
        leaf: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        crls: &Crls,
        role: Role,
        now: UnixTime,
    ) -> Result<(), Error> {
        let intermediates = intermediates.iter().map(|der| parse(der));
        let intermediates = intermediates.collect::<Result<Vec<_>, _>>()?;
        // A system bundle has over a hundred CAs, so parse only those that the chain names.
        let is_named = |ca: &&Anchor| {
            let mut presented = intermediates.iter().chain([leaf]);
            presented.any(|cert| cert.issuer().as_raw() == ca.subject)
        };
        let anchors = self.anchors.iter().filter(is_named);
        let anchors = anchors.map(|ca| parse(&ca.der));
        let search = Search {
            anchors: &anchors.collect::<Result<Vec<_>, _>>()?,
            intermediates: &intermediates,
            crls,
            role,
            now,
        };
        search.run(leaf)
    }
}

/// Whether a trusted certificate is a CA. Pinning a client's certificate must not let that client
/// issue certificates for other users. Version 1 roots have no extension that could say so.
fn may_issue(cert: &X509Certificate<'_>) -> bool {
    cert.is_ca() || cert.version() == X509Version::V1 && is_self_issued(cert)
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
        // rustls's own function would refuse certificates that webpki cannot parse.
        let mut schemes = ALGORITHMS.mapping.iter();
        let (_, algorithms) = schemes
            .find(|(scheme, _)| *scheme == dss.scheme)
            .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
        let key = parse(cert)?.tbs_certificate.subject_pki.raw;
        if is_valid_signature(algorithms.iter().copied(), key, message, dss.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = parse(cert)?.tbs_certificate.subject_pki.raw;
        verify_tls13_signature_with_raw_key(message, &key.into(), dss, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// Implements a verifier's checks of handshake signatures with those of `$inner`, a `$trait`.
macro_rules! delegate_signatures {
    ($trait:path, $self:ident => $inner:expr) => {
        fn verify_tls12_signature(
            &$self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            <_ as $trait>::verify_tls12_signature($inner, message, cert, dss)
        }

        fn verify_tls13_signature(
            &$self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            <_ as $trait>::verify_tls13_signature($inner, message, cert, dss)
        }

        fn supported_verify_schemes(&$self) -> Vec<rustls::SignatureScheme> {
            <_ as $trait>::supported_verify_schemes($inner)
        }
    };
}
pub(super) use delegate_signatures;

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

    delegate_signatures!(ServerCertVerifier, self => self);
}
