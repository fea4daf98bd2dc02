//! Validates the bootstrap flags, peer URLs and peer TLS settings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};

use quorate_runtime::PeerTls;
use quorate_util::endpoint::{Endpoint, uses_tls};
use quorate_util::zones::resolvable;

use super::UsageError;
use super::discovery::{DiscoveryOptions, METHOD_FLAGS};
use super::flags::{Flags, Origins};
use super::proxy;
use super::statefulset::StatefulSet;
use super::tls::{first_given, pair};
use super::urls::{Listen, address, clean, is_wildcard, listens, member_urls, service_url};
use super::warnings::Warnings;

/// This member's cluster and peer configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// This member's name.
    pub name: String,
    /// The peer URLs that this member advertises.
    pub peer_urls: Vec<String>,
    /// `--initial-cluster-token`.
    pub token: String,
    /// Whether an empty data directory may be formatted.
    pub may_format: bool,
    /// How the initial members of a new cluster are found.
    pub way: BootstrapMethod,
    /// The initial members' peer URLs, by name: those of `--initial-cluster`, or this member alone
    /// without that flag. Empty until discovery has found them.
    pub members: BTreeMap<String, Vec<String>>,
    /// This member's key in `members`.
    pub listed_as: String,
    /// The source of `members`, for error messages.
    pub listed_in: String,
    /// `--listen-peer-urls`.
    pub listen_urls: Vec<String>,
    /// The listen URLs with their resolved addresses.
    pub listen: Vec<Listen>,
    /// The peer TLS configuration.
    pub tls: PeerTls,
    origins: Origins,
    has_default_peer_urls: bool,
    /// `--statefulset`.
    pub statefulset: Option<StatefulSet>,
    /// The service for [`BootstrapMethod::Discovery`], if it uses the v3 API.
    pub v3_discovery: Option<DiscoveryOptions>,
}

/// How the initial members of a new cluster are found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMethod {
    /// From `--initial-cluster`, or this member alone.
    Listed,
    /// `--discovery`, or `--discovery-endpoints`.
    Discovery {
        /// The token URL or, with `--discovery-endpoints`, the token's key prefix.
        url: String,
        /// `--discovery-fallback`: exit instead of becoming a proxy if the cluster is full.
        or_exit: bool,
    },
    /// `--discovery-srv`.
    Dns {
        /// The domain to query.
        domain: String,
        /// `--discovery-srv-name`, which distinguishes clusters in one domain. May be empty.
        name: String,
    },
}

impl Cluster {
    pub(super) fn check(flags: &Flags, warnings: &mut Warnings) -> Result<Self, UsageError> {
        let name = flags.text("name").to_owned();
        if name.contains(['=', ',', '/', '\0']) {
            return Err(UsageError::new("--name must not contain '=', ',' or '/'"));
        }
        let advertised = flags.text("initial-advertise-peer-urls");
        let advertised_urls = member_urls("initial-advertise-peer-urls", advertised)?;
        let listen_urls = member_urls("listen-peer-urls", flags.text("listen-peer-urls"))?;
        let v3_discovery = DiscoveryOptions::check(flags, warnings)?;
        let way = bootstrap_method(flags, v3_discovery.as_ref())?;
        let members = if way != BootstrapMethod::Listed {
            BTreeMap::new()
        } else if flags.is_given("initial-cluster") {
            parse_members(flags.text("initial-cluster"))?
        } else {
            BTreeMap::from([(name.clone(), advertised_urls.clone())])
        };
        let tls = tls(flags, &listen_urls, warnings)?;
        Ok(Self {
            statefulset: StatefulSet::check(flags, &advertised_urls, &tls)?,
            listed_as: name.clone(),
            name,
            peer_urls: advertised_urls,
            token: flags.text("initial-cluster-token").to_owned(),
            may_format: flags.one_of("initial-cluster-state", [true, false]),
            way,
            v3_discovery,
            members,
            listed_in: "--initial-cluster".to_owned(),
            tls,
            listen: listens("listen-peer-urls", listen_urls.clone())?,
            listen_urls,
            origins: flags.origins(),
            has_default_peer_urls: !flags.is_given("initial-advertise-peer-urls"),
        })
    }

    /// Checks that the flags for a new cluster are consistent, and returns the first inconsistency.
    /// They are irrelevant once the member is initialized.
    pub fn check_initial_members(&self) -> Result<(), UsageError> {
        if self.way != BootstrapMethod::Listed {
            return Ok(());
        }
        let checked = self.check_listed().and_then(|()| self.check_urls());
        checked.map_err(|error| self.origins.name(error))
    }

    /// Advertises the URLs that `--initial-cluster` has for this member, if the default would be
    /// refused and the member listens on every address at their ports.
    pub fn adopt_listed_urls(&mut self) {
        let is_served = |url: &String| {
            let mut wildcards = self.listen_urls.iter().filter(|it| is_wildcard(it));
            wildcards.any(|it| it.rsplit(':').next() == url.rsplit(':').next())
        };
        if self.has_default_peer_urls
            && let Some(listed) = self.members.get(&self.name)
            && listed.iter().all(is_served)
            && self.check_listed().is_err()
        {
            self.peer_urls = listed.clone();
        }
    }

    /// Returns a copy with the discovered initial `members`. `listed_as` is this member's key among
    /// them, and `listed_in` names their source. Fails unless all members could reach each other.
    pub fn founded_by(
        &self,
        members: BTreeMap<String, Vec<String>>,
        listed_as: String,
        listed_in: String,
    ) -> Result<Self, UsageError> {
        let found = Self {
            members,
            listed_as,
            listed_in,
            ..self.clone()
        };
        found.check_urls().map(|()| found)
    }

    /// Whether a new member becomes a proxy if discovery finds the cluster full.
    pub const fn falls_back_to_proxy(&self) -> bool {
        matches!(self.way, BootstrapMethod::Discovery { or_exit: false, .. })
    }

    /// The scheme of the peer URLs: `http` or `https`.
    #[must_use]
    pub fn scheme(&self) -> &'static str {
        let is_tls = self.listen_urls.iter().any(|url| uses_tls(url));
        if is_tls { "https" } else { "http" }
    }

    fn check_listed(&self) -> Result<(), UsageError> {
        let name = &self.name;
        let Some(listed) = self.members.get(name) else {
            let names: Vec<_> = self.members.keys().map(String::as_str).collect();
            return Err(UsageError::new(format!(
                "--initial-cluster does not list this member, {name:?}; set --name to one of: {}",
                names.join(", ")
            )));
        };
        if BTreeSet::from_iter(listed) != BTreeSet::from_iter(&self.peer_urls)
            && !resolve_to_same_addresses(listed, &self.peer_urls)
        {
            return Err(UsageError::new(format!(
                "--initial-cluster has {} for this member, {name:?}, but \
                 --initial-advertise-peer-urls is {}: they must be the same",
                listed.join(","),
                self.peer_urls.join(",")
            )));
        }
        Ok(())
    }

    fn check_urls(&self) -> Result<(), UsageError> {
        self.check_distinct()?;
        if self.members.len() == 1 {
            return Ok(());
        }
        if let Some(url) = self.members.values().flatten().find(|url| is_wildcard(url)) {
            return Err(UsageError::new(format!(
                "{} has {url}, a wildcard address that peers cannot connect to; use the member's \
                 own address",
                self.listed_in
            )));
        }
        let has_own_scheme = |url: &String| {
            let mut own = self.listen_urls.iter();
            own.any(|it| uses_tls(it) == uses_tls(url))
        };
        // Different schemes need recorded keys, which a new cluster lacks. A member that joins gets
        // them from any member with its own scheme.
        let others = self
            .members
            .iter()
            .filter(|(name, _)| **name != self.listed_as);
        let can_join = !self.may_format
            && self.peer_urls.iter().all(has_own_scheme)
            && others.flat_map(|(_, urls)| urls).any(has_own_scheme);
        let mut urls = self.members.values().flatten();
        if let Some(other) = urls.find(|url| !can_join && !has_own_scheme(url)) {
            return Err(UsageError::new(format!(
                "{} has {other}, but --listen-peer-urls is {}; all members must use the same \
                 scheme",
                self.listed_in,
                self.listen_urls.join(",")
            )));
        }
        Ok(())
    }

    fn check_distinct(&self) -> Result<(), UsageError> {
        let mut owners = BTreeMap::new();
        for (name, urls) in &self.members {
            for url in urls {
                let problem = match owners.insert(url, name) {
                    None => continue,
                    Some(other) if other == name => format!("twice for {name:?}"),
                    Some(other) => format!(
                        "for both {other:?} and {name:?}: each member needs URLs of its own"
                    ),
                };
                let source = &self.listed_in;
                return Err(UsageError::new(format!("{source} has {url} {problem}")));
            }
        }
        Ok(())
    }
}

/// Whether two URL lists resolve to the same addresses. Like etcd, this accepts a host name in one
/// and an IP address in the other; lists of names alone never match. Blocks on DNS.
fn resolve_to_same_addresses(some: &[String], others: &[String]) -> bool {
    if !some.iter().chain(others).any(|url| address(url).is_some()) {
        return false;
    }
    let resolve_all =
        |urls: &[String]| -> Vec<ResolvedUrl> { urls.iter().map(|url| resolve(url)).collect() };
    let (some, others) = (resolve_all(some), resolve_all(others));
    let is_among = |(tls, addresses): &ResolvedUrl, all: &[ResolvedUrl]| {
        let mut all = all.iter();
        all.any(|(other_tls, other_addresses)| {
            other_tls == tls && !other_addresses.is_disjoint(addresses)
        })
    };
    some.iter().all(|resolved| is_among(resolved, &others))
        && others.iter().all(|resolved| is_among(resolved, &some))
}

type ResolvedUrl = (bool, BTreeSet<SocketAddr>);

fn resolve(url: &str) -> ResolvedUrl {
    let host = Endpoint::split(url).rest;
    let found = resolvable(host).to_socket_addrs().map(Iterator::collect);
    (uses_tls(url), found.unwrap_or_default())
}

fn bootstrap_method(
    flags: &Flags,
    v3_discovery: Option<&DiscoveryOptions>,
) -> Result<BootstrapMethod, UsageError> {
    let given: Vec<_> = METHOD_FLAGS
        .into_iter()
        .filter(|flag| flags.is_given(flag))
        .collect();
    if let [one, other, ..] = given[..] {
        return Err(UsageError::new(format!(
            "--{one} and --{other} are mutually exclusive; choose one bootstrap method"
        )));
    }
    if let Some(options) = v3_discovery {
        return Ok(BootstrapMethod::Discovery {
            url: options.prefix(),
            // Every etcd release that has v3 discovery exits by default when the cluster is full.
            or_exit: !flags.is_given("discovery-fallback")
                || flags.one_of("discovery-fallback", [true, false]),
        });
    }
    match given.first() {
        Some(&"discovery") => Ok(BootstrapMethod::Discovery {
            url: service_url(flags.text("discovery"))?,
            or_exit: flags.one_of("discovery-fallback", [true, false]),
        }),
        Some(&"discovery-srv") => {
            let domain = flags.text("discovery-srv").trim_start_matches('.');
            if domain.is_empty() || domain.contains(['/', ':', ' ', ',']) {
                return Err(UsageError::new(format!(
                    "--discovery-srv: {domain:?} is not a domain name such as example.com"
                )));
            }
            Ok(BootstrapMethod::Dns {
                domain: domain.to_owned(),
                name: flags.text("discovery-srv-name").to_owned(),
            })
        }
        _ => Ok(BootstrapMethod::Listed),
    }
}

/// Parses `name=url,name2=url2`, and validates the URLs. A repeated name gets several URLs.
pub fn parse_members(text: &str) -> Result<BTreeMap<String, Vec<String>>, UsageError> {
    let mut members: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for member in text.split(',').map(str::trim).filter(|m| !m.is_empty()) {
        let named = member.split_once('=').filter(|(name, _)| !name.is_empty());
        let Some((name, url)) = named else {
            return Err(UsageError::new(format!(
                "--initial-cluster: {member:?} is not NAME=URL, such as a=http://10.0.0.1:2380"
            )));
        };
        member_urls("initial-cluster", url)?;
        members.entry(name.to_owned()).or_default().push(clean(url));
    }
    Ok(members)
}

fn tls(flags: &Flags, listen: &[String], warnings: &mut Warnings) -> Result<PeerTls, UsageError> {
    let refused = |why: String| Err(UsageError::new(why));
    let pair = pair(flags, "peer-")?;
    let legacy_ca_file = flags.path("peer-ca-file");
    let client_cert_auth = flags.is_on("peer-client-cert-auth") || legacy_ca_file.is_some();
    let trusted_ca = flags.path("peer-trusted-ca-file").or(legacy_ca_file);
    let given = |flag| (flag, flags.is_given(flag));
    let restriction = first_given([
        ("peer-trusted-ca-file", trusted_ca.is_some()),
        ("peer-client-cert-auth", client_cert_auth),
        given("peer-cert-allowed-cn"),
        given("peer-cert-allowed-hostname"),
        given("peer-crl-file"),
    ]);
    let auto_tls = flags.is_on("peer-auto-tls");
    if !listen.iter().any(|url| uses_tls(url)) {
        // A proxy has no peers. It uses the peer TLS flags to verify members.
        if proxy::is_wanted(flags) {
            return Ok(PeerTls::SelfMade);
        }
        if let Some(flag) = restriction {
            return refused(format!(
                "--{flag} would protect nothing: --listen-peer-urls is http; use https URLs \
                 there, in --initial-advertise-peer-urls and in --initial-cluster"
            ));
        }
        if pair.is_some() {
            let text = "peer URLs are http, so --peer-cert-file and --peer-key-file are not used";
            warnings.push(text.to_owned());
        }
        return Ok(PeerTls::SelfMade);
    }
    if flags.text("tls-max-version") == "TLS1.2" {
        warnings.push("--tls-max-version does not apply to peers: QUIC needs TLS 1.3".to_owned());
    }
    if pair.is_none() && flags.is_given("peer-client-cert-file") {
        return refused("--peer-client-cert-file needs --peer-cert-file".to_owned());
    }
    if auto_tls && pair.is_none() {
        let text = "--peer-auto-tls encrypts peer traffic but does not authenticate peers; use \
             --peer-cert-file and --peer-trusted-ca-file for that";
        warnings.push(text.to_owned());
    }
    if auto_tls && pair.is_some() {
        warnings.push("ignoring --peer-auto-tls because --peer-cert-file is set".to_owned());
    }
    match (pair, restriction) {
        (Some(_), Some(flag)) if trusted_ca.is_none() => refused(format!(
            "--{flag} would admit peers with a certificate from any of the system's CAs; set \
             --peer-trusted-ca-file to the CA of the members"
        )),
        (Some((cert, key)), _) => Ok(PeerTls::Files {
            cert,
            key,
            trusted_ca,
            client_cert_auth,
            allowed_cn: flags.read_given("peer-cert-allowed-cn", |name| Ok(name.to_owned()))?,
        }),
        (None, None) if auto_tls => Ok(PeerTls::SelfMade),
        (None, Some(flag)) if auto_tls => refused(format!(
            "--{flag} cannot be used with --peer-auto-tls, whose certificates cannot be \
             verified; set --peer-cert-file and --peer-key-file"
        )),
        (None, _) => refused(
            "--listen-peer-urls is https: set --peer-cert-file and --peer-key-file, or \
             --peer-auto-tls"
                .to_owned(),
        ),
    }
}
