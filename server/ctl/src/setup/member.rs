//! A member's name and address, and its configuration file.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::str::FromStr;

use rustls::pki_types::DnsName;
use url::Host;

use super::directory::AUTHORITIES;
use super::settings::Settings;
use super::templates::{ACCESS, DEPLOY};
use super::yaml::Yaml;
use crate::error::Error;

/// The first client. Its certificate names the user who has the root role.
pub(super) const ROOT: &str = "root";

/// The directory has other uses for these names.
const RESERVED: [&str; 3] = [AUTHORITIES, DEPLOY.name, ACCESS.name];

const CLIENT_PORT: u16 = 2379;
const CLIENT_PORT_MAX: u16 = u16::MAX - 1;

/// X.509's limit for a common name.
const NAME_BYTES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) host: Host,
    pub(super) client_port: u16,
    pub(super) peer_port: u16,
}

impl FromStr for Member {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?} is not NAME=HOST or NAME=HOST:PORT, such as a=10.0.0.1");
        let (name, place) = text.split_once('=').ok_or_else(invalid)?;
        check_name(name)?;
        if name == ROOT {
            return Err(format!("{ROOT} is the name of the first client"));
        }
        let (host, client_port) = match (place.parse::<Ipv6Addr>(), place.rsplit_once(':')) {
            (Ok(address), _) => (Ok(Host::Ipv6(address)), Ok(CLIENT_PORT)),
            (_, Some((host, port))) if !place.ends_with(']') => (Host::parse(host), port.parse()),
            _ => (Host::parse(place), Ok(CLIENT_PORT)),
        };
        let (Ok(host), Ok(client_port @ 1..=CLIENT_PORT_MAX)) = (host, client_port) else {
            return Err(invalid());
        };
        let is_valid = match &host {
            Host::Domain(name) => DnsName::try_from(name.as_str()).is_ok() && !name.ends_with('.'),
            // URLs also allow `10.0.1`, which here is a typing error.
            Host::Ipv4(address) => {
                !address.is_unspecified() && place.starts_with(&host.to_string())
            }
            Host::Ipv6(address) => !address.is_unspecified(),
        };
        let member = Self {
            name: name.to_owned(),
            host,
            client_port,
            peer_port: client_port + 1,
        };
        is_valid.then_some(member).ok_or_else(invalid)
    }
}

impl Member {
    /// Reads what [`Self::configuration`] has written, and an operator may have edited.
    pub(super) fn from_configuration(file: &Yaml) -> Option<Self> {
        let url = |flag: &str| file.urls(flag).ok()?.into_iter().next();
        let peer = url("initial-advertise-peer-urls")?;
        Some(Self {
            name: file.get("name")?.to_owned(),
            host: peer.host()?.to_owned(),
            client_port: url("advertise-client-urls")?.port_or_known_default()?,
            peer_port: peer.port_or_known_default()?,
        })
    }

    pub(super) fn check_beside(
        &self,
        others: &[Self],
        metrics_port: Option<u16>,
    ) -> Result<(), Error> {
        if let Some(port) = metrics_port
            && ([self.client_port, self.peer_port].contains(&port)
                || others
                    .iter()
                    .any(|it| it.host == self.host && it.name != self.name))
        {
            return Err(Error::new(format!(
                "--metrics-port {port} would be used twice on {}; it needs a port and a host for \
                 each member. Otherwise set listen-metrics-urls in each quorate.yaml",
                self.host
            )));
        }
        for other in others {
            let (name, host) = (&other.name, &other.host);
            if name.eq_ignore_ascii_case(&self.name) {
                return Err(Error::new(format!("there already is a member {name}")));
            }
            let is_taken = |port| [other.client_port, other.peer_port].contains(&port);
            if *host == self.host && (is_taken(self.client_port) || is_taken(self.peer_port)) {
                return Err(Error::new(format!(
                    "{name} and {} would share a port on {host}; each needs two of its own",
                    self.name
                )));
            }
        }
        Ok(())
    }

    pub(super) fn client_url(&self) -> String {
        format!("https://{}:{}", self.host, self.client_port)
    }

    pub(super) fn peer_url(&self) -> String {
        format!("https://{}:{}", self.host, self.peer_port)
    }

    /// Whether its address is public, and not one of this machine. In a cloud, no interface has it.
    pub(super) fn may_be_behind_nat(&self) -> bool {
        let is_absent = |address| UdpSocket::bind((address, 0)).is_err();
        self.address()
            .is_some_and(|it| is_public(it) && is_absent(it))
    }

    fn address(&self) -> Option<IpAddr> {
        match self.host {
            Host::Domain(_) => None,
            Host::Ipv4(address) => Some(address.into()),
            Host::Ipv6(address) => Some(address.to_canonical()),
        }
    }

    fn is_on_loopback(&self) -> bool {
        self.host == Host::Domain("localhost") || self.address().is_some_and(|it| it.is_loopback())
    }

    /// It names no data directory, so that a service's default applies. Its state is `existing`,
    /// so that the member bootstraps only with a [permit](quorate_core::start::Permit).
    pub(super) fn configuration(&self, all: &[Self], settings: &Settings) -> String {
        // On its own machine, a host name often resolves to loopback.
        let has_name = self.address().is_none() && !self.is_on_loopback();
        let listen = match settings.listen_all || has_name || self.may_be_behind_nat() {
            true => "0.0.0.0".to_owned(),
            false => self.host.to_string(),
        };
        let metrics = |port| format!("listen-metrics-urls: http://{listen}:{port}\n");
        let metrics = settings.metrics_port.map(metrics).unwrap_or_default();
        let members = all
            .iter()
            .map(|it| format!("{}={}", it.name, it.peer_url()));
        let members = Vec::from_iter(members).join(",");
        let Self {
            name,
            client_port,
            peer_port,
            ..
        } = self;
        let (client_url, peer_url) = (self.client_url(), self.peer_url());
        format!(
            r#"name: "{name}"
listen-client-urls: https://{listen}:{client_port}
advertise-client-urls: {client_url}
listen-peer-urls: https://{listen}:{peer_port}
initial-advertise-peer-urls: {peer_url}
initial-cluster: {members}
initial-cluster-state: existing
{metrics}client-transport-security:
  cert-file: server.crt
  key-file: server.key
  trusted-ca-file: client-ca.crt
  client-cert-auth: true
peer-transport-security:
  cert-file: peer.crt
  key-file: peer.key
  trusted-ca-file: peer-ca.crt
  client-cert-auth: true
"#
        )
    }
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(it) => {
            // Carriers and VPNs use these ranges as private ones (RFC 6598, RFC 2544).
            let is_shared = matches!(it.octets(), [100, 64..128, ..] | [198, 18 | 19, ..]);
            !(it.is_private() || it.is_loopback() || it.is_link_local() || is_shared)
        }
        IpAddr::V6(it) => matches!(it.segments(), [0x2000..0x4000, ..]),
    }
}

/// Warnings about members that were probably meant otherwise.
pub(super) fn warnings(members: &[Member]) -> Vec<String> {
    let mut warnings = Vec::new();
    for member in members {
        let Member { name, host, .. } = member;
        if name.parse::<IpAddr>().is_ok() && member.address().is_none() {
            warnings.push(format!(
                "{name} is taken as a name; did you mean {host}={name}?"
            ));
        }
        if member.client_port == CLIENT_PORT + 1 {
            warnings.push(format!(
                "{name} gets 2380 for clients and 2381 for peers; leave out the port for the usual \
                 2379 and 2380"
            ));
        }
        if member.is_on_loopback() && !members.iter().all(Member::is_on_loopback) {
            warnings.push(format!(
                "members on other machines cannot reach {name} at {host}"
            ));
        }
        if member.address().is_some_and(|it| it.is_multicast()) {
            warnings.push(format!(
                "{name} cannot serve on the multicast address {host}"
            ));
        }
    }
    warnings
}

/// A name becomes a folder, a common name, and a word in commands.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c))
        && name.len() <= NAME_BYTES_MAX
        && !RESERVED.contains(&name);
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "invalid name {name:?}: begin with a letter or digit, use up to {NAME_BYTES_MAX} of \
             those and `._-@`, and avoid {RESERVED:?}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_parsed_and_read_back_from_its_configuration() {
        for (text, peer_url) in [
            ("a=10.0.0.1", "https://10.0.0.1:2380"),
            ("1=DB2.example.com:443", "https://db2.example.com:444"),
            ("no=fd00::1", "https://[fd00::1]:2380"),
            ("a=[::1]:7000", "https://[::1]:7001"),
        ] {
            let member: Member = text.parse().expect(text);
            assert_eq!(member.peer_url(), peer_url);
            let file = member.configuration(std::slice::from_ref(&member), &Settings::default());
            let file = Yaml::parse(file).expect(text);
            assert_eq!(Member::from_configuration(&file), Some(member));
        }
        let invalid = "a a= ../a=h root=h ca=h a=0.0.0.0 a=10.0.1 a=h:0 a=h:65535 a=$(h) a=h,b=g";
        for text in invalid.split(' ').chain(["a=https://h:1"]) {
            assert!(text.parse::<Member>().is_err(), "{text}");
        }
    }
}
