//! The key of `--auth-token jwt`: reads its files, and makes and checks JWS signatures (RFC 7518).
//!
//! This uses the cryptography of the TLS provider, because JWT crates would add a second provider,
//! and lack ES512.

use std::fmt;
use std::panic::AssertUnwindSafe;

use quorate_tls::{PemFile, provider};
use quorate_util::encoding::decode_lossy;
use quorate_util::files::read_limited;
use ring::{digest, hmac};
use rustls::SignatureScheme as Scheme;
use rustls::pki_types::{SignatureVerificationAlgorithm, alg_id};
use rustls::sign::{Signer, public_key_to_spki};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

const RSA: &str = "an RSA key of 2048 to 4096 bits";

/// etcd's signing methods.
#[rustfmt::skip]
const METHODS: [(&str, Family); 13] = [
    ("RS256", Family::Pair(Scheme::RSA_PKCS1_SHA256, RSA)),
    ("RS384", Family::Pair(Scheme::RSA_PKCS1_SHA384, RSA)),
    ("RS512", Family::Pair(Scheme::RSA_PKCS1_SHA512, RSA)),
    ("PS256", Family::Pair(Scheme::RSA_PSS_SHA256, RSA)),
    ("PS384", Family::Pair(Scheme::RSA_PSS_SHA384, RSA)),
    ("PS512", Family::Pair(Scheme::RSA_PSS_SHA512, RSA)),
    ("ES256", Family::Pair(Scheme::ECDSA_NISTP256_SHA256, "a P-256 key")),
    ("ES384", Family::Pair(Scheme::ECDSA_NISTP384_SHA384, "a P-384 key")),
    ("ES512", Family::Pair(Scheme::ECDSA_NISTP521_SHA512, "a P-521 key")),
    ("EdDSA", Family::Pair(Scheme::ED25519, "an Ed25519 key")),
    ("HS256", Family::Secret(&hmac::HMAC_SHA256)),
    ("HS384", Family::Secret(&hmac::HMAC_SHA384)),
    ("HS512", Family::Secret(&hmac::HMAC_SHA512)),
];

#[derive(Clone, Copy)]
enum Family {
    Secret(&'static hmac::Algorithm),
    /// The scheme, and a description of its keys for errors.
    Pair(Scheme, &'static str),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyOptions {
    pub(super) method: Option<String>,
    pub(super) public: Option<String>,
    pub(super) private: Option<String>,
}

/// A key, and the only method with which it is used.
pub struct JwtKey {
    method: &'static str,
    options: KeyOptions,
    /// Keys are immutable, and the public options that hold one must stay unwind safe.
    material: AssertUnwindSafe<Material>,
}

enum Material {
    Secret(Box<hmac::Key>),
    Pair(Pair),
}

struct Pair {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    public: Vec<u8>,
    signer: Option<Box<dyn Signer>>,
}

impl JwtKey {
    pub(super) fn load(options: KeyOptions) -> Result<Self, String> {
        let is_chosen = |(name, _): &(&str, Family)| options.method.as_deref() == Some(*name);
        let (method, family) = METHODS.into_iter().find(is_chosen).ok_or_else(|| {
            let names = METHODS.map(|(name, _)| name).join(", ");
            format!("sign-method must be one of {names}")
        })?;
        let material = match family {
            Family::Secret(algorithm) => {
                let path = options.private.as_deref();
                let path = path.ok_or_else(|| format!("{method} needs priv-key=FILE"))?;
                Material::Secret(Box::new(hmac::Key::new(*algorithm, &read(path)?)))
            }
            Family::Pair(scheme, kind) => {
                let needs = format!("{method} needs {kind}");
                Material::Pair(Pair::load(&options, scheme, &needs)?)
            }
        };
        Ok(Self {
            method,
            options,
            material: AssertUnwindSafe(material),
        })
    }

    /// The name of the signing method, such as `RS256`.
    pub const fn method(&self) -> &'static str {
        self.method
    }

    /// The method, and three bytes of a hash of the key that verifies tokens. That tells two keys
    /// apart, but reveals less about a secret than any token does.
    pub fn fingerprint(&self, cluster_id: u64) -> String {
        let hash = match &self.material.0 {
            Material::Secret(key) => {
                let tag = hmac::sign(key, &cluster_id.to_be_bytes());
                digest::digest(&digest::SHA256, tag.as_ref())
            }
            Material::Pair(pair) => digest::digest(&digest::SHA256, &pair.public),
        };
        let digits = hash.as_ref()[..3].iter().map(|it| format!("{it:02x}"));
        format!("{} {}", self.method, String::from_iter(digits))
    }

    /// `None` if there is only a public key.
    pub fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let signature = match &self.material.0 {
            Material::Secret(key) => return Some(hmac::sign(key, message).as_ref().to_vec()),
            Material::Pair(pair) => pair.signer.as_ref()?.sign(message).ok()?,
        };
        // TLS encodes an ECDSA signature in DER, and JWS as two integers of fixed size.
        macro_rules! to_fixed {
            ($curve:ident) => {
                $curve::ecdsa::Signature::from_der(&signature).map(|it| it.to_bytes().to_vec())
            };
        }
        match self.method {
            "ES256" => to_fixed!(p256).ok(),
            "ES384" => to_fixed!(p384).ok(),
            "ES512" => to_fixed!(p521).ok(),
            _ => Some(signature),
        }
    }

    /// Whether `signature` is this key's for `message`.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let pair = match &self.material.0 {
            Material::Secret(key) => return hmac::verify(key, message, signature).is_ok(),
            Material::Pair(pair) => pair,
        };
        let check = |signature: &[u8]| {
            (pair.algorithm)
                .verify_signature(&pair.public, message, signature)
                .is_ok()
        };
        macro_rules! check_fixed {
            ($curve:ident) => {
                $curve::ecdsa::Signature::from_slice(signature)
                    .is_ok_and(|it| check(it.to_der().as_bytes()))
            };
        }
        match self.method {
            "ES256" => check_fixed!(p256),
            "ES384" => check_fixed!(p384),
            "ES512" => check_fixed!(p521),
            _ => check(signature),
        }
    }
}

impl Pair {
    fn load(options: &KeyOptions, scheme: Scheme, needs: &str) -> Result<Self, String> {
        let provider = provider();
        let mut schemes = provider.signature_verification_algorithms.mapping.iter();
        // A scheme's first algorithm is the one for its own curve.
        let algorithm =
            schemes.find_map(|(id, all)| if *id == scheme { all.first() } else { None });
        let algorithm = *algorithm.expect("the provider has every method's scheme");
        let load_private = |file: PemFile| {
            let der = file.key().ok()?;
            let key = provider.key_provider.load_private_key(der).ok()?;
            let public = public_key(&key.public_key()?, algorithm)?;
            Some((key.choose_scheme(&[scheme])?, public))
        };
        let mut signer = None;
        let mut public: Option<Vec<u8>> = None;
        if let Some(path) = &options.private {
            let file = PemFile::read(path.as_ref()).map_err(|why| format!("cannot read {why}"))?;
            let (private, derived) = load_private(file).ok_or_else(|| {
                format!("{path} has no usable private key: {needs}, as unencrypted PEM")
            })?;
            (signer, public) = (Some(private), Some(derived));
        }
        if let Some(path) = &options.public {
            let given = key_info(&read(path)?).and_then(|info| public_key(&info, algorithm));
            let given =
                given.ok_or_else(|| format!("{path} has no usable public key: {needs}, as PEM"))?;
            if public.as_ref().is_some_and(|derived| *derived != given) {
                return Err(format!("{path} is not the public key of priv-key"));
            }
            public = Some(given);
        }
        Ok(Self {
            algorithm,
            public: public.ok_or_else(|| format!("{needs}: set priv-key=FILE or pub-key=FILE"))?,
            signer,
        })
    }
}

impl PartialEq for JwtKey {
    fn eq(&self, other: &Self) -> bool {
        self.options == other.options
    }
}

impl Eq for JwtKey {}

impl fmt::Debug for JwtKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JwtKey").field(&self.options).finish()
    }
}

fn read(path: &str) -> Result<Vec<u8>, String> {
    match read_limited(path.as_ref(), PemFile::BYTES_MAX) {
        Ok(bytes) if bytes.is_empty() => Err(format!("{path} is empty")),
        result => result.map_err(|error| format!("cannot read {path}: {error}")),
    }
}

/// The `SubjectPublicKeyInfo` of the first public key or certificate in a PEM file. As in etcd, the
/// content decides which it is, not the label.
fn key_info(file: &[u8]) -> Option<Vec<u8>> {
    let text = decode_lossy(file);
    let mut blocks = x509_parser::pem::Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
    blocks.find_map(|block| {
        if let Ok(certificate) = block.parse_x509() {
            Some(certificate.public_key().raw.to_vec())
        } else if SubjectPublicKeyInfo::from_der(&block.contents).is_ok() {
            Some(block.contents)
        } else {
            let as_rsa = public_key_to_spki(&alg_id::RSA_ENCRYPTION, &block.contents);
            block.label.ends_with("PUBLIC KEY").then(|| as_rsa.to_vec())
        }
    })
}

fn public_key(der: &[u8], algorithm: &dyn SignatureVerificationAlgorithm) -> Option<Vec<u8>> {
    let (_, info) = SubjectPublicKeyInfo::from_der(der).ok()?;
    // RSA moduli of 2048 to 8192 bits have 256 to 1024 bytes, and DER adds one.
    if let Ok(PublicKey::RSA(rsa)) = info.parsed()
        && !(257..=1025).contains(&rsa.modulus.len())
    {
        return None;
    }
    let key = info.subject_public_key.data.to_vec();
    (*public_key_to_spki(&algorithm.public_key_alg_id(), &key) == *der).then_some(key)
}
