//! Reads private keys as leniently as Go does, and encodes them again in the one form that *ring*
//! accepts.
//!
//! Go takes the encoding (PKCS #1, PKCS #8 or SEC 1) from the content instead of the PEM label. It
//! computes a public key instead of reading it, and ignores attributes and trailing bytes.

use p256::elliptic_curve::sec1::ToSec1Point as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{PrivateKeyDer, alg_id};
use x509_parser::asn1_rs::{Any, FromDer as _};

use super::x509::{BIT_STRING, SEQUENCE, contents, elements};

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
/// The optional fields of an EC key (RFC 5915 §3).
const EC_CURVE: u8 = 0xa0;
const EC_PUBLIC_KEY: u8 = 0xa1;

pub(super) const UNSUPPORTED: &str = "malformed or unsupported private key; use RSA (2048, 3072 or \
    4096 bits, two primes, an exponent of at least 65537), Ed25519, or ECDSA (P-256, P-384, P-521)";

pub(super) fn parse(text: &str) -> Result<PrivateKeyDer<'static>, &'static str> {
    let mut cause = "no private key found; expected unencrypted PEM";
    for block in text.split("-----BEGIN ").skip(1) {
        let mut parts = block.split("-----");
        let (label, body) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
        if !label.ends_with("PRIVATE KEY") {
            continue;
        }
        if let Some(key) = decode(body) {
            return Ok(key);
        }
        cause = if label.contains("ENCRYPTED") || body.contains(",ENCRYPTED") {
            "the private key is encrypted; remove its passphrase with `openssl pkey`"
        } else {
            UNSUPPORTED
        };
    }
    Err(cause)
}

fn decode(body: &str) -> Option<PrivateKeyDer<'static>> {
    // A line with a colon is a header, such as `Comment: …`.
    let lines = body.split(['\r', '\n']).filter(|line| !line.contains(':'));
    let base64: String = lines.flat_map(str::split_whitespace).collect();
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{base64}\n-----END PRIVATE KEY-----\n");
    let block = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
    let der = block.secret_der();
    let (trailing, _) = Any::from_der(der).ok()?;
    let der = &der[..der.len() - trailing.len()];
    // After the version, the type of the next field shows the encoding.
    match elements(der)?[..] {
        [_, [INTEGER, ..], ..] => Some(PrivateKeyDer::Pkcs1(der.to_vec().into())),
        // A key that names no curve is left to the provider, which tries each.
        [[INTEGER, ..], [OCTET_STRING, ..], ..] => {
            ec_key(der, None).or_else(|| Some(PrivateKeyDer::Sec1(der.to_vec().into())))
        }
        [_, algorithm, key, ..] => unwrap_pkcs8(algorithm, contents(key, OCTET_STRING)?),
        _ => None,
    }
}

fn unwrap_pkcs8(algorithm: &[u8], key: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let fields = elements(algorithm)?;
    let (id, parameters) = (*fields.first()?, fields.get(1).copied());
    if alg_id::RSA_ENCRYPTION.starts_with(id) {
        Some(PrivateKeyDer::Pkcs1(key.to_vec().into()))
    } else if alg_id::ED25519.starts_with(id) {
        let seed = contents(key, OCTET_STRING).filter(|seed| seed.len() == 32)?;
        let key = encode(OCTET_STRING, &[&encode(OCTET_STRING, &[seed])]);
        let fields: [&[u8]; 3] = [&[INTEGER, 1, 0], &encode(SEQUENCE, &[id]), &key];
        Some(PrivateKeyDer::Pkcs8(encode(SEQUENCE, &fields).into()))
    } else {
        let curve = parameters.filter(|it| it.starts_with(&[OBJECT_IDENTIFIER]));
        ec_key(key, curve)
    }
}

/// Rebuilds a SEC 1 key from its private number, with the uncompressed public key.
fn ec_key(der: &[u8], curve: Option<&[u8]>) -> Option<PrivateKeyDer<'static>> {
    let fields = elements(der)?;
    let curve = curve.or_else(|| contents(fields.get(2)?, EC_CURVE))?;
    let number = contents(fields.get(1)?, OCTET_STRING)?;
    // Some programs add a leading zero, and others drop them. `from_slice` pads a short number.
    let number = &number[number.iter().position(|&byte| byte != 0)?..];
    macro_rules! pair {
        ($curve:ident) => {{
            let key = $curve::SecretKey::from_slice(number).ok()?;
            let point = key.public_key().to_sec1_point(false);
            (key.to_bytes().to_vec(), point.as_bytes().to_vec())
        }};
    }
    // An identifier consists of the algorithm and the curve.
    let is_curve = |id: &[u8]| curve.starts_with(&[OBJECT_IDENTIFIER]) && id.ends_with(curve);
    let (private, public) = if is_curve(&alg_id::ECDSA_P256) {
        pair!(p256)
    } else if is_curve(&alg_id::ECDSA_P384) {
        pair!(p384)
    } else if is_curve(&alg_id::ECDSA_P521) {
        pair!(p521)
    } else {
        return None;
    };
    let fields: [&[u8]; 4] = [
        &[INTEGER, 1, 1],
        &encode(OCTET_STRING, &[&private]),
        &encode(EC_CURVE, &[curve]),
        &encode(EC_PUBLIC_KEY, &[&encode(BIT_STRING, &[&[0], &public])]),
    ];
    Some(PrivateKeyDer::Sec1(encode(SEQUENCE, &fields).into()))
}

fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let length = u8::try_from(body.len()).expect("a P-521 key, the longest, has 220 bytes");
    let long_form: &[u8] = if length < 0x80 { &[] } else { &[0x81] };
    [&[tag], long_form, &[length], &body].concat()
}
