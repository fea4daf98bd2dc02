//! Records refused certificates. Only those that a trusted CA has issued prove that one of the
//! operator's clients is locked out, because anyone can present another.

use std::sync::Arc;
use std::time::Instant;

use quorate_health::status::{Cause, short_name};
use quorate_tls::{Verifier, common_name, explain};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::telemetry::tls_record::TlsRecord;

#[derive(Debug)]
pub(super) struct RecordingVerifier {
    pub(super) inner: Verifier,
    pub(super) record: Arc<TlsRecord>,
}

impl RecordingVerifier {
    fn record_unknown_issuer(&self, cert: &CertificateDer<'_>) {
        if let Ok((_, parsed)) = x509_parser::parse_x509_certificate(cert) {
            let name = format!("{:?}", short_name(parsed.subject()));
            let reason = format!("its CA {:?} is not trusted", short_name(parsed.issuer()));
            self.record
                .refused
                .record(Instant::now(), Cause::Untrusted, &name, &reason);
        }
    }
}

impl ClientCertVerifier for RecordingVerifier {
    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let result = self.inner.verify_client_cert(cert, intermediates, now);
        if result.as_ref().err() == Some(&CertificateError::UnknownIssuer.into()) {
            self.record_unknown_issuer(cert);
        } else if let Err(error) = &result
            && self.inner.has_issued(cert, intermediates, now)
        {
            let is_revoked = *error == CertificateError::Revoked.into();
            let cause = if is_revoked {
                Cause::Revoked
            } else {
                Cause::Certificate
            };
            let (name, text) = (common_name(cert).unwrap_or_default(), error.to_string());
            // What follows a colon, such as a time, differs at each attempt.
            let reason = explain(&text).split(':').next().unwrap_or_default();
            self.record
                .refused
                .record(Instant::now(), cause, &format!("{name:?}"), reason);
        }
        result
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
