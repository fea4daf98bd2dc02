//! Creates certificate authorities, and issues and reads certificates.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use quorate_tls::{PemFile, common_name};
use quorate_util::random;
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::num_bigint::BigUint;

use crate::atomic_file::in_file;
use crate::error::{Error, Result};

pub(super) const AUTHORITY_LIFETIME: Duration = Duration::days(3650);

/// A certificate is valid from this long ago, for machines whose clocks are behind. A short one
/// gets a tenth of its lifetime instead, or it would look half used up when it is new.
const CLOCK_SKEW: Duration = Duration::days(1);

/// Clients and peers have separate CAs, so that no client can pose as a member.
pub(super) const CLIENT_CA: &str = "client-ca";
pub(super) const PEER_CA: &str = "peer-ca";

/// A kind of certificate. Its files are `NAME.crt` and `NAME.key`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Role {
    pub(super) name: &'static str,
    pub(super) authority: &'static str,
    usages: &'static [ExtendedKeyUsagePurpose],
}

/// Without `ClientAuth`, so that a member's name does not count as a user.
pub(super) const SERVER: Role = Role {
    name: "server",
    authority: CLIENT_CA,
    usages: &[ServerAuth],
};
pub(super) const PEER: Role = Role {
    name: "peer",
    authority: PEER_CA,
    usages: &[ServerAuth, ClientAuth],
};
pub(super) const CLIENT: Role = Role {
    name: "client",
    authority: CLIENT_CA,
    usages: &[ClientAuth],
};

/// A certificate with its parsed fields.
pub(super) struct Certificate {
    pub(super) pem: String,
    pub(super) name: String,
    pub(super) hosts: BTreeSet<String>,
    pub(super) issuer: String,
    pub(super) serial: BigUint,
    pub(super) public_key: Vec<u8>,
    start: OffsetDateTime,
    pub(super) expiry: OffsetDateTime,
}

/// A CA with its key.
pub(super) struct Authority {
    pub(super) certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
    path: PathBuf,
}

impl Certificate {
    /// The first one in a PEM file.
    pub(super) fn parse(text: &str) -> Option<Self> {
        Self::parse_all(text).into_iter().next()
    }

    pub(super) fn parse_all(text: &str) -> Vec<Self> {
        let parts = text.split_inclusive("-----END CERTIFICATE-----");
        let blocks = parts.filter_map(|it| it.get(it.rfind("-----BEGIN CERTIFICATE-----")?..));
        blocks.filter_map(Self::parse_block).collect()
    }

    fn parse_block(block: &str) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(block.as_bytes()).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
        let names = parsed.subject_alternative_name().ok()?;
        let names = names.iter().flat_map(|it| &it.value.general_names);
        let issuer = parsed
            .issuer()
            .iter_common_name()
            .find_map(|it| it.as_str().ok());
        Some(Self {
            pem: format!("{block}\n"),
            name: common_name(&der).unwrap_or_default(),
            hosts: names.filter_map(host).collect(),
            issuer: issuer.unwrap_or_default().to_owned(),
            serial: parsed.serial.clone(),
            public_key: parsed.public_key().raw.to_vec(),
            start: parsed.validity().not_before.to_datetime(),
            expiry: parsed.validity().not_after.to_datetime(),
        })
    }

    /// Its serial number, for the name of a file.
    pub(super) fn id(&self) -> String {
        format!("{:032x}", self.serial)
    }

    /// Whether it is in the last third of its life.
    pub(super) fn is_due(&self) -> bool {
        self.expiry - OffsetDateTime::now_utc() < (self.expiry - self.start) / 3_i32
    }
}

impl Authority {
    pub(super) fn read(generation: &Path, name: &str) -> Result<Self> {
        let [path, key_path] = ["crt", "key"].map(|it| generation.join(name).with_extension(it));
        let file = PemFile::read(&path).map_err(Error::new)?;
        let key_file = PemFile::read(&key_path).map_err(Error::new)?;
        file.with_key(&key_file).map_err(Error::new)?;
        let certificate = Certificate::parse(&file.text());
        let certificate = certificate.ok_or_else(|| in_file(&path)("malformed certificate"))?;
        let key = KeyPair::from_pem(&key_file.text()).map_err(in_file(&key_path))?;
        Ok(Self {
            issuer: Issuer::new(params(&certificate.name, &[], AUTHORITY_LIFETIME)?, key),
            certificate,
            path,
        })
    }

    pub(super) fn outlasts(&self, lifetime: Duration) -> bool {
        self.certificate.expiry - OffsetDateTime::now_utc() >= lifetime
    }

    pub(super) fn issue(
        &self,
        role: Role,
        name: &str,
        hosts: &BTreeSet<String>,
        key: &KeyPair,
        lifetime: Duration,
    ) -> Result<Certificate> {
        if !self.outlasts(lifetime) {
            return Err(in_file(&self.path)(format!(
                "the CA has less than {lifetime} left; begin with `quoratectl cert new-ca`"
            )));
        }
        let mut params = params(name, &Vec::from_iter(hosts.iter().cloned()), lifetime)?;
        params.key_usages = vec![DigitalSignature];
        params.extended_key_usages = role.usages.to_vec();
        params.use_authority_key_identifier_extension = true;
        let signed = params.signed_by(key, &self.issuer).map_err(Error::new)?;
        Certificate::parse(&signed.pem()).ok_or_else(|| Error::new("malformed new certificate"))
    }

    /// Returns a list in PEM. It lasts as long as a CA, so that it needs no renewal.
    pub(super) fn revocation_list(&self, serials: &BTreeSet<BigUint>) -> Result<String> {
        let now = OffsetDateTime::now_utc();
        let entry = |serial: &BigUint| RevokedCertParams {
            serial_number: serial.to_bytes_be().into(),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: now,
            next_update: now + AUTHORITY_LIFETIME,
            // This must rise, and a list only grows.
            crl_number: (serials.len() as u64 + 1).into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).map_err(Error::new)?;
        list.pem().map_err(Error::new)
    }
}

/// The serial numbers in a revocation list in PEM.
pub(super) fn listed_serials(text: &str) -> Option<BTreeSet<BigUint>> {
    let der = CertificateRevocationListDer::from_pem_slice(text.as_bytes()).ok()?;
    let (_, list) = x509_parser::parse_x509_crl(&der).ok()?;
    Some(
        list.iter_revoked_certificates()
            .map(|it| it.serial().clone())
            .collect(),
    )
}

/// Returns a new CA's certificate in PEM. Its name is unique, so that it identifies an issuer.
pub(super) fn create(authority: &str, key: &KeyPair) -> Result<String> {
    let id = u32::from_le_bytes(random::bytes());
    let mut params = params(
        &format!("quorate {authority} {id:08x}"),
        &[],
        AUTHORITY_LIFETIME,
    )?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyCertSign, CrlSign];
    Ok(params.self_signed(key).map_err(Error::new)?.pem())
}

pub(super) fn new_key() -> Result<KeyPair> {
    KeyPair::generate().map_err(Error::new)
}

fn params(name: &str, hosts: &[String], lifetime: Duration) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).map_err(Error::new)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // rcgen's default depends only on the key, and browsers refuse a repeated serial number.
    params.serial_number = Some(random::bytes::<16>().to_vec().into());
    params.is_ca = IsCa::ExplicitNoCa;
    params.not_before = OffsetDateTime::now_utc() - CLOCK_SKEW.min(lifetime / 10);
    params.not_after = OffsetDateTime::now_utc() + lifetime;
    Ok(params)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no other name is a host")]
fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => {
            Some(IpAddr::from(*bytes.first_chunk::<16>()?).to_string())
        }
        _ => None,
    }
}
