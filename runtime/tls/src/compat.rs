//! TLS names and adapters of version 0.1.0, kept for existing programs.

use std::sync::Arc;

use rustls::DistinguishedName;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};

pub use super::names::NameRule as Whose;
pub use super::reload::Reloader as Renewed;
use super::verify::delegate_signatures;

/// Adds a name check to another verifier. Superseded by [`Verifier`](super::Verifier).
#[derive(Debug)]
pub struct Checked<V: ?Sized> {
    /// The required name.
    pub whose: Whose,
    /// Verifies the chain.
    pub inner: Arc<V>,
}

impl ServerCertVerifier for Checked<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = self.inner.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )?;
        self.whose.check(end_entity)?;
        Ok(verified)
    }

    delegate_signatures!(ServerCertVerifier, self => &*self.inner);
}

impl ClientCertVerifier for Checked<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self
            .inner
            .verify_client_cert(end_entity, intermediates, now)?;
        self.whose.check(end_entity)?;
        Ok(verified)
    }

    delegate_signatures!(ClientCertVerifier, self => &*self.inner);
}
