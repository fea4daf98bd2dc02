//! The certificate verifier of peers without TLS files, and of `--insecure-skip-tls-verify`.

use rustls::Error;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::verify::{Verifier, delegate_signatures};

/// Accepts any certificate from a server that holds its key.
#[derive(Debug, Default)]
pub struct AnyServer(Verifier);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    delegate_signatures!(ServerCertVerifier, self => &self.0);
}
