//! The checks that concern a single certificate: its extensions, validity period and key usage.

use std::collections::BTreeSet;
use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::UnixTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ExtendedKeyUsage;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::constraints;
use super::x509::alternative_names;

#[derive(Clone, Copy)]
pub(super) enum Role {
    Client,
    Server,
}

/// The checks for every certificate in a chain, including the trusted one.
pub(super) fn check(
    cert: &X509Certificate<'_>,
    role: Role,
    time: UnixTime,
) -> Result<(), CertificateError> {
    check_extensions(cert)?;
    let not_before = unix_time(cert.validity().not_before);
    let not_after = unix_time(cert.validity().not_after);
    let usage = cert.extended_key_usage();
    let usage = usage.map_err(|_| CertificateError::BadEncoding)?;
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before })
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after })
    } else if usage.is_some_and(|usage| !allows(usage.value, role)) {
        Err(CertificateError::InvalidPurpose)
    } else {
        Ok(())
    }
}

/// The checks for a certificate that signed another, with `intermediates` CAs below it. The error
/// continues a sentence that starts with the CA's name.
pub(super) fn check_issuer(
    ca: &X509Certificate<'_>,
    intermediates: usize,
    role: Role,
    time: UnixTime,
) -> Result<(), String> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the enum is non-exhaustive")]
    check(ca, role, time).map_err(|error| match error {
        CertificateError::NotValidYetContext { .. } => {
            format!("is not valid before {}", ca.validity().not_before)
        }
        CertificateError::ExpiredContext { .. } => {
            format!("expired on {}", ca.validity().not_after)
        }
        CertificateError::InvalidPurpose => match role {
            Role::Client => "has an extended key usage without clientAuth".to_owned(),
            Role::Server => "has an extended key usage without serverAuth".to_owned(),
        },
        CertificateError::UnhandledCriticalExtension => {
            "has an unsupported critical extension".to_owned()
        }
        _ => "is malformed".to_owned(),
    })?;
    // `check` has refused extensions that cannot be read.
    let usage = ca.key_usage().ok().flatten();
    if usage.is_some_and(|usage| usage.value.flags != 0 && !usage.value.key_cert_sign()) {
        return Err("has a key usage without keyCertSign".to_owned());
    }
    let basic = ca.basic_constraints().ok().flatten();
    match basic.and_then(|basic| basic.value.path_len_constraint) {
        Some(max) if intermediates > max as usize => Err(format!(
            "allows {max} intermediate CAs (pathlen), but the chain has {intermediates}"
        )),
        Some(_) | None => Ok(()),
    }
}

/// Refuses extensions that are repeated, that validation needs and cannot read, or that are
/// critical and not understood.
fn check_extensions(cert: &X509Certificate<'_>) -> Result<(), CertificateError> {
    let is_version_3 = cert.version() == X509Version::V3;
    let mut seen = BTreeSet::new();
    for extension in cert.extensions() {
        let id = extension.oid.as_bytes();
        let parsed = extension.parsed_extension();
        let (is_needed, is_understood) = match id {
            // 2.5.29.N: key usage, basic constraints, policies, policy mappings, policy
            // constraints, extended key usage, and inhibit anyPolicy.
            [0x55, 0x1d, 15 | 19 | 32 | 33 | 36 | 37 | 54] => (true, true),
            // Subject alternative names.
            [0x55, 0x1d, 17] => {
                let names = alternative_names(cert);
                (true, names.iter().any(constraints::is_supported))
            }
            // Name constraints.
            [0x55, 0x1d, 30] => (true, constraints::are_all_supported(cert)),
            // CRL distribution points. Lists come only from the configured file.
            [0x55, 0x1d, 31] => (false, true),
            _ => (false, false),
        };
        let is_unreadable = parsed.error().is_some() || parsed.unsupported();
        if !is_version_3 || !seen.insert(id) || is_needed && is_unreadable {
            return Err(CertificateError::BadEncoding);
        }
        if extension.critical && !is_understood {
            return Err(CertificateError::UnhandledCriticalExtension);
        }
    }
    if constraints::is_well_formed(cert) {
        Ok(())
    } else {
        Err(CertificateError::BadEncoding)
    }
}

/// As in etcd, `anyExtendedKeyUsage` and an empty list allow both roles.
fn allows(usage: &ExtendedKeyUsage<'_>, role: Role) -> bool {
    let (own, opposite) = match role {
        Role::Client => (usage.client_auth, usage.server_auth),
        Role::Server => (usage.server_auth, usage.client_auth),
    };
    let has_other = opposite
        || usage.code_signing
        || usage.email_protection
        || usage.time_stamping
        || usage.ocsp_signing
        || !usage.other.is_empty();
    own || usage.any || !has_other
}

fn unix_time(time: ASN1Time) -> UnixTime {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}
