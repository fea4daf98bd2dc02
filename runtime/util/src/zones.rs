//! The zone of a link-local IPv6 address, which a URL writes as `[fe80::1%25eth0]` (RFC 6874).

/// Converts the `host:port` of a URL to the form that the system resolves, `fe80::1%eth0:2380`.
/// A zone after a plain `%` is accepted too.
#[must_use]
pub fn resolvable(authority: &str) -> String {
    let Some((host, port)) = authority.rsplit_once(':') else {
        return authority.to_owned();
    };
    let Some((address, zone)) = host.trim_matches(['[', ']']).split_once('%') else {
        return authority.to_owned();
    };
    // A URL escapes `%` as `%25`. If nothing follows, 25 is itself the zone.
    let zone = zone
        .strip_prefix("25")
        .filter(|it| !it.is_empty())
        .unwrap_or(zone);
    format!("{address}%{zone}:{port}")
}

/// The host of a URL without brackets and zone, as a certificate names it.
#[must_use]
pub fn bare_host(host: &str) -> &str {
    let inner = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let host = inner.unwrap_or(host);
    match host.split_once('%') {
        Some((address, _)) if address.contains(':') => address,
        Some(_) | None => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_zone_is_changed() {
        for (host, resolved, bare) in [
            ("[fe80::1%25eth0]", "fe80::1%eth0", "fe80::1"),
            ("[fe80::1%eth0]", "fe80::1%eth0", "fe80::1"),
            ("fe80::1%252", "fe80::1%2", "fe80::1"),
            ("[fe80::1%25]", "fe80::1%25", "fe80::1"),
            ("[::1]", "[::1]", "::1"),
            ("kv.test", "kv.test", "kv.test"),
        ] {
            assert_eq!(resolvable(&format!("{host}:1")), format!("{resolved}:1"));
            assert_eq!(bare_host(host), bare);
        }
    }
}
