//! When a certificate is due for renewal.

use serde::{Deserialize, Serialize};
use x509_parser::certificate::X509Certificate;

const WARNING_SECONDS_MAX: u64 = 30 * 24 * 3600;

/// A short-lived certificate is due in the last fifth of its life, as in the alerts. Tools such as
/// cert-manager renew one when a third is left.
const WARNING_DIVISOR: u64 = 5;

/// A certificate's period of validity, in seconds. Ordered by its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(default)]
pub struct Validity {
    /// A Unix time.
    pub expiry: u64,
    /// The time from its start to its end.
    pub lifetime: u64,
}

impl Validity {
    /// Reads it from a certificate.
    pub fn of(certificate: &X509Certificate<'_>) -> Self {
        let dates = certificate.validity();
        let [start, expiry] =
            [dates.not_before, dates.not_after].map(|it| it.timestamp().max(0).unsigned_abs());
        let lifetime = expiry.saturating_sub(start);
        Self { expiry, lifetime }
    }

    /// Whether the certificate should have been renewed by the Unix time `now`.
    pub fn ends_soon(self, now: u64) -> bool {
        let margin = WARNING_SECONDS_MAX.min(self.lifetime / WARNING_DIVISOR);
        self.expiry < now.saturating_add(margin)
    }
}

/// Ordered by expiry.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(default)]
pub struct ClientCertificate {
    /// Its period of validity.
    pub validity: Validity,
    /// The common name of its subject.
    pub name: String,
    /// The common name of its CA.
    pub issuer: String,
}
