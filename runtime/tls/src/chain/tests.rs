//! Random chains: the verdict matches a naive model, and the work is bounded.

use quorate_core::rng::Rng;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PublicKeyData as _,
};
use rustls::pki_types::CertificateDer;

use super::*;
use crate::x509::{KEYS_USED, parse};

/// A subject or an issuer: the number in its name, and the position of its key in [`Pki`].
type Entity = (usize, usize);

/// The trusted CA. No other certificate has its key.
const ROOT: Entity = (0, 0);
const KEYS: usize = 8;

struct Certificate {
    subject: Entity,
    issuer: Entity,
    der: CertificateDer<'static>,
}

struct Pki(Vec<KeyPair>);

impl Pki {
    fn new() -> Self {
        Self(Vec::from_iter(
            (0..KEYS).map(|_| KeyPair::generate().expect("a key")),
        ))
    }

    fn issue(&self, subject: Entity, issuer: Entity) -> Certificate {
        let params = |name: usize| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let names = &mut params.distinguished_name;
            names.push(DnType::CommonName, format!("name {name}"));
            params
        };
        let signer = Issuer::new(params(issuer.0), &self.0[issuer.1]);
        let cert = params(subject.0).signed_by(&self.0[subject.1], &signer);
        let der = cert.expect("a certificate").der().clone();
        Certificate {
            subject,
            issuer,
            der,
        }
    }

    /// Whether the chain is accepted, and the key of each signature that was checked.
    fn verify(&self, chain: &[Certificate]) -> (bool, Vec<usize>) {
        let root = self.issue(ROOT, ROOT);
        let parsed = chain.iter().chain([&root]);
        let parsed: Vec<_> = parsed.map(|it| parse(&it.der).expect("valid")).collect();
        let search = Search {
            anchors: &parsed[chain.len()..],
            intermediates: &parsed[1..chain.len()],
            crls: &Crls::default(),
            role: Role::Client,
            now: UnixTime::now(),
        };
        KEYS_USED.take();
        let is_accepted = search.run(&parsed[0]).is_ok();
        let position = |key: Vec<u8>| {
            let mut keys = self.0.iter();
            keys.position(|it| it.subject_public_key_info() == key)
        };
        let used = KEYS_USED.take().into_iter().map(position);
        (
            is_accepted,
            used.map(|it| it.expect("a known key")).collect(),
        )
    }
}

/// The CAs for which the root has vouched, directly or not.
fn authentic(intermediates: &[Certificate]) -> BTreeSet<Entity> {
    let mut found = BTreeSet::from([ROOT]);
    for cert in intermediates
        .iter()
        .cycle()
        .take(intermediates.len().pow(2))
    {
        if found.contains(&cert.issuer) {
            found.insert(cert.subject);
        }
    }
    found
}

fn below(rng: &mut Rng, bound: usize) -> usize {
    usize::try_from(rng.below(bound as u64)).expect("a small number")
}

#[test]
fn a_sender_without_a_trusted_key_causes_few_checks_and_none_with_its_own_keys() {
    let pki = Pki::new();
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let names = 1 + below(&mut rng, 3);
        let mut own = || (below(&mut rng, names), 1 + below(&mut rng, KEYS - 1));
        let length = [100, 20, 3][usize::try_from(seed % 3).expect("a small number")];
        let chain: Vec<_> = (0..length).map(|_| pki.issue(own(), own())).collect();
        let (is_accepted, used) = pki.verify(&chain);
        assert!(!is_accepted, "seed {seed}");
        assert!(used.len() <= MISMATCHES_MAX + 2, "seed {seed}: {used:?}");
        assert!(
            used.iter().all(|&key| key == ROOT.1),
            "seed {seed}: {used:?}"
        );
    }
}

#[test]
fn a_chain_that_names_no_trusted_ca_causes_no_check() {
    let pki = Pki::new();
    let link = |n: usize| pki.issue((1, 1 + n % 7), (1, 1 + (n + 1) % 7));
    let mut chain: Vec<_> = (0..99).map(link).collect();
    // A genuine certificate to which no name leads.
    chain.push(pki.issue((2, 1), ROOT));
    assert_eq!(pki.verify(&chain), (false, Vec::new()));
}

#[test]
fn random_chains_get_the_verdict_of_a_naive_search_within_the_limits() {
    let (pki, mut accepted) = (Pki::new(), 0);
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut entities = vec![ROOT];
        let mut chain = Vec::new();
        let length = 1 + below(&mut rng, if seed % 10 == 0 { 60 } else { 4 });
        for position in 0..length {
            let name = if position + 1 == length {
                9
            } else {
                below(&mut rng, 3)
            };
            let subject = (name, 1 + below(&mut rng, KEYS - 1));
            let mut issuer = entities[below(&mut rng, entities.len())];
            if below(&mut rng, 4) == 0 {
                issuer.1 = below(&mut rng, KEYS);
            }
            chain.push(pki.issue(subject, issuer));
            entities.push(subject);
        }
        chain.reverse();
        if seed % 2 == 0 {
            for position in 2..length {
                chain.swap(position, 1 + below(&mut rng, position));
            }
        }
        let (is_accepted, used) = pki.verify(&chain);
        let authentic = authentic(&chain[1..]);
        let is_valid = authentic.contains(&chain[0].issuer);
        assert!(
            is_valid || !is_accepted,
            "seed {seed}: a forged chain passed"
        );
        assert!(
            is_accepted == is_valid || length > 4,
            "seed {seed}: a valid chain failed"
        );
        assert!(
            used.len() <= SIGNATURES_MAX + MISMATCHES_MAX + 2,
            "seed {seed}"
        );
        let is_vouched = |key: &usize| authentic.iter().any(|ca| ca.1 == *key);
        assert!(used.iter().all(is_vouched), "seed {seed}: {used:?}");
        accepted += usize::from(is_accepted);
    }
    assert!((100..280).contains(&accepted), "{accepted} of 300 passed");
}

#[test]
fn renewals_of_one_name_in_the_usual_order_need_only_their_own_signatures() {
    let pki = Pki::new();
    let links = (1..KEYS).rev().map(|key| pki.issue((0, key), (0, key - 1)));
    let (is_accepted, used) = pki.verify(&links.collect::<Vec<_>>());
    assert!(is_accepted);
    assert_eq!(used, Vec::from_iter(0..KEYS - 1));
}
