//! Brings the folders up to date with the members' `quorate.yaml` and the settings. Every command
//! that changes the directory ends here, and a second run finds nothing to do.

use std::collections::BTreeSet;

use rcgen::{KeyPair, PublicKeyData as _};

use super::authority::{self, Authority, CLIENT, Certificate, PEER, Role, SERVER};
use super::directory::Directory;
use super::folders::{CONFIGURATION, Folder, LOOPBACK};
use super::issued::{self, Record};
use super::lists::Lists;
use super::settings::Settings;
use super::templates::DEPLOY;
use super::tls_paths::TlsPaths;
use crate::error::{Error, Result};
use crate::output::warn_escaped;

/// The work of a command besides the repair of missing and outdated files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose<'a> {
    /// Renew the certificates that have under a third of their life left. Fail on any problem.
    Update,
    /// Fill this new folder. The others do not list a new member yet: if they have never run, they
    /// would wait for it, while it waits to join them.
    Add(&'a str),
    /// Renew the certificates of these folders, with the newest CAs.
    Renew(&'a [String]),
    /// Distribute CAs.
    Trust,
    /// Distribute revocation lists. Fail if a member would not read them.
    Revoke,
}

pub(super) struct Update<'a> {
    directory: &'a mut Directory,
    settings: Settings,
    purpose: Purpose<'a>,
    own_authorities: BTreeSet<String>,
    /// The CAs that have signed a certificate that is in use.
    active_authorities: BTreeSet<String>,
    revoked: Vec<Certificate>,
    /// These leave a folder outdated. They must not hold up a renewal or a revocation.
    problems: Vec<Error>,
}

impl<'a> Update<'a> {
    /// Returns the files that have changed.
    pub(super) fn run(
        directory: &'a mut Directory,
        purpose: Purpose<'a>,
    ) -> Result<BTreeSet<String>> {
        let (mut folders, problems) = Folder::read_all(directory)?;
        directory.generations()?;
        // An interrupted revocation may have missed other certificates of its keys.
        issued::revoke(directory, issued::revoked(directory)?)?;
        let mut update = Self {
            active_authorities: record_current(directory, &folders)?,
            settings: Settings::read(directory)?,
            own_authorities: issued::own_authorities(directory)?,
            revoked: issued::revoked(directory)?,
            directory,
            purpose,
            problems,
        };
        update.lists(&mut folders)?;
        for folder in &mut folders {
            for role in folder.roles.clone() {
                update.certificate(folder, role)?;
                update.bundle(folder, role)?;
                update.revocations(folder, role)?;
            }
            TlsPaths::of(update.directory, folder).map_or(Ok(()), |it| it.check_changes())?;
        }
        if purpose == Purpose::Update && !update.problems.is_empty() {
            return Err(update.problems.remove(0));
        }
        let warning = |it| format!("{it}. Correct that, and run `quoratectl cert update`");
        warn_escaped(update.problems.iter().map(warning));
        DEPLOY.write_if_missing(update.directory)?;
        update.settings.write(update.directory)?;
        update.directory.commit()
    }

    fn lists(&mut self, folders: &mut [Folder]) -> Result<()> {
        self.check_absent_members(folders)?;
        // A member whose file is unusable must not drop out of the lists.
        let (is_complete, standby) = (self.problems.is_empty(), &mut self.settings.standby);
        if is_complete {
            let members = folders.iter().flat_map(|it| &it.configuration);
            standby.retain(|name| members.clone().any(|it| it.member.name == *name));
        }
        let lists = Lists::new(folders, standby)?;
        let may_change = |folder: &Folder| match self.purpose {
            Purpose::Add(name) => folder.name == name || is_complete && lists.has_stale_entry,
            Purpose::Update | Purpose::Renew(_) | Purpose::Trust | Purpose::Revoke => is_complete,
        };
        // The clients come first, because the members' old lists identify an unedited `env`.
        for folder in folders.iter().filter(|it| it.roles.contains(&CLIENT)) {
            lists.update_client(self.directory, folder, may_change(folder))?;
        }
        for folder in folders.iter_mut().filter(|it| may_change(it)) {
            let updated = lists.update_member(self.directory, folder, standby);
            self.problems.extend(updated.err());
        }
        Ok(())
    }

    /// A folder may only have been moved to its host. So unless its member is revoked, only an
    /// update or a new member drops it, and never so many that the rest could bootstrap alone.
    fn check_absent_members(&mut self, folders: &[Folder]) -> Result<()> {
        let mut absent = Vec::new();
        for name in Lists::new(folders, &BTreeSet::new())?.absent {
            let records = issued::records_of(self.directory, &name)?;
            let is_revoked = |it: &Record| self.is_revoked(&it.certificate.public_key);
            if records.is_empty() || !records.iter().all(is_revoked) {
                absent.push(name);
            }
        }
        if absent.is_empty() || !self.problems.is_empty() {
            return Ok(());
        }
        let members = Vec::from_iter(folders.iter().filter(|it| it.configuration.is_some()));
        let changes_members = self.purpose == Purpose::Update
            || members
                .iter()
                .any(|it| self.purpose == Purpose::Add(&it.name));
        let names = absent.join(" ");
        if changes_members && absent.len() <= members.len() {
            warn_escaped([format!(
                "dropping {names} from the members, for lack of a folder"
            )]);
        } else {
            self.problems.push(Error::new(format!(
                "these members have no folder: {names}; copy each back or, if it has left the \
                 cluster, run `quoratectl cert revoke` for it"
            )));
        }
        Ok(())
    }

    fn certificate(&mut self, folder: &Folder, role: Role) -> Result<()> {
        let [file, key_file] = ["crt", "key"].map(|it| folder.file(role.name, it));
        let old = self
            .directory
            .read(&file)?
            .and_then(|it| Certificate::parse(&it));
        let hosts = match &folder.configuration {
            Some(it) if role == SERVER => &it.server_hosts | &self.settings.hosts,
            Some(it) if role == PEER => it.peer_hosts.clone(),
            Some(_) | None => old.iter().flat_map(|it| it.hosts.clone()).collect(),
        };
        let key = self
            .directory
            .read(&key_file)?
            .filter(|it| !it.trim().is_empty())
            .map(|it| KeyPair::from_pem(&it));
        let is_renewed = matches!(self.purpose, Purpose::Renew(it) if it.contains(&folder.name));
        if let Some(old) = old
            .as_ref()
            .filter(|it| !self.own_authorities.contains(&it.issuer))
        {
            let lacking = hosts
                .difference(&old.hosts)
                .find(|it| !LOOPBACK.contains(&it.as_str()));
            warn_escaped(match is_renewed {
                true => Some(format!("{file} was from another CA, and is replaced")),
                false => lacking.map(|it| format!("{file} is from another CA, and lacks {it}")),
            });
        }
        if let Some(old) = old.as_ref().filter(|_| !is_renewed) {
            let has_key = match &key {
                Some(Ok(key)) => key.subject_public_key_info() == old.public_key,
                // The operator may have encrypted it.
                Some(Err(_)) => true,
                None => false,
            };
            let is_due = self.purpose == Purpose::Update && old.is_due();
            let is_current =
                has_key && old.hosts == hosts && !is_due && !self.is_revoked(&old.public_key);
            // A certificate from another CA is the operator's.
            if is_current || !self.own_authorities.contains(&old.issuer) {
                return Ok(());
            }
        }
        let is_old_revoked = old
            .as_ref()
            .is_some_and(|it| self.is_revoked(&it.public_key));
        let key = match key {
            // With the same key, a reader never finds a pair that does not match.
            Some(Ok(key)) if !self.is_revoked(&key.subject_public_key_info()) => key,
            Some(Err(error)) if !is_old_revoked => {
                return Err(self.directory.error(&key_file, error));
            }
            Some(_) | None => {
                let key = authority::new_key()?;
                self.directory.write(&key_file, key.serialize_pem())?;
                key
            }
        };
        let dropped = old.iter().flat_map(|it| it.hosts.difference(&hosts));
        warn_escaped(dropped.map(|host| format!("{file} no longer covers {host}")));
        let name = old.as_ref().map_or(&folder.name, |it| &it.name);
        let (signer, lifetime) = (self.signer(role, is_renewed)?, self.settings.lifetime());
        let record = Record {
            certificate: signer.issue(role, name, &hosts, &key, lifetime)?,
            is_found: false,
        };
        record.add(self.directory, &folder.name, role)?;
        self.directory.write(&file, record.certificate.pem)
    }

    fn is_revoked(&self, public_key: &[u8]) -> bool {
        self.revoked.iter().any(|it| it.public_key == public_key)
    }

    /// Only `cert renew` begins to use a new CA, since the members may not trust it yet.
    fn signer(&self, role: Role, is_renewal: bool) -> Result<Authority> {
        let read = |it: &str| Authority::read(&self.directory.path.join(it), role.authority);
        let mut generations = self.directory.generations()?;
        let newest = read(&generations.pop().unwrap_or_default())?;
        if is_renewal || self.active_authorities.contains(&newest.certificate.name) {
            return Ok(newest);
        }
        // The reason for the change may be that the old one can no longer sign.
        let old = generations.pop().and_then(|it| read(&it).ok());
        Ok(old
            .filter(|it| it.outlasts(self.settings.lifetime()))
            .unwrap_or(newest))
    }

    /// Writes the file of the trusted CAs, and keeps those that the operator has added.
    fn bundle(&mut self, folder: &Folder, role: Role) -> Result<()> {
        let file = folder.file(role.authority, "crt");
        let old = Certificate::parse_all(&self.directory.read(&file)?.unwrap_or_default());
        let mut wanted = Vec::new();
        for generation in self.directory.generations()? {
            let source = format!("{generation}/{}.crt", role.authority);
            wanted.push(self.directory.certificate(&source)?.pem);
        }
        let added = old
            .iter()
            .filter(|it| !self.own_authorities.contains(&it.name));
        wanted.extend(added.map(|it| it.pem.clone()));
        if BTreeSet::from_iter(&wanted) == old.iter().map(|it| &it.pem).collect() {
            return Ok(());
        }
        self.directory.write(&file, wanted.concat())
    }

    /// A running member finds the list by its name. The configuration names it too, so that a
    /// member does not start without it, and so that earlier releases obey it.
    fn revocations(&mut self, folder: &mut Folder, role: Role) -> Result<()> {
        if role == CLIENT || self.revoked.is_empty() {
            return Ok(());
        }
        let name = format!("{}.revoked.crl", role.authority);
        let lists = issued::revocation_lists(self.directory, role.authority, &self.revoked)?;
        self.directory
            .write(&format!("{}/{name}", folder.name), lists)?;
        let flag = if role == PEER {
            "peer-crl-file"
        } else {
            "client-crl-file"
        };
        let authority = format!("{}.crt", role.authority);
        let paths = TlsPaths::of(self.directory, folder);
        if let Some(Err(error)) = paths.map(|it| it.check_list(flag, &name, &authority)) {
            if self.purpose == Purpose::Revoke {
                return Err(error);
            }
            self.problems.push(error);
            return Ok(());
        }
        let yaml = folder.configuration.as_mut().map(|it| &mut it.yaml);
        let Some(yaml) = yaml.filter(|it| it.get(flag).is_none()) else {
            return Ok(());
        };
        let file = format!("{}/{CONFIGURATION}", folder.name);
        match yaml.set(flag, &name) {
            Ok(()) => self.directory.write(&file, yaml.text.clone())?,
            Err(problem) => self.problems.push(self.directory.error(&file, problem)),
        }
        Ok(())
    }
}

/// Records the folders' certificates that 0.5.0 or the operator has issued with these CAs. Returns
/// the names of the CAs in use.
pub(super) fn record_current(
    directory: &mut Directory,
    folders: &[Folder],
) -> Result<BTreeSet<String>> {
    let (own, mut active) = (issued::own_authorities(directory)?, BTreeSet::new());
    let mut settings = Settings::read(directory)?;
    for folder in folders {
        for &role in &folder.roles {
            let text = directory.read(&folder.file(role.name, "crt"))?;
            let parsed = text.and_then(|it| Certificate::parse(&it));
            let Some(certificate) = parsed.filter(|it| own.contains(&it.issuer)) else {
                continue;
            };
            let record = Record {
                certificate,
                is_found: true,
            };
            let is_new = record.add(directory, &folder.name, role)?;
            let Certificate {
                mut hosts, issuer, ..
            } = record.certificate;
            active.insert(issuer);
            // 0.5.0 wrote one such host, and kept any that the operator had added by other means.
            hosts.retain(|it| !LOOPBACK.contains(&it.as_str()));
            if let Some(it) = &folder.configuration
                && is_new
                && role == SERVER
                && hosts.len() > 1
            {
                settings.hosts.extend(&hosts - &it.server_hosts);
            }
        }
    }
    settings.write(directory)?;
    Ok(active)
}
