//! Name constraints (RFC 5280 §4.2.1.10) on DNS names, IP addresses, email addresses and URIs.
//!
//! As in etcd, they apply to subject alternative names only, and a domain includes its subdomains
//! for every type of name. A domain with a leading dot includes only its subdomains.

use std::net::IpAddr;

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree};
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;

use super::x509::{alternative_names, elements};

#[derive(Clone, Copy)]
enum Name<'a> {
    Dns(&'a str),
    Email(&'a str),
    Uri(&'a str),
    /// In a constraint, the address is followed by its mask.
    Ip(&'a [u8]),
}

impl<'a> Name<'a> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other type is checked")]
    const fn new(name: &GeneralName<'a>) -> Option<Self> {
        match *name {
            GeneralName::DNSName(name) => Some(Self::Dns(name)),
            GeneralName::RFC822Name(address) => Some(Self::Email(address)),
            GeneralName::URI(uri) => Some(Self::Uri(uri)),
            GeneralName::IPAddress(bytes) => Some(Self::Ip(bytes)),
            _ => None,
        }
    }

    fn comparable(self) -> Option<Self> {
        match self {
            Self::Dns(name) => is_domain(name).then_some(self),
            Self::Email(address) => mailbox(address).map(|_| self),
            Self::Uri(uri) => uri_host(uri).map(Self::Uri),
            Self::Ip(_) => Some(self),
        }
    }

    /// Whether a comparable name lies within `constraint`; `None` if their types differ.
    fn is_within(self, constraint: Self) -> Option<bool> {
        Some(match (self, constraint) {
            (Self::Dns(name), Self::Dns(domain)) | (Self::Uri(name), Self::Uri(domain)) => {
                is_in_domain(name, domain)
            }
            (Self::Email(address), Self::Email(constraint)) => {
                mailbox(address).is_some_and(|(user, host)| match mailbox(constraint) {
                    Some((only, domain)) => user == only && host.eq_ignore_ascii_case(domain),
                    None => is_in_domain(host, constraint),
                })
            }
            (Self::Ip(address), Self::Ip(range)) => {
                let (network, mask) = range.split_at(range.len() / 2);
                let mut bytes = address.iter().zip(network).zip(mask);
                address.len() == network.len() && bytes.all(|((a, b), mask)| (a ^ b) & mask == 0)
            }
            _ => return None,
        })
    }

    /// Whether this is a wildcard that can stand for the host that `constraint` names.
    fn can_expand_to(self, constraint: Self) -> bool {
        let (Self::Dns(name), Self::Dns(host)) = (self, constraint) else {
            return false;
        };
        let parents = name.split_once('.').zip(host.split_once('.'));
        name.starts_with('*') && parents.is_some_and(|((_, a), (_, b))| a.eq_ignore_ascii_case(b))
    }

    fn is_valid_constraint(self) -> bool {
        let is_suffix =
            |text: &str| text != "." && is_domain(text.strip_prefix('.').unwrap_or(text));
        match self {
            Self::Email(address) if address.contains('@') => mailbox(address).is_some(),
            Self::Dns(domain) | Self::Email(domain) => is_suffix(domain),
            Self::Uri(domain) => is_suffix(domain) && domain.parse::<IpAddr>().is_err(),
            Self::Ip(range) => {
                // An IPv4 or IPv6 address, then a mask whose ones all precede its zeros.
                let mask = range[range.len() / 2..].iter();
                let bits = mask.flat_map(|byte| (0..8).map(move |bit| byte << bit & 0x80));
                matches!(range.len(), 8 | 32) && bits.is_sorted_by(|a, b| a >= b)
            }
        }
    }
}

/// Checks the names of the certificates `below` a CA against its constraints, using up `budget`
/// comparisons at most. The error continues a sentence that starts with the CA's name.
pub(super) fn check(
    ca: &X509Certificate<'_>,
    below: &[&X509Certificate<'_>],
    budget: &mut usize,
) -> Result<(), String> {
    let [permitted, excluded] = subtrees(ca).map(|list| {
        let names = list.iter().filter_map(|subtree| Name::new(&subtree.base));
        names.collect::<Vec<_>>()
    });
    if permitted.is_empty() && excluded.is_empty() {
        return Ok(());
    }
    for presented in below.iter().flat_map(|cert| alternative_names(cert)) {
        let Some(name) = Name::new(presented) else {
            continue;
        };
        *budget = budget
            .checked_sub(permitted.len() + excluded.len())
            .ok_or("has too many name constraints for the names in the chain")?;
        let is_allowed = name.comparable().is_some_and(|name| {
            // A name must be in a permitted subtree of its type, if any, and in no excluded one.
            let same_type = permitted.iter().filter_map(|&it| name.is_within(it));
            let mut excluded = excluded.iter();
            same_type.max().unwrap_or(true)
                && !excluded.any(|&it| name.is_within(it) == Some(true) || name.can_expand_to(it))
        });
        if !is_allowed {
            let name: String = presented.to_string().escape_debug().take(200).collect();
            return Err(format!("has name constraints that do not allow {name}"));
        }
    }
    Ok(())
}

pub(super) const fn is_supported(name: &GeneralName<'_>) -> bool {
    Name::new(name).is_some()
}

pub(super) fn are_all_supported(cert: &X509Certificate<'_>) -> bool {
    let mut all = subtrees(cert).into_iter().flatten();
    all.all(|subtree| is_supported(&subtree.base))
}

/// Whether a certificate's names and constraints can be read. An exclusion that cannot be read
/// would otherwise exclude nothing.
pub(super) fn is_well_formed(cert: &X509Certificate<'_>) -> bool {
    // The tags are those of email addresses, DNS names and URIs.
    let is_unreadable = |name: &GeneralName<'_>| {
        use GeneralName::Invalid;
        matches!(name, Invalid(tag, _) if matches!(tag.0, 1 | 2 | 6))
    };
    let is_valid_name = |name| match Name::new(name) {
        Some(Name::Ip(address)) => matches!(address.len(), 4 | 16),
        Some(Name::Dns(text) | Name::Email(text) | Name::Uri(text)) => text.is_ascii(),
        None => !is_unreadable(name),
    };
    let is_valid_subtree = |GeneralSubtree { base }: &GeneralSubtree<'_>| {
        Name::new(base).map_or(!is_unreadable(base), Name::is_valid_constraint)
    };
    let lists = subtrees(cert);
    // The parser drops a list that it cannot read, and whatever follows it.
    let is_complete = cert.extensions().iter().all(|extension| {
        let parsed = lists.iter().filter(|list| !list.is_empty()).count();
        extension.oid != OID_X509_EXT_NAME_CONSTRAINTS
            || parsed > 0 && elements(extension.value).is_some_and(|all| all.len() == parsed)
    });
    is_complete
        && alternative_names(cert).iter().all(is_valid_name)
        && lists.into_iter().flatten().all(is_valid_subtree)
}

fn subtrees<'c>(cert: &'c X509Certificate<'_>) -> [&'c [GeneralSubtree<'c>]; 2] {
    let Ok(Some(constraints)) = cert.name_constraints() else {
        return [&[], &[]];
    };
    let constraints = constraints.value;
    [
        &constraints.permitted_subtrees,
        &constraints.excluded_subtrees,
    ]
    .map(|list| list.as_deref().unwrap_or_default())
}

fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|c| c.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// The empty domain contains every name.
fn is_in_domain(name: &str, domain: &str) -> bool {
    let start = name.len().checked_sub(domain.len());
    let Some((labels, suffix)) = start.and_then(|start| name.split_at_checked(start)) else {
        return false;
    };
    let is_whole_label = labels.is_empty() || labels.ends_with('.') || domain.starts_with('.');
    domain.is_empty() || is_whole_label && suffix.eq_ignore_ascii_case(domain)
}

/// The local part, without quoting, and the domain of an email address.
fn mailbox(address: &str) -> Option<(String, &str)> {
    let (user, domain) = address.rsplit_once('@')?;
    let is_valid = !user.is_empty() && (user.starts_with('"') || !user.contains('@'));
    (is_valid && is_domain(domain)).then(|| (user.replace(['"', '\\'], ""), domain))
}

/// The host of a URI, unless it has none, or an IP address or percent-encoded one.
fn uri_host(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let address = authority.rsplit('@').next()?;
    let (host, port) = address.split_once(':').unwrap_or((address, ""));
    let is_plain = !scheme.contains(['/', '?', '#']) && !authority.contains(['\\', '[']);
    let is_name = !host.is_empty() && !host.contains('%') && host.parse::<IpAddr>().is_err();
    let has_valid_port = port.bytes().all(|byte| byte.is_ascii_digit());
    (is_plain && is_name && has_valid_port && is_domain(host)).then_some(host)
}
