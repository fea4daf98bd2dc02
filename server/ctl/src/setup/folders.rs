//! Finds the folders of members and clients, and reads the members' configuration.

use std::collections::BTreeSet;
use std::net::IpAddr;

use url::Url;

use super::authority::{CLIENT, PEER, Role, SERVER};
use super::directory::{AUTHORITIES, Directory};
use super::issued::ISSUED;
use super::member::Member;
use super::yaml::Yaml;
use crate::error::{Error, Result};

pub(super) const CONFIGURATION: &str = "quorate.yaml";

/// They serve clients that come through a tunnel.
pub(super) const LOOPBACK: [&str; 2] = ["localhost", "127.0.0.1"];

pub(super) struct Folder {
    pub(super) name: String,
    /// The certificates that it should have.
    pub(super) roles: Vec<Role>,
    /// `None` for a client, and for a member whose file is unusable.
    pub(super) configuration: Option<Configuration>,
}

pub(super) struct Configuration {
    pub(super) yaml: Yaml,
    pub(super) member: Member,
    /// The first one that it advertises.
    pub(super) client_url: String,
    pub(super) server_hosts: BTreeSet<String>,
    pub(super) peer_hosts: BTreeSet<String>,
}

impl Folder {
    /// Also returns an error for each member whose configuration is unusable.
    pub(super) fn read_all(directory: &Directory) -> Result<(Vec<Self>, Vec<Error>)> {
        let (mut folders, mut problems) = (Vec::<Self>::new(), Vec::new());
        for name in directory.names_in("")? {
            let roles = roles_in(directory, &name)?;
            if roles.is_empty() || name == AUTHORITIES {
                continue;
            }
            let mut configuration = None;
            if roles != [CLIENT] {
                let file = format!("{name}/{CONFIGURATION}");
                match Configuration::parse(directory.read(&file)?, &folders) {
                    Ok(parsed) => configuration = Some(parsed),
                    Err(problem) => problems.push(directory.error(&file, problem)),
                }
            }
            folders.push(Self {
                name,
                roles,
                configuration,
            });
        }
        Ok((folders, problems))
    }

    /// Fails if the configuration of one is unusable.
    pub(super) fn members(directory: &Directory) -> Result<Vec<Member>> {
        let (folders, mut problems) = Self::read_all(directory)?;
        let members = folders.into_iter().filter_map(|it| it.configuration);
        problems
            .pop()
            .map_or(Ok(members.map(|it| it.member).collect()), Err)
    }

    pub(super) fn file(&self, stem: &str, extension: &str) -> String {
        format!("{}/{stem}.{extension}", self.name)
    }
}

/// Any one file identifies a role, and so does the record of an emptied client's certificate.
fn roles_in(directory: &Directory, folder: &str) -> Result<Vec<Role>> {
    let files = directory.names_in(folder)?;
    let is_member = files.contains(CONFIGURATION);
    let was_client = directory
        .names_in(&format!("{ISSUED}/{folder}"))?
        .contains(CLIENT.name);
    let is_client = files.contains("client.key")
        || files.contains("env") && files.contains("client-ca.crt")
        || was_client && directory.path.join(folder).is_dir();
    let is_wanted = |role: &Role| {
        let is_implied = if *role == CLIENT {
            is_client && !is_member
        } else {
            is_member
        };
        is_implied || files.contains(&format!("{}.crt", role.name))
    };
    Ok([SERVER, PEER, CLIENT]
        .into_iter()
        .filter(is_wanted)
        .collect())
}

impl Configuration {
    fn parse(text: Option<String>, others: &[Folder]) -> std::result::Result<Self, String> {
        let missing = "no such file; copy it back from the member, or delete the folder";
        let yaml = Yaml::parse(text.ok_or(missing)?)?;
        let peers = yaml.urls("initial-advertise-peer-urls")?;
        let mut clients = yaml.urls("advertise-client-urls")?;
        let member = Member::from_configuration(&yaml);
        let member = member.ok_or("cannot read the member's name and advertised URLs")?;
        let mut others = others.iter().flat_map(|it| &it.configuration);
        if others.any(|it| it.member.name == member.name) {
            return Err(format!(
                "another folder also has the member {:?}",
                member.name
            ));
        }
        let client_url = clients.first().map(|it| {
            let (host, port) = (it.host_str().unwrap_or_default(), member.client_port);
            format!("{}://{host}:{port}", it.scheme())
        });
        for key in [
            "listen-client-urls",
            "listen-client-http-urls",
            "listen-metrics-urls",
        ] {
            // A listen URL may have no host.
            let urls = yaml.list(key).into_iter().flat_map(Url::parse);
            clients.extend(urls.filter(|it| it.scheme() == "https"));
        }
        // Clients may use the host that `init` was given, even if another one is advertised.
        clients.extend(peers.first().cloned());
        Ok(Self {
            client_url: client_url.unwrap_or_default(),
            server_hosts: hosts(&clients).chain(LOOPBACK.map(str::to_owned)).collect(),
            peer_hosts: hosts(&peers).collect(),
            yaml,
            member,
        })
    }

    /// Its entries for `initial-cluster`.
    pub(super) fn entries(&self) -> Vec<String> {
        let urls = self.yaml.list("initial-advertise-peer-urls").into_iter();
        urls.map(|url| format!("{}={url}", self.member.name))
            .collect()
    }
}

/// The hosts as a certificate spells them.
pub(super) fn hosts(urls: &[Url]) -> impl Iterator<Item = String> {
    let hosts = urls.iter().filter_map(Url::host_str);
    hosts.filter_map(
        |host| match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => (!address.is_unspecified()).then(|| address.to_string()),
            Err(_) => Some(host.trim_end_matches('.').to_owned()),
        },
    )
}
