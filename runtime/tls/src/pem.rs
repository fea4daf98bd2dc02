//! Reads certificates, keys and revocation lists from PEM files.

use std::borrow::Cow;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_util::encoding::decode_lossy;
use quorate_util::files::read_limited;
use rustls::InconsistentKeys;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::crypto::provider;
use super::{key, x509};

/// Common locations of the system's CA bundle. The first that exists is used.
const SYSTEM_CAS: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The contents of a PEM file. Every error is a single line that includes the file's path.
#[derive(Clone, PartialEq, Eq)]
pub struct PemFile {
    path: PathBuf,
    /// Not decoded, because a revocation list may be in DER.
    bytes: Vec<u8>,
}

impl PemFile {
    /// The size limit for a file. A revocation list of this size has about 500,000 entries.
    pub const BYTES_MAX: u64 = 32 << 20;

    /// Reads the file. Blocks.
    ///
    /// # Errors
    ///
    /// The file cannot be read, or exceeds [`Self::BYTES_MAX`].
    pub fn read(path: &Path) -> Result<Self, String> {
        let bytes = read_limited(path, Self::BYTES_MAX);
        Ok(Self {
            path: path.to_owned(),
            bytes: bytes.map_err(|e| format!("{}: {e}", path.display()))?,
        })
    }

    /// Reads the CA file at `path`, or the system's CA bundle if there is no path. `flag` is the
    /// flag that sets `path`, for the error message.
    ///
    /// # Errors
    ///
    /// The file cannot be read, or the system has no bundle.
    pub fn read_ca(path: Option<&Path>, flag: &str) -> Result<Self, String> {
        let system = || SYSTEM_CAS.iter().map(Path::new).find(|path| path.exists());
        let none = || format!("no system CA bundle found; set {flag}");
        Self::read(path.or_else(system).ok_or_else(none)?)
    }

    /// Reads the revocation lists at `path`. Without one, they are in `NAME.revoked.crl` beside the
    /// CA file `NAME.crt`, once that exists. So the first revocation needs no restart.
    ///
    /// # Errors
    ///
    /// The file cannot be read.
    pub fn read_crl(path: Option<&Path>, ca: Option<&Path>) -> Result<Option<Self>, String> {
        let beside = ca.map(|it| it.with_extension("revoked.crl"));
        let path = path.or_else(|| beside.as_deref().filter(|it| it.exists()));
        path.map(Self::read).transpose()
    }

    /// The contents as text.
    #[must_use]
    pub fn text(&self) -> Cow<'_, str> {
        decode_lossy(&self.bytes)
    }

    /// Parses the file's certificates.
    ///
    /// # Errors
    ///
    /// The file has no certificate, or a malformed one.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let text = self.text();
        let certs: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let certs = certs.map_err(|e| self.malformed(&e))?;
        if certs.is_empty() {
            return Err(self.wrong("no certificate found; expected PEM"));
        }
        Ok(certs)
    }

    /// Parses the file's private key.
    ///
    /// # Errors
    ///
    /// The key is missing or malformed.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        key::parse(&self.text()).map_err(|why| self.wrong(why))
    }

    /// Pairs the certificate chain in this file with its private key, for use in handshakes.
    ///
    /// # Errors
    /// A file is malformed, or the key is unsupported or does not match the certificate.
    pub fn with_key(&self, key: &Self) -> Result<Arc<SingleCertAndKey>, String> {
        let chain = self.certificates()?;
        let signer = provider()
            .key_provider
            .load_private_key(key.key()?)
            .map_err(|_| key.wrong(key::UNSUPPORTED))?;
        // rustls would make this comparison too, but only for version 3 certificates.
        let public_key = x509::parse(&chain[0]).map(|cert| cert.public_key().raw.to_vec());
        let public_key = public_key.map_err(|_| self.wrong("malformed certificate"))?;
        if signer
            .public_key()
            .is_some_and(|own| own.as_ref() != public_key.as_slice())
        {
            return Err(self.wrong_with(key, &InconsistentKeys::KeyMismatch.into()));
        }
        Ok(Arc::new(CertifiedKey::new(chain, signer).into()))
    }

    /// Returns the file's certificate revocation lists. A file without a PEM list is taken to be
    /// one list in DER.
    ///
    /// # Errors
    ///
    /// The PEM encoding is malformed. The caller validates the lists themselves.
    pub fn revocations(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
        let text = self.text();
        let lists = CertificateRevocationListDer::pem_slice_iter(text.as_bytes());
        let mut lists: Vec<_> = lists
            .collect::<Result<_, _>>()
            .map_err(|e| self.malformed(&e))?;
        if lists.is_empty() {
            lists.push(self.bytes.clone().into());
        }
        Ok(lists)
    }

    /// rustls prints the offending line as a list of numbers.
    fn malformed(&self, error: &pem::Error) -> String {
        self.wrong(if matches!(error, pem::Error::MissingSectionEnd { .. }) {
            "the file is cut off: a PEM section has no END line"
        } else {
            "a PEM section is malformed or cut off"
        })
    }

    /// Formats an error message about this file.
    #[must_use]
    pub fn wrong(&self, why: impl fmt::Display) -> String {
        format!("{}: {why}", self.path.display())
    }

    /// Formats an error message about using this certificate with `key`.
    #[must_use]
    pub(crate) fn wrong_with(&self, key: &Self, why: &rustls::Error) -> String {
        let (cert, key) = (self.path.display(), key.path.display());
        if *why == rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) {
            return format!("{key}: this is not the key of the certificate in {cert}");
        }
        format!("{cert} and {key}: {why}")
    }
}

impl fmt::Debug for PemFile {
    /// Omits the contents, which may be a private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PemFile({})", self.path.display())
    }
}
