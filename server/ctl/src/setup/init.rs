//! `init`: creates the directory of a cluster. Repeated with the same members, it updates it.

use std::path::PathBuf;
use std::{fs, io};

use clap::Args;
use quorate_core::start::Permit;

use super::cert;
use super::directory::{AUTHORITIES, Directory};
use super::folders::{CONFIGURATION, Folder};
use super::member::{self, Member, ROOT};
use super::report::{BY_HAND, Report, placement, quoted, script};
use super::settings::{Flags, Settings};
use super::templates::{ACCESS, DEPLOY};
use super::update::{Purpose, Update};
use crate::atomic_file::{check_local, in_file};
use crate::error::Result;
use crate::options::Options;
use crate::output::warn_escaped;

const PERMIT_TEXT: &str = "This file lets the member form a new, empty cluster, once.\n";

#[derive(Args)]
pub(crate) struct Init {
    /// The directory to create. If it already has these members, it is updated
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The members. HOST:PORT sets the client port, and the peer port is the next [default: 2379]
    #[arg(required = true, value_name = "NAME=HOST")]
    members: Vec<Member>,
    #[command(flatten)]
    flags: Flags,
    /// Listen on all addresses, also with a private one: for containers and NAT
    #[arg(long)]
    listen_all: bool,
}

impl Init {
    pub(crate) fn run(self, options: &Options) -> Result<()> {
        let (path, members) = (&self.directory, &self.members);
        check_local("the directory", path)?;
        for (position, member) in members.iter().enumerate() {
            member.check_beside(&members[..position], self.flags.metrics_port)?;
        }
        if path.to_string_lossy().parse::<Member>().is_ok() {
            warn_escaped([format!(
                "{0} is taken as the directory, and is not a member; did you mean `quoratectl init \
                 cluster {0} …`?",
                path.display()
            )]);
        }
        warn_escaped(member::warnings(members));
        match fs::read_dir(path).map(|mut it| it.next()) {
            Ok(Some(_)) => self.repeat(options),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(in_file(path)(error)),
            Ok(None) | Err(_) => self.fill(Directory::create(path)?, options),
        }
    }

    fn fill(&self, mut directory: Directory, options: &Options) -> Result<()> {
        if directory.names_in(AUTHORITIES)?.is_empty() {
            directory.add_generation(1)?;
        }
        let mut settings = Settings::default();
        settings.apply(&self.flags);
        settings.listen_all = self.listen_all;
        settings.write(&mut directory)?;
        cert::add_client_key(&mut directory, ROOT)?;
        ACCESS.write_if_missing(&mut directory)?;
        let mut text = "Each member has a folder. Open these ports:\n".to_owned();
        for member in &self.members {
            let permit = format!("{}/{}", member.name, Permit::FILE);
            directory.write(&permit, PERMIT_TEXT.to_owned())?;
            let configuration = member.configuration(&self.members, &settings);
            directory.write(&format!("{}/{CONFIGURATION}", member.name), configuration)?;
            text += &placement(&directory, member, &settings);
        }
        let changed = Update::run(&mut directory, Purpose::Update)?;
        let lifetime = match settings.lifetime() {
            it if it.whole_days() == 365 => "a year".to_owned(),
            it => it.to_string(),
        };
        text += &format!(
            "Start the cluster. This needs `ssh NAME` as root, and quorate_*.deb in this \
             directory:\n  {} --first-start\n{BY_HAND}\n\
             Then check it, and turn on authentication with the users in that file:\n  . {}\n  \
             quoratectl status\n  quoratectl access apply {}\n\
             Keep {} private: it has the CA keys, which `quoratectl cert renew` needs within \
             {lifetime}.",
            script(&directory),
            quoted(&directory, "root/env"),
            quoted(&directory, ACCESS.name),
            quoted(&directory, "")
        );
        Report { text, changed }.print(&directory, options)
    }

    fn repeat(&self, options: &Options) -> Result<()> {
        let problem = "not empty, and nothing is overwritten; see `quoratectl cert --help`";
        let refusal = || in_file(&self.directory)(problem);
        let mut directory = Directory::open(&self.directory).map_err(|_| refusal())?;
        if self.was_interrupted(&directory)? {
            return self.fill(directory, options);
        }
        let differs = |how: &str| in_file(&self.directory)(format!("{problem}. {how}"));
        let (found, given) = (Folder::members(&directory)?, &self.members);
        let mut all = found.iter().chain(given);
        if let Some(member) = all.find(|it| !found.contains(it) || !given.contains(it)) {
            return Err(differs(&format!("The member {} differs", member.name)));
        }
        if self.listen_all && !Settings::read(&directory)?.listen_all {
            return Err(differs("It was created without --listen-all"));
        }
        cert::update(&mut directory, &self.flags, None)?.print(&directory, options)
    }

    /// Whether the directory has only what this command writes before the first certificate.
    fn was_interrupted(&self, directory: &Directory) -> Result<bool> {
        for folder in directory.names_in("")? {
            let first_files: &[_] = match folder.as_str() {
                AUTHORITIES => &["1", "settings.yaml"],
                ROOT => &["client.key", "env"],
                name if [ACCESS.name, DEPLOY.name].contains(&name) => &[],
                _ if self.members.iter().any(|it| it.name == folder) => {
                    &[Permit::FILE, CONFIGURATION]
                }
                _ => return Ok(false),
            };
            if !directory
                .names_in(&folder)?
                .iter()
                .all(|it| first_files.contains(&it.as_str()))
            {
                return Ok(false);
            }
        }
        // With all configurations in place, an update finishes it, and keeps any edits.
        Ok(Folder::members(directory)?.len() < self.members.len())
    }
}
