//! The QUIC handshake of HTTP/3 clients, with the certificates of the TCP listener.

use std::sync::Arc;

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Connection, ConnectionError, Incoming, ServerConfig};
use quorate_tls::explain;
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;

use super::refusal::Refusal;
use super::{CommonName, HANDSHAKE_TIMEOUT, Tls};

impl Tls {
    pub(crate) fn quic(&self) -> Arc<QuicServerConfig> {
        let mut config = (*self.files.current().config).clone();
        config.alpn_protocols = vec![b"h3".to_vec()];
        // No 0-RTT: a replayed request would repeat a write.
        config.max_early_data_size = 0;
        // Initial packets use this suite even if --cipher-suites excludes it (RFC 9001 §5).
        let initial = TLS13_AES_128_GCM_SHA256
            .tls13()
            .and_then(|suite| suite.quic_suite());
        let config = QuicServerConfig::with_initial(config.into(), initial.expect("a QUIC suite"));
        Arc::new(config.expect("the suite is the required one"))
    }

    pub(crate) async fn accept_quic(
        &self,
        incoming: Incoming,
        mut config: ServerConfig,
    ) -> Option<(Connection, Option<CommonName>)> {
        let client = incoming.remote_address().ip().to_canonical();
        config.crypto = self.quic();
        let handshake = async { incoming.accept_with(Arc::new(config))?.await };
        let result = timeout(HANDSHAKE_TIMEOUT, handshake).await;
        match result.unwrap_or(Err(ConnectionError::TimedOut)) {
            Ok(connection) => {
                let identity = connection.peer_identity();
                let chain = identity.and_then(|any| any.downcast::<Vec<CertificateDer<'_>>>().ok());
                Some((connection, chain.and_then(|chain| self.user(&chain))))
            }
            Err(error) => {
                // A timeout is not worth a warning, because the address may be forged.
                let reason = (error != ConnectionError::TimedOut).then_some("quic");
                let text = error.to_string();
                // quinn keeps only the text of the error from rustls.
                let description = if text.contains("ServerNameMustContainOneHostName") {
                    "HTTP/3 needs a TLS server name (SNI) that is a DNS name without a port; \
                     correct or remove it in the client or load balancer, or use TCP"
                        .to_owned()
                } else {
                    explain(&text).to_owned()
                };
                self.log_failure(
                    client,
                    &Refusal {
                        reason,
                        description,
                    },
                );
                None
            }
        }
    }
}
