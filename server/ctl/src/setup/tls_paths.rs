//! Finds the settings with which a member reads other TLS files than those of its folder. A command
//! that changes such a file would have no effect on the member, and so must fail.

use std::path::{Path, PathBuf};

use super::directory::Directory;
use super::folders::{CONFIGURATION, Folder};
use super::yaml::Yaml;
use crate::error::Result;

/// Where the manual installs a folder for the packaged unit.
const SERVICE_FOLDER: &str = "/etc/quorate";

/// The flags, each with the file of a folder that it should name.
const FILES: [(&str, &str); 10] = [
    ("cert-file", "server.crt"),
    ("key-file", "server.key"),
    ("trusted-ca-file", "client-ca.crt"),
    ("ca-file", "client-ca.crt"),
    ("peer-cert-file", "peer.crt"),
    ("peer-key-file", "peer.key"),
    ("peer-client-cert-file", "peer.crt"),
    ("peer-client-key-file", "peer.key"),
    ("peer-trusted-ca-file", "peer-ca.crt"),
    ("peer-ca-file", "peer-ca.crt"),
];

pub(super) struct TlsPaths<'a> {
    directory: &'a Directory,
    folder: &'a str,
    yaml: &'a Yaml,
}

impl<'a> TlsPaths<'a> {
    /// `None` unless the folder has a usable configuration.
    pub(super) fn of(directory: &'a Directory, folder: &'a Folder) -> Option<Self> {
        Some(Self {
            directory,
            folder: &folder.name,
            yaml: &folder.configuration.as_ref()?.yaml,
        })
    }

    /// Fails if the command is about to replace a file that the member does not read.
    pub(super) fn check_changes(&self) -> Result<()> {
        for (flag, file) in FILES {
            if self
                .directory
                .will_replace(&format!("{}/{file}", self.folder))
            {
                self.check_flag(flag, file)?;
            }
        }
        Ok(())
    }

    /// Fails if the member would not read the revocation list `list` of the CA file `authority`.
    pub(super) fn check_list(&self, flag: &str, list: &str, authority: &str) -> Result<()> {
        match self.yaml.get(flag) {
            Some(path) if self.leads_to(path, list) => Ok(()),
            Some(path) => Err(self.directory.error(
                &format!("{}/{CONFIGURATION}", self.folder),
                format!(
                    "{flag} names {path} instead of {list}, so revoked certificates would keep \
                     working. Remove that setting, revoke its certificates here too, and restart \
                     the member once it has the new files"
                ),
            )),
            // A running member looks for the list beside its CA file.
            None => {
                let mut flags = FILES.into_iter().filter(|&(_, file)| file == authority);
                flags.try_for_each(|(flag, file)| self.check_flag(flag, file))
            }
        }
    }

    fn check_flag(&self, flag: &str, file: &str) -> Result<()> {
        let Some(path) = self.yaml.get(flag).filter(|it| !self.leads_to(it, file)) else {
            return Ok(());
        };
        Err(self.directory.error(
            &format!("{}/{CONFIGURATION}", self.folder),
            format!(
                "{flag} names {path} instead of {file}, so this command would not reach the \
                 member. Copy that file into the folder as {file}, write only that name there, and \
                 restart the member once it has the new files"
            ),
        ))
    }

    fn leads_to(&self, path: &str, file: &str) -> bool {
        let (path, folder) = (Path::new(path), self.directory.path.join(self.folder));
        let places = [PathBuf::new(), ".".into(), SERVICE_FOLDER.into()].into_iter();
        let mut places = places
            .chain(folder.canonicalize())
            .chain(self.common_place());
        places.any(|it| it.join(file) == path)
    }

    /// If the settings name each file of the folder in the same place, it is installed there.
    fn common_place(&self) -> Option<PathBuf> {
        let place = Path::new(self.yaml.get("peer-cert-file")?).parent()?;
        let is_there = |(flag, file): (&str, &str)| {
            (self.yaml.get(flag)).is_none_or(|it| place.join(file) == Path::new(it))
        };
        FILES.into_iter().all(is_there).then(|| place.to_owned())
    }
}
