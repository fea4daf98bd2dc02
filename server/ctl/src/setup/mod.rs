//! `init` and `cert`: the certificates and configuration of a cluster with mutual TLS, offline.

mod authority;
mod directory;
mod member;

use std::path::PathBuf;
use std::{fs, io};

use clap::{Args, Subcommand};
use serde_json::json;
use time::OffsetDateTime;

use crate::atomic_file::in_file;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::{self, double_quoted, outln};
use directory::Directory;
use member::{Member, check_name};

/// The first client. Its certificate names the user who has the root role.
const ROOT: &str = "root";

const START: &str = "\
Start it in that folder:
  quorate --config-file quorate.yaml
Or, with the packaged unit. If it has run by hand, stop it; the first line then moves its data:
  test ! -d *.quorate || sudo mv -T *.quorate /var/lib/quorate &&
    sudo install -D -g quorate -m 640 -t /etc/quorate *.crt *.key quorate.yaml*
  echo QUORATE_CONFIG_FILE=/etc/quorate/quorate.yaml | sudo tee -a /etc/default/quorate
  sudo systemctl enable --now --no-block quorate";

const COPY: &str =
    "Copy the files of each folder to its member or client; no member needs a restart.";

#[derive(Args)]
pub(crate) struct Init {
    /// The directory to create; it must be empty or missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The members. HOST:PORT sets the client port, and the peer port is the next [default: 2379]
    #[arg(required = true, value_name = "NAME=HOST")]
    members: Vec<Member>,
}

#[derive(Subcommand)]
pub(crate) enum Cert {
    /// Add a folder for a member or a client
    Add {
        #[command(flatten)]
        target: Target,
        /// NAME=HOST for a member, or the user's name for a client
        name: String,
    },
    /// Issue certificates for another year. Keys stay, unless you delete them first
    Renew {
        #[command(flatten)]
        target: Target,
        /// The members and clients [default: all]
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

impl Init {
    pub(crate) fn run(self, options: &Options) -> Result<()> {
        let Self { directory, members } = self;
        for (position, member) in members.iter().enumerate() {
            member.check_beside(&members[..position])?;
        }
        match fs::read_dir(&directory).map(|mut it| it.next()) {
            Ok(None) => {}
            Ok(Some(_)) => {
                let problem = "not empty, and nothing is overwritten; see `quoratectl cert --help`";
                return Err(in_file(&directory)(problem));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(in_file(&directory)(error)),
        }
        let directory = Directory::create(&directory)?;
        let mut text = "Copy each member's folder to its host, and open these ports:\n".to_owned();
        for member in &members {
            directory.add_member(member, &member.configuration(&members, "new"))?;
            text += &placement(&directory, member);
        }
        directory.add_client(ROOT, &members)?;
        text += &format!(
            "{START}\nOnce all members run:\n  . {}\n  quoratectl status\n\
             Keep {} private: it has the CA keys, which `quoratectl cert renew` needs within a \
             year.",
            quoted(&directory, "root/env"),
            quoted(&directory, "")
        );
        report(&directory, &text, options)
    }
}

impl Cert {
    pub(crate) fn run(self, options: &Options) -> Result<()> {
        let (Self::Add { target, .. }
        | Self::Renew { target, .. }
        | Self::List(target)
        | Self::NewCa(target)
        | Self::DropOldCa(target)) = &self;
        let directory = Directory::open(&target.directory)?;
        let text = match self {
            Self::Add { name, .. } if name.contains('=') => {
                add_member(&directory, name.parse().map_err(Error::new)?)?
            }
            Self::Add { name, .. } => {
                check_name(&name).map_err(Error::new)?;
                directory.add_client(&name, &directory.members()?)?;
                let env = quoted(&directory, &format!("{name}/env"));
                format!("Added the client {name}. To use it:\n  . {env}")
            }
            Self::Renew { names, .. } => {
                format!("Renewed {}.\n{COPY}", directory.renew(names)?.join(", "))
            }
            Self::List(_) if !options.is_json() => return list(&directory),
            Self::List(_) => String::new(),
            Self::NewCa(_) => {
                directory.add_authorities()?;
                format!(
                    "All folders trust the old and the new CAs.\n{COPY}\n\
                     Only when all have them, run `quoratectl cert renew`."
                )
            }
            Self::DropOldCa(_) => {
                directory.drop_old_authorities()?;
                format!("All folders trust only the CAs that now sign.\n{COPY}")
            }
        };
        report(&directory, &text, options)
    }
}

fn add_member(directory: &Directory, member: Member) -> Result<String> {
    let mut members = directory.members()?;
    member.check_beside(&members)?;
    members.push(member.clone());
    directory.add_member(&member, &member.configuration(&members, "existing"))?;
    Ok(format!(
        "Add the member to the cluster:\n  quoratectl member add {} --peer-urls {}\n\
         Copy its folder to its host, and open these ports:\n{}{START}\n\
         Then add {} to the clients' endpoints.",
        member.name,
        member.peer_url(),
        placement(directory, &member),
        member.client_url(),
    ))
}

fn placement(directory: &Directory, member: &Member) -> String {
    let (folder, host) = (quoted(directory, &member.name), &member.host);
    let (clients, peers) = (member.client_port, member.peer_port);
    format!("  {folder} to {host}: TCP {clients} for clients, TCP and UDP {peers} for members\n")
}

/// A path in the directory, as a word for a shell.
fn quoted(directory: &Directory, name: &str) -> String {
    let path = directory.path.join(name).display().to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    if path.chars().all(is_plain) {
        path
    } else {
        double_quoted(&path)
    }
}

fn report(directory: &Directory, text: &str, options: &Options) -> Result<()> {
    if options.is_json() {
        let certificates = directory.certificates()?.into_iter().map(|(file, it)| {
            json!({ "file": file, "issuer": it.issuer, "expires": it.expiry.unix_timestamp() })
        });
        output::json(&json!({ "certificates": Vec::from_iter(certificates) }));
    } else {
        outln!("{text}");
    }
    Ok(())
}

fn list(directory: &Directory) -> Result<()> {
    let rows = directory.certificates()?.into_iter().map(|(file, it)| {
        let left = it.expiry - OffsetDateTime::now_utc();
        let days = match left.is_positive() {
            true => left.whole_days().to_string(),
            false => "expired".to_owned(),
        };
        vec![file, it.expiry.date().to_string(), days, it.issuer]
    });
    output::table(
        &["FILE", "EXPIRES", "DAYS LEFT", "ISSUER"],
        &Vec::from_iter(rows),
    );
    Ok(())
}
