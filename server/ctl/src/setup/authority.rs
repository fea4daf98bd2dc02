//! Creates certificate authorities, and issues and reads certificates.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use quorate_runtime::tls::{PemFile, common_name};
use quorate_util::random;
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, DigitalSignature, KeyCertSign};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;

use crate::atomic_file::in_file;
use crate::error::{Error, Result};

const AUTHORITY_LIFETIME: Duration = Duration::days(3650);
const LIFETIME: Duration = Duration::days(365);

/// A certificate is valid from this long ago, for machines whose clocks are behind.
const CLOCK_SKEW: Duration = Duration::days(1);

/// Clients and peers have separate CAs, so that no client can pose as a member.
pub(super) const CLIENT_CA: &str = "client-ca";
pub(super) const PEER_CA: &str = "peer-ca";

/// A kind of certificate. Its files are `NAME.crt` and `NAME.key`.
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

/// The parsed fields of a certificate file.
pub(super) struct Certificate {
    pub(super) name: String,
    pub(super) hosts: Vec<String>,
    pub(super) issuer: String,
    pub(super) expiry: OffsetDateTime,
}

impl Certificate {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let chain = PemFile::read(path)
            .and_then(|it| it.certificates())
            .map_err(Error::new)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&chain[0]).map_err(in_file(path))?;
        let names = parsed.subject_alternative_name().map_err(in_file(path))?;
        let names = names.iter().flat_map(|it| &it.value.general_names);
        let issuer = parsed
            .issuer()
            .iter_common_name()
            .find_map(|it| it.as_str().ok());
        Ok(Self {
            name: common_name(&chain[0]).unwrap_or_default(),
            hosts: names.filter_map(host).collect(),
            issuer: issuer.unwrap_or_default().to_owned(),
            expiry: parsed.validity().not_after.to_datetime(),
        })
    }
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

/// Returns a certificate in PEM, signed by the role's CA in the folder `authorities`.
pub(super) fn issue(
    authorities: &Path,
    role: &Role,
    name: &str,
    hosts: &[String],
    key: &KeyPair,
) -> Result<String> {
    let [cert_path, key_path] =
        ["crt", "key"].map(|it| authorities.join(role.authority).with_extension(it));
    let pair = PemFile::read(&cert_path).and_then(|it| it.with_key(&PemFile::read(&key_path)?));
    pair.map_err(Error::new)?;
    let authority = Certificate::read(&cert_path)?;
    let issuer = Issuer::new(
        params(&authority.name, &[], AUTHORITY_LIFETIME)?,
        read_key(&key_path)?,
    );
    let mut params = params(name, hosts, LIFETIME)?;
    if params.not_after > authority.expiry {
        let problem = "the CA has less than a year left; begin with `quoratectl cert new-ca`";
        return Err(in_file(&cert_path)(problem));
    }
    params.key_usages = vec![DigitalSignature];
    params.extended_key_usages = role.usages.to_vec();
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(key, &issuer).map_err(Error::new)?.pem())
}

pub(super) fn new_key() -> Result<KeyPair> {
    KeyPair::generate().map_err(Error::new)
}

pub(super) fn read_key(path: &Path) -> Result<KeyPair> {
    let text = fs::read_to_string(path).map_err(in_file(path))?;
    KeyPair::from_pem(&text).map_err(in_file(path))
}

fn params(name: &str, hosts: &[String], lifetime: Duration) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).map_err(Error::new)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // rcgen's default depends only on the key, and browsers refuse a repeated serial number.
    params.serial_number = Some(random::bytes::<16>().to_vec().into());
    params.is_ca = IsCa::ExplicitNoCa;
    params.not_before = OffsetDateTime::now_utc() - CLOCK_SKEW;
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
