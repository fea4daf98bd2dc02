//! What a listener's TLS tells the health checks: its loaded files, and its clients' certificates.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Instant, UNIX_EPOCH};

use quorate_config::logging::WINDOW;
use quorate_health::status::{ClientCertificate, Trust, Validity, short_name};
use quorate_tls::common_name;
use rustls::pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

use super::stuck_clients::StuckClients;
use crate::sync::lock;

/// Beyond this, the certificates that expire last are not tracked.
const TRACKED_MAX: usize = 1024;
const REPORTED_MAX: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct TlsRecord {
    pub(crate) refused: StuckClients,
    pub(crate) loaded: Mutex<Option<Trust>>,
    accepted: Mutex<BTreeMap<ClientCertificate, Use>>,
}

#[derive(Debug)]
struct Use {
    /// Each open connection that acts as this user holds a clone.
    user: Arc<str>,
    last_handshake: Instant,
}

impl TlsRecord {
    /// Records a completed handshake, and returns the certificate's common name. The certificate
    /// counts as in use for ten minutes, and for as long as the caller keeps that name.
    pub(crate) fn on_accepted(&self, now: Instant, cert: &CertificateDer<'_>) -> Arc<str> {
        let user: Arc<str> = common_name(cert).unwrap_or_default().into();
        let Ok((_, parsed)) = parse_x509_certificate(cert) else {
            return user;
        };
        let key = ClientCertificate {
            validity: Validity::of(&parsed),
            name: short_name(parsed.subject()),
            issuer: short_name(parsed.issuer()),
        };
        // The result authenticates the client, so names that were cut must not share an entry.
        if key.name != *user {
            return user;
        }
        let mut accepted = lock(&self.accepted);
        let is_renewed = |old: &ClientCertificate| old.name == key.name && *old != key;
        accepted.retain(|old, it| it.is_open() || it.is_recent(now) && !is_renewed(old));
        let entry = accepted.entry(key).or_insert(Use {
            user,
            last_handshake: now,
        });
        entry.last_handshake = now;
        let user = Arc::clone(&entry.user);
        if accepted.len() > TRACKED_MAX {
            accepted.pop_last();
        }
        user
    }

    /// The certificates of open connections whose CA has been dropped, followed by those in use
    /// that expire soon or whose CA is being replaced.
    pub(crate) fn certificates_to_renew(&self, now: Instant) -> Vec<ClientCertificate> {
        let trust = lock(&self.loaded).clone().unwrap_or_default();
        let unix_time = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let accepted = lock(&self.accepted);
        let (dropped, trusted): (Vec<_>, Vec<_>) = accepted
            .iter()
            .partition(|(it, _)| trust.has_dropped(&it.issuer));
        // A client that has left is reported by its refusals, if it comes back.
        let dropped = dropped.into_iter().filter(|(_, it)| it.is_open());
        let in_use = trusted
            .into_iter()
            .filter(|(_, it)| it.is_open() || it.is_recent(now));
        let due = in_use.filter(|(it, _)| {
            it.validity.ends_soon(unix_time) || trust.generations_after(&it.issuer) > Some(0)
        });
        let reported = dropped.chain(due).take(REPORTED_MAX);
        reported.map(|(it, _)| it.clone()).collect()
    }
}

impl Use {
    fn is_open(&self) -> bool {
        Arc::strong_count(&self.user) > 1
    }

    fn is_recent(&self, now: Instant) -> bool {
        now - self.last_handshake < WINDOW
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};

    use super::*;

    fn certificate(name: &str, expiry_year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(expiry_year, 1, 1);
        let key = KeyPair::generate().expect("a key");
        params.self_signed(&key).expect("signed").into()
    }

    #[test]
    fn a_certificate_is_reported_while_a_connection_uses_it_or_until_it_is_renewed() {
        let (record, start) = (TlsRecord::default(), Instant::now());
        let due = |at| {
            Vec::from_iter(
                record
                    .certificates_to_renew(at)
                    .into_iter()
                    .map(|it| it.name),
            )
        };
        let _connection = record.on_accepted(start, &certificate("open", 2001));
        for (name, year) in [
            ("left", 2001),
            ("renewed", 2001),
            ("renewed", 3000),
            ("open", 3000),
        ] {
            record.on_accepted(start, &certificate(name, year));
        }
        assert_eq!(due(start), ["left", "open"]);
        assert_eq!(due(start + WINDOW), ["open"]);
    }

    #[test]
    fn the_record_is_bounded_and_never_changes_a_name() {
        let (record, long) = (TlsRecord::default(), "x".repeat(64));
        let names = (0..=TRACKED_MAX).map(|it| it.to_string());
        for name in [long.clone(), long + "y"].into_iter().chain(names) {
            assert_eq!(
                *record.on_accepted(Instant::now(), &certificate(&name, 3000)),
                name
            );
        }
        assert_eq!(lock(&record.accepted).len(), TRACKED_MAX);
    }
}
