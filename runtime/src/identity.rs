//! A member's disk ID and signing key, and random seeds.

use std::fmt;

use quorate_core::DiskId;
use quorate_core::membership::ClusterSecret;
use ring::rand::{SecureRandom, SystemRandom};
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
        let random = SystemRandom::new();
        let key = Ed25519KeyPair::generate_pkcs8(&random).expect("the system has randomness");
        let mut disk = [0; 16];
        random.fill(&mut disk).expect("the system has randomness");
        Self {
            disk: DiskId(u128::from_le_bytes(disk)),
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
    u64::from_le_bytes(random())
}

/// A candidate for the cluster secret, used if this member activates cluster format 2.
pub(crate) fn cluster_secret() -> ClusterSecret {
    ClusterSecret(random())
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("the system has randomness");
    bytes
}
