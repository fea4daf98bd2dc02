//! A member's disk ID and signing key, and random seeds.

use std::fmt;

use quorate_core::DiskId;
use quorate_core::membership::ClusterSecret;
use quorate_util::random;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde::{Deserialize, Serialize};

/// A member's identity, generated when its data directory is formatted.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) disk: DiskId,
    /// The Ed25519 key pair that authenticates the member to its peers, as PKCS#8.
    pkcs8: Vec<u8>,
}

impl Identity {
    pub(crate) fn generate() -> Self {
        let key = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new());
        let key = key.expect("the system has randomness");
        Self {
            disk: DiskId(u128::from_le_bytes(random::bytes())),
            pkcs8: key.as_ref().to_vec(),
        }
    }

    /// Signs `message`. Returns `None` if the stored key pair is invalid.
    pub(crate) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let pair = Ed25519KeyPair::from_pkcs8(&self.pkcs8).ok()?;
        Some(pair.sign(message).as_ref().to_vec())
    }

    /// Returns `None` if the stored key pair is invalid.
    pub(crate) fn public_key(&self) -> Option<[u8; 32]> {
        let pair = Ed25519KeyPair::from_pkcs8(&self.pkcs8).ok()?;
        pair.public_key().as_ref().try_into().ok()
    }
}

/// Omits the private key.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.disk)
    }
}

pub(crate) fn seed() -> u64 {
    u64::from_le_bytes(random::bytes())
}

/// A candidate for the cluster secret, used if this member leads before there is one.
pub(crate) fn cluster_secret() -> ClusterSecret {
    ClusterSecret(random::bytes())
}
