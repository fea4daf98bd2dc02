//! Verifies that endpoints found in DNS have a certificate for their host or the discovery domain.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_tls::{self as tls, PemFile, provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    AlertDescription, ClientConfig, DigitallySignedStruct, Error as TlsError, SignatureScheme,
};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::source::{Endpoints, SourceError};
use super::{CONNECT_TIMEOUT, connect};
use crate::config::gateway::{Options, Source};
use crate::net::dns::Target;

#[derive(Debug)]
pub(super) struct Verifier {
    domain: String,
    trusted_ca: Option<PathBuf>,
}

impl Verifier {
    pub(super) fn new(options: &Options, endpoints: &Endpoints) -> Result<Self, SourceError> {
        let domain = match &options.source {
            Source::Dns { domain, .. } => domain.clone(),
            Source::Listed(_) => String::new(),
        };
        let verifier = Self {
            domain,
            trusted_ca: options.trusted_ca.clone(),
        };
        if endpoints
            .all
            .iter()
            .any(|endpoint| endpoint.needs_verification)
        {
            verifier.recording_verifier().map_err(SourceError::System)?;
        }
        Ok(verifier)
    }

    pub(super) async fn check(&self, target: &Target) -> Result<(), String> {
        let by_host = handshake(self.recording_verifier()?, target, &target.host).await;
        let Err(error) = by_host else {
            return Ok(());
        };
        let by_domain = handshake(self.recording_verifier()?, target, &self.domain).await;
        by_domain.map_err(|_| error)
    }

    /// Reads the CAs on every call, because the file may have changed.
    fn recording_verifier(&self) -> Result<RecordingVerifier, String> {
        let roots = PemFile::read_ca(self.trusted_ca.as_deref(), "--trusted-ca-file")?;
        Ok(RecordingVerifier {
            verifier: tls::Verifier::new(&roots)?,
            is_server_verified: AtomicBool::new(false),
        })
    }
}

#[derive(Debug)]
struct RecordingVerifier {
    verifier: tls::Verifier,
    is_server_verified: AtomicBool,
}

async fn handshake(recorder: RecordingVerifier, target: &Target, name: &str) -> Result<(), String> {
    let name = ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?;
    let recorder = Arc::new(recorder);
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.dangerous();
    let tls = builder.with_custom_certificate_verifier(Arc::clone(&recorder) as _);
    let tls = TlsConnector::from(Arc::new(tls.with_no_client_auth()));
    let stream = connect(&target.place()).await?;
    let Ok(result) = timeout(CONNECT_TIMEOUT, tls.connect(name, stream)).await else {
        return Err(format!("no TLS within {CONNECT_TIMEOUT:?}"));
    };
    match result {
        Ok(_) => Ok(()),
        // The server passed verification before it asked for a client certificate.
        Err(error)
            if wants_certificate(&error) && recorder.is_server_verified.load(Ordering::Relaxed) =>
        {
            Ok(())
        }
        Err(error) => Err(error.to_string()),
    }
}

fn wants_certificate(error: &std::io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(
        inner,
        Some(TlsError::AlertReceived(
            AlertDescription::CertificateRequired | AlertDescription::BadCertificate
        ))
    )
}

impl RecordingVerifier {
    /// Records the result of the handshake signature check, which verifies a server last.
    fn record(
        &self,
        signature: Result<HandshakeSignatureValid, TlsError>,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.is_server_verified
            .store(signature.is_ok(), Ordering::Relaxed);
        signature
    }
}

impl ServerCertVerifier for RecordingVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let verifier = &self.verifier;
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.record(self.verifier.verify_tls12_signature(message, cert, dss))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.record(self.verifier.verify_tls13_signature(message, cert, dss))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// An alert about the client's certificate proves nothing if the server is not yet verified.
    #[tokio::test]
    async fn an_alert_before_verification_fails_the_check() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut hello = [0; 4096];
                let _ = client.read(&mut hello).await;
                // A fatal alert: bad_certificate (RFC 8446 §6.2).
                let _ = client.write_all(&[21, 3, 3, 0, 2, 2, 42]).await;
            }
        });
        let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).expect("a certificate");
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, ca.cert.pem()).expect("written");
        let verifier = Verifier {
            domain: "example.com".to_owned(),
            trusted_ca: Some(file.path().to_owned()),
        };
        let target = Target {
            host: "127.0.0.1".to_owned(),
            port,
            priority: 0,
            weight: 0,
        };
        assert!(verifier.check(&target).await.is_err());
    }
}
