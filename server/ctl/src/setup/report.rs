//! The output of `init` and `cert`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_util::text::shell_word;
use serde_json::json;
use time::OffsetDateTime;

use super::authority::{CLIENT_CA, Certificate, PEER_CA};
use super::directory::Directory;
use super::folders::Folder;
use super::member::Member;
use super::settings::Settings;
use super::templates::DEPLOY;
use crate::error::Result;
use crate::options::Options;
use crate::output::{self, outln, printable_lines};

pub(super) const BY_HAND: &str = "\
Or, without a service, copy a member's folder to its host, and run there:
  quorate --config-file quorate.yaml";

#[derive(Default)]
pub(super) struct Report {
    pub(super) text: String,
    /// The files of members and clients that the command has written.
    pub(super) changed: BTreeSet<String>,
}

impl Report {
    /// Appends the changed folders to the text, except for a `new` one.
    pub(super) fn with_changes(mut self, directory: &Directory, new: Option<&str>) -> Self {
        let mut folders = BTreeMap::<_, Vec<_>>::new();
        for (folder, file) in self.changed.iter().filter_map(|it| it.split_once('/')) {
            folders.entry(folder).or_default().push(file);
        }
        folders.retain(|&it, _| Some(it) != new);
        let has_changes = !folders.is_empty();
        if has_changes {
            self.text += "\nCopy these folders again:";
        }
        for (folder, files) in folders {
            self.text += &format!("\n  {}: {}", quoted(directory, folder), files.join(", "));
        }
        if has_changes {
            let script = script(directory);
            self.text += &format!("\n{script} copies those of the members and of the backup.");
        }
        self
    }

    pub(super) fn print(&self, directory: &Directory, options: &Options) -> Result<()> {
        if options.is_json() {
            let certificates = certificates(directory)?.into_iter().map(|(file, it)| {
                json!({ "file": file, "issuer": it.issuer, "expires": it.expiry.unix_timestamp() })
            });
            let certificates = Vec::from_iter(certificates);
            output::json(&json!({ "certificates": certificates, "changed": self.changed }));
        } else {
            outln!("{}", printable_lines(&self.text));
        }
        Ok(())
    }
}

pub(super) fn list(directory: &Directory) -> Result<()> {
    let rows = certificates(directory)?.into_iter().map(|(file, it)| {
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

/// All certificates in use, each with its path in the directory.
fn certificates(directory: &Directory) -> Result<Vec<(String, Certificate)>> {
    let mut files = Vec::new();
    for generation in directory.generations()? {
        files.extend([CLIENT_CA, PEER_CA].map(|name| format!("{generation}/{name}.crt")));
    }
    let (folders, _) = Folder::read_all(directory)?;
    for folder in folders {
        let wanted = folder.roles.iter().map(|it| folder.file(it.name, "crt"));
        files.extend(wanted.filter(|it| directory.path.join(it).exists()));
    }
    let read = |file: String| directory.certificate(&file).map(|it| (file, it));
    files.into_iter().map(read).collect()
}

pub(super) fn placement(directory: &Directory, member: &Member, settings: &Settings) -> String {
    let (folder, host) = (quoted(directory, &member.name), &member.host);
    let (clients, peers) = (member.client_port, member.peer_port);
    let mut line =
        format!("  {folder} on {host}: TCP {clients} for clients, TCP and UDP {peers} for members");
    if let Some(port) = settings.metrics_port {
        line += &format!(", TCP {port} only for Prometheus");
    }
    if member.may_be_behind_nat() {
        line +=
            "\n    It listens on all addresses, since a cloud gives a public one to no interface.";
    }
    line + "\n"
}

/// The command that runs the deploy script.
pub(super) fn script(directory: &Directory) -> String {
    quoted(directory, DEPLOY.name)
}

/// A path in the directory, as a word for a shell.
pub(super) fn quoted(directory: &Directory, name: &str) -> String {
    shell_word(&directory.path.join(name).to_string_lossy())
}
