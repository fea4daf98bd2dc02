//! Recognizes failed TLS handshakes.

/// Why a TLS handshake failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsFault {
    /// The cause and the fix, with the flags of quoratectl.
    pub advice: &'static str,
    /// Whether the client must change its settings, so that waiting does not help.
    pub is_permanent: bool,
}

impl TlsFault {
    /// Classifies a connection error by its text, because h2 and quinn drop rustls's error type.
    pub fn of(error: &str) -> Option<Self> {
        const PERMANENT: [(&str, &str); 6] = [
            (
                "InvalidContentType",
                "the server does not use TLS on this port; use an http:// endpoint",
            ),
            (
                "UnknownIssuer",
                "the server's certificate is not signed by a trusted CA; pass that CA as --ca-file",
            ),
            (
                "alert: CertificateRequired",
                "the server requires a client certificate; pass --cert-file and --key-file",
            ),
            (
                "alert: CertificateExpired",
                "the certificate in --cert-file has expired or is not valid yet; replace it",
            ),
            (
                "alert: UnknownCA",
                "the server does not trust the CA of --cert-file; see its --trusted-ca-file",
            ),
            (
                "received fatal alert",
                "the server refused the handshake, probably over --cert-file; its log has the \
                 cause",
            ),
        ];
        let found = PERMANENT.iter().find(|(text, _)| error.contains(text));
        let lowercase = error.to_ascii_lowercase();
        let advice = match found {
            Some(&(_, advice)) => advice,
            None if !lowercase.contains("certificate") => return None,
            None if lowercase.contains("expired") => {
                "replace the expired certificate; members reload their files without a restart"
            }
            None => {
                "check --ca-file, --cert-file and --key-file, and the names in the member's \
                 certificate"
            }
        };
        Some(Self {
            advice,
            is_permanent: found.is_some(),
        })
    }
}
