//! `cert`: the commands that change or list the directory of `init`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use quorate_core::start::Permit;
use quorate_tls::PemFile;
use quorate_util::text::counted;

use super::authority::{self, Certificate, SERVER};
use super::directory::Directory;
use super::folders::{CONFIGURATION, Folder};
use super::issued::{self, ISSUED};
use super::member::{self, Member, check_name};
use super::report::{self, BY_HAND, Report, placement, quoted, script};
use super::settings::{Flags, Settings};
use super::update::{Purpose, Update, record_current};
use crate::atomic_file::in_file;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::warn_escaped;

const COPY: &str =
    "Copy the files of each folder to its member or client; no member needs a restart.";

#[derive(Subcommand)]
pub(crate) enum Cert {
    /// Add a folder for a member or a client
    Add {
        #[command(flatten)]
        target: Target,
        /// NAME=HOST for a member, or the user's name for a client
        name: String,
        /// The member is a standby, which does not vote
        #[arg(long, visible_alias = "learner")]
        standby: bool,
    },
    /// Make certificates, member lists and env files match the members' quorate.yaml, and renew
    /// certificates in the last third of their life. A second run changes nothing
    Update {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        flags: Flags,
        /// The members that are now the standby. An empty value means none
        #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
        standby: Option<Vec<String>>,
    },
    /// Issue certificates again. Keys stay, unless you delete them first
    Renew {
        #[command(flatten)]
        target: Target,
        /// The members and clients [default: all]
        names: Vec<String>,
    },
    /// Revoke all certificates of members or clients. A folder that still exists gets new keys
    Revoke {
        #[command(flatten)]
        target: Target,
        /// The members and clients, or the paths of certificates, such as ./leaked.crt
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// List the certificates and their expiry dates
    List(Target),
    /// Begin to change the CAs: create new ones, and trust them beside the old ones
    NewCa(Target),
    /// Finish that change: trust only the new CAs
    DropOldCa(Target),
}

#[derive(Args)]
pub(crate) struct Target {
    /// The directory that `init` has created
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl Cert {
    pub(crate) fn run(self, options: &Options) -> Result<()> {
        let (Self::Add { target, .. }
        | Self::Update { target, .. }
        | Self::Renew { target, .. }
        | Self::Revoke { target, .. }
        | Self::List(target)
        | Self::NewCa(target)
        | Self::DropOldCa(target)) = &self;
        let directory = &mut Directory::open(&target.directory)?;
        let report = match self {
            Self::Add { name, standby, .. } if standby || name.contains('=') => {
                add_member(directory, &name.parse().map_err(Error::new)?, standby)?
            }
            Self::Add { name, .. } => add_client(directory, &name)?,
            Self::Update { flags, standby, .. } => update(directory, &flags, standby)?,
            Self::Renew { names, .. } => renew(directory, &names)?,
            Self::Revoke { names, .. } => revoke(directory, &names)?,
            Self::List(_) if !options.is_json() => return report::list(directory),
            Self::List(_) => Report::default(),
            Self::NewCa(_) => {
                directory.begin_ca_change()?;
                let text = format!(
                    "All folders trust the old and the new CAs.\n{COPY}\n\
                     Only when all have them, run `quoratectl cert renew`."
                );
                finish(directory, Purpose::Trust, text)?
            }
            Self::DropOldCa(_) => drop_old_authorities(directory)?,
        };
        report.print(directory, options)
    }
}

fn finish(directory: &mut Directory, purpose: Purpose<'_>, text: String) -> Result<Report> {
    let changed = Update::run(directory, purpose)?;
    let new = if let Purpose::Add(name) = purpose {
        Some(name)
    } else {
        None
    };
    Ok(Report { text, changed }.with_changes(directory, new))
}

fn add_member(directory: &mut Directory, member: &Member, is_standby: bool) -> Result<Report> {
    let ((folders, _), mut settings) = (Folder::read_all(directory)?, Settings::read(directory)?);
    let members = folders.into_iter().filter_map(|it| it.configuration);
    let mut members = Vec::from_iter(members.map(|it| it.member));
    let (name, path) = (&member.name, quoted(directory, ""));
    member.check_beside(&members, settings.metrics_port)?;
    check_absent(directory, name)?;
    members.push(member.clone());
    warn_escaped(member::warnings(&members));
    settings.standby.remove(name);
    settings.standby.extend(is_standby.then(|| name.clone()));
    settings.write(directory)?;
    let configuration = member.configuration(&members, &settings);
    directory.write(&format!("{name}/{CONFIGURATION}"), configuration)?;
    let (flag, afterwards) = if is_standby {
        (
            " --learner",
            "Clients' endpoints and restores leave out a standby.".to_owned(),
        )
    } else {
        let text = format!(
            "Then add {} to the clients' endpoints.\n\
             `quoratectl cert update {path}` does that in each folder, and lists it for restores.\n\
             It becomes a voter. For a standby, delete its folder, and repeat this with --standby.",
            member.client_url()
        );
        ("", text)
    };
    let text = format!(
        "Open these ports:\n{}Add the member to the cluster, and start it:\n  {} --join {name}\n\
         {BY_HAND}\nIn that case, first add it yourself:\n  \
         quoratectl member add {name} --peer-urls {}{flag}\n{afterwards}",
        placement(directory, member, &settings),
        script(directory),
        member.peer_url(),
    );
    finish(directory, Purpose::Add(name), text)
}

fn add_client(directory: &mut Directory, name: &str) -> Result<Report> {
    check_name(name).map_err(Error::new)?;
    if name.parse::<IpAddr>().is_ok() {
        warn_escaped([format!(
            "{name} is taken as a user's name; a member is NAME={name}"
        )]);
    }
    check_absent(directory, name)?;
    add_client_key(directory, name)?;
    let env = quoted(directory, &format!("{name}/env"));
    let text = format!("Added the client {name}. To use it:\n  . {env}");
    finish(directory, Purpose::Add(name), text)
}

/// An update then writes the client's other files.
pub(super) fn add_client_key(directory: &mut Directory, name: &str) -> Result<()> {
    directory.write(
        &format!("{name}/client.key"),
        authority::new_key()?.serialize_pem(),
    )
}

fn check_absent(directory: &Directory, name: &str) -> Result<()> {
    match directory.path.join(name).symlink_metadata() {
        Ok(_) => Err(directory.error(name, "it exists, and nothing is overwritten")),
        Err(_) => Ok(()),
    }
}

pub(super) fn update(
    directory: &mut Directory,
    flags: &Flags,
    standby: Option<Vec<String>>,
) -> Result<Report> {
    let (members, mut settings) = (Folder::members(directory)?, Settings::read(directory)?);
    let clash = |(position, it): (_, &Member)| it.check_beside(&members[..position], None).err();
    warn_escaped(
        members
            .iter()
            .enumerate()
            .filter_map(clash)
            .map(|it| it.to_string()),
    );
    let mut text = "All folders are up to date.".to_owned();
    if let Some(mut names) = standby {
        names.retain(|it| !it.is_empty());
        if let Some(name) = names
            .iter()
            .find(|&name| members.iter().all(|it| it.name != *name))
        {
            return Err(in_file(&directory.path)(format!(
                "there is no member {name:?}"
            )));
        }
        settings.standby = names.into_iter().collect();
    }
    // The same port as before leaves the operator's later edits alone.
    if let Some(port) = flags
        .metrics_port
        .filter(|&it| Some(it) != settings.metrics_port)
    {
        for (position, member) in members.iter().enumerate() {
            member.check_beside(&members[..position], Some(port))?;
        }
        set_metrics_port(directory, port)?;
        text += " Each member opens the metrics port at its next start.";
    }
    text += &forbid_bootstrap(directory)?;
    settings.apply(flags);
    settings.write(directory)?;
    let mut report = finish(directory, Purpose::Update, text)?;
    if report.changed.is_empty() {
        report.text += " Nothing has changed.";
    }
    Ok(report)
}

/// Releases up to 0.6.0 wrote `new`, with which members that lose their data form an empty cluster.
/// Returns a notice if a file has changed.
fn forbid_bootstrap(directory: &mut Directory) -> Result<String> {
    const STATE: &str = "initial-cluster-state";
    let ((folders, _), mut notice) = (Folder::read_all(directory)?, String::new());
    for folder in folders {
        let Some(mut yaml) = folder.configuration.map(|it| it.yaml) else {
            continue;
        };
        if yaml.get(STATE) == Some("existing") || yaml.uses_discovery() {
            continue;
        }
        let file = format!("{}/{CONFIGURATION}", folder.name);
        (yaml.set(STATE, "existing")).map_err(|problem| directory.error(&file, problem))?;
        directory.write(&file, yaml.text)?;
        notice = format!(
            "\nMembers without data no longer form a new cluster. Only if this one has never run, \
             create the empty file {} in each member's folder.",
            Permit::FILE
        );
    }
    Ok(notice)
}

/// The port opens on the address at which the member already listens for its peers.
fn set_metrics_port(directory: &mut Directory, port: u16) -> Result<()> {
    let (folders, _) = Folder::read_all(directory)?;
    for folder in folders {
        let Some(mut yaml) = folder.configuration.map(|it| it.yaml) else {
            continue;
        };
        let file = format!("{}/{CONFIGURATION}", folder.name);
        let edited = yaml.urls("listen-peer-urls").and_then(|urls| {
            let host = urls
                .first()
                .and_then(|it| it.host_str())
                .unwrap_or("localhost");
            yaml.set("listen-metrics-urls", &format!("http://{host}:{port}"))
        });
        edited.map_err(|problem| directory.error(&file, problem))?;
        directory.write(&file, yaml.text)?;
    }
    Ok(())
}

fn renew(directory: &mut Directory, names: &[String]) -> Result<Report> {
    let (folders, _) = Folder::read_all(directory)?;
    let mut renewed = Vec::from_iter(folders.into_iter().map(|it| it.name));
    if let Some(name) = names.iter().find(|it| !renewed.contains(it)) {
        return Err(in_file(&directory.path)(format!(
            "there is no member or client {name:?}"
        )));
    }
    renewed.retain(|it| names.is_empty() || names.contains(it));
    let text = format!("Renewed {}.\n{COPY}", renewed.join(", "));
    finish(directory, Purpose::Renew(&renewed), text)
}

fn revoke(directory: &mut Directory, names: &[String]) -> Result<Report> {
    let (folders, _) = Folder::read_all(directory)?;
    record_current(directory, &folders)?;
    let mut named = Vec::new();
    for name in names {
        named.extend(certificates_of(directory, name)?);
    }
    let own = issued::own_authorities(directory)?;
    for folder in folders.iter().filter(|it| names.contains(&it.name)) {
        for file in folder.roles.iter().map(|it| folder.file(it.name, "crt")) {
            if directory
                .certificate(&file)
                .is_ok_and(|it| !own.contains(&it.issuer))
            {
                let problem = "it is from another CA; revoke it there, and delete it here";
                return Err(directory.error(&file, problem));
            }
        }
    }
    let count = counted(issued::revoke(directory, named)?, "certificate");
    let text = format!(
        "Revoked {count}. Each member refuses them, and closes their connections, once it has its \
         new files.\nCopy a folder with new keys first."
    );
    finish(directory, Purpose::Revoke, text)
}

/// The certificates that an argument of `revoke` stands for.
fn certificates_of(directory: &Directory, name: &str) -> Result<Vec<Certificate>> {
    if name.contains('/') {
        let file = PemFile::read(Path::new(name)).map_err(Error::new)?;
        let own = issued::own_authorities(directory)?;
        let is_issued = |it: &Certificate| own.contains(&it.issuer) && !own.contains(&it.name);
        let problem = "not the certificate of a member or client from this directory's CAs";
        let certificate = Certificate::parse(&file.text()).filter(is_issued);
        return Ok(vec![
            certificate.ok_or_else(|| in_file(Path::new(name))(problem))?,
        ]);
    }
    if !directory.names_in(ISSUED)?.contains(name) {
        return Err(in_file(&directory.path)(format!(
            "no certificate of {name:?} is on record; if you have its file, pass that as ./FILE"
        )));
    }
    let records = issued::records_of(directory, name)?;
    if records.iter().any(|it| it.is_found) {
        warn_escaped([format!(
            "0.5.0 kept no record of renewals. If it has renewed {name}, the earlier certificates \
             still work: revoke their files too, or change the CAs"
        )]);
    }
    if directory
        .names_in(&format!("{ISSUED}/{name}"))?
        .contains(SERVER.name)
    {
        warn_escaped([format!(
            "clients read no revocation list; if the server key of {name} has leaked, also change \
             the CAs"
        )]);
    }
    Ok(records.into_iter().map(|it| it.certificate).collect())
}

fn drop_old_authorities(directory: &mut Directory) -> Result<Report> {
    let (mut old, (folders, _)) = (directory.generations()?, Folder::read_all(directory)?);
    let (newest, own) = (
        old.pop().unwrap_or_default(),
        issued::own_authorities(directory)?,
    );
    for folder in &folders {
        for role in &folder.roles {
            let authority = directory.certificate(&format!("{newest}/{}.crt", role.authority))?;
            let file = folder.file(role.name, "crt");
            let current = directory
                .read(&file)?
                .and_then(|it| Certificate::parse(&it));
            if current.is_some_and(|it| it.issuer != authority.name && own.contains(&it.issuer)) {
                let problem = "still from the old CA; run `quoratectl cert renew`, and copy it";
                return Err(directory.error(&file, problem));
            }
        }
    }
    old.iter().try_for_each(|it| directory.retire(it))?;
    let text = format!("All folders trust only the CAs that now sign.\n{COPY}");
    finish(directory, Purpose::Trust, text)
}
