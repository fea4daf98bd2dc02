//! Certificate policies (RFC 5280 §6.1).
//!
//! Any policy is acceptable here, so they matter only where a CA requires that some policy holds
//! along the whole chain. The deepest level of the RFC's policy tree is enough to decide that.

use std::collections::{BTreeMap, BTreeSet};

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use super::x509::{extensions, is_self_issued};

/// `anyPolicy`, 2.5.29.32.0.
const ANY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// The policy extensions of one certificate. The counts say how many further certificates may
/// follow before a rule takes effect.
#[derive(Default)]
struct Policies<'a> {
    asserted: BTreeSet<&'a [u8]>,
    mappings: BTreeMap<&'a [u8], Vec<&'a [u8]>>,
    require_explicit: Option<u32>,
    inhibit_mapping: Option<u32>,
    inhibit_any: Option<u32>,
}

impl<'a> Policies<'a> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "others concern no policy")]
    fn of(cert: &'a X509Certificate<'_>) -> Self {
        let mut found = Self::default();
        for extension in extensions(cert) {
            match extension {
                ParsedExtension::CertificatePolicies(list) => {
                    found.asserted = list.iter().map(|it| it.policy_id.as_bytes()).collect();
                }
                ParsedExtension::PolicyMappings(list) => {
                    for mapping in &list.mappings {
                        let from = mapping.issuer_domain_policy.as_bytes();
                        let to = mapping.subject_domain_policy.as_bytes();
                        found.mappings.entry(from).or_default().push(to);
                    }
                }
                ParsedExtension::PolicyConstraints(constraints) => {
                    found.require_explicit = constraints.require_explicit_policy;
                    found.inhibit_mapping = constraints.inhibit_policy_mapping;
                }
                ParsedExtension::InhibitAnyPolicy(it) => found.inhibit_any = Some(it.skip_certs),
                _ => {}
            }
        }
        found
    }

    /// The policies that hold down to this certificate, given those that its issuer expects.
    fn valid(&self, expected: &BTreeSet<&'a [u8]>, allows_any: bool) -> BTreeSet<&'a [u8]> {
        let is_expected = |it: &&[u8]| expected.contains(it) || expected.contains(ANY);
        let named = self.asserted.iter().copied().filter(|&it| it != ANY);
        let mut valid: BTreeSet<_> = named.filter(is_expected).collect();
        if allows_any && self.asserted.contains(ANY) {
            valid.extend(expected);
        }
        valid
    }
}

/// Whether a chain satisfies its policy constraints. It starts with the end entity and omits the
/// trusted CA, whose policy extensions do not count.
pub(super) fn are_satisfied(chain: &[&X509Certificate<'_>]) -> bool {
    let Some((leaf, intermediates)) = chain.split_first() else {
        return true;
    };
    let mut expected = BTreeSet::from([ANY]);
    // The RFC's counters `explicit_policy`, `policy_mapping` and `inhibit_anyPolicy`.
    let [mut until_explicit, mut until_no_mapping, mut until_no_any] = [u32::MAX; 3];
    for ca in intermediates.iter().rev() {
        let (policies, is_renewal) = (Policies::of(ca), is_self_issued(ca));
        let mut mappings = policies.mappings.iter();
        if mappings.any(|(&from, to)| from == ANY || to.contains(&ANY)) {
            return false;
        }
        let valid = policies.valid(&expected, until_no_any > 0 || is_renewal);
        expected.clear();
        for policy in valid {
            match policies.mappings.get(policy) {
                Some(mapped) if until_no_mapping > 0 => expected.extend(mapped),
                // Mapping is inhibited, so a mapped policy is dropped.
                Some(_) => {}
                None => expected.extend([policy]),
            }
        }
        for (count, limit) in [
            (&mut until_explicit, policies.require_explicit),
            (&mut until_no_mapping, policies.inhibit_mapping),
            (&mut until_no_any, policies.inhibit_any),
        ] {
            let left = count.saturating_sub(u32::from(!is_renewal));
            *count = left.min(limit.unwrap_or(u32::MAX));
        }
    }
    let policies = Policies::of(leaf);
    let is_required = until_explicit <= 1 || policies.require_explicit == Some(0);
    !is_required || !policies.valid(&expected, until_no_any > 0).is_empty()
}
