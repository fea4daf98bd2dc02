//! Updates the lists of members: `initial-cluster` in each `quorate.yaml`, and the endpoints in
//! each client's `env`. Both leave out the standby, so that a restore does not wait for another
//! site.

use std::collections::BTreeSet;
use std::path::Path;

use url::Url;

use super::authority::CLIENT;
use super::directory::Directory;
use super::folders::{CONFIGURATION, Configuration, Folder, hosts};
use crate::error::{Error, Result};
use crate::output::{double_quoted, warn_escaped};

/// Marks the file of a standby, for a restore and for `deploy.sh`.
/// It is a comment because released servers refuse an unknown key.
pub(crate) const STANDBY_COMMENT: &str = "# A standby: after a restore, add this member again.";

const LIST: &str = "initial-cluster";
const ENDPOINTS: &str = "export ETCDCTL_ENDPOINTS=";

/// Precedes the endpoints that were last written, by which an operator's edit is recognized.
const WRITTEN: &str = "# `quoratectl cert update` maintains the next line while it has ";

pub(super) struct Lists {
    entries: Vec<String>,
    /// As a word for a shell.
    endpoints: String,
    /// The hosts in each member's list before this update.
    earlier_hosts: Vec<BTreeSet<String>>,
    /// Whether one of those lists has a member that is gone, or an old URL.
    pub(super) has_stale_entry: bool,
    /// The names in those lists that no folder has.
    pub(super) absent: BTreeSet<String>,
}

impl Lists {
    pub(super) fn new(folders: &[Folder], standby: &BTreeSet<String>) -> Result<Self> {
        let members = folders.iter().flat_map(|it| &it.configuration);
        let voters = members
            .clone()
            .filter(|it| !standby.contains(&it.member.name));
        let endpoints = Vec::from_iter(voters.clone().map(|it| &*it.client_url));
        if endpoints.is_empty() && !standby.is_empty() {
            return Err(Error::new(
                "every member would be a standby; name fewer in `quoratectl cert update --standby`",
            ));
        }
        let known = BTreeSet::from_iter(members.clone().flat_map(Configuration::entries));
        let mut listed = members.clone().flat_map(|it| it.yaml.list(LIST));
        let names = listed.clone().filter_map(|it| Some(it.split_once('=')?.0));
        let absent = names.filter(|name| members.clone().all(|it| it.member.name != *name));
        Ok(Self {
            absent: absent.map(str::to_owned).collect(),
            entries: voters.flat_map(Configuration::entries).collect(),
            endpoints: double_quoted(&endpoints.join(",")),
            earlier_hosts: members
                .map(|it| hosts_in(&it.yaml.list(LIST).join(",")))
                .collect(),
            has_stale_entry: listed.any(|it| !known.contains(it)),
        })
    }

    /// Writes a client's `env` if it is missing. An existing one changes only if `may_change`.
    pub(super) fn update_client(
        &self,
        directory: &mut Directory,
        folder: &Folder,
        may_change: bool,
    ) -> Result<()> {
        let file = format!("{}/env", folder.name);
        let Some(text) = directory.read(&file)? else {
            if folder.roles != [CLIENT] {
                return Ok(());
            }
            let path = directory.path.canonicalize()?.join(&folder.name);
            return directory.write(&file, self.environment(&path));
        };
        let value = |prefix| text.lines().find_map(|it| it.strip_prefix(prefix));
        let Some(current) = value(ENDPOINTS).filter(|_| may_change && !self.entries.is_empty())
        else {
            return Ok(());
        };
        let (written, wanted) = (value(WRITTEN), &self.endpoints);
        if items(written.unwrap_or(current)) == items(wanted) {
            return Ok(());
        }
        // 0.5.0 recorded nothing, but it wrote the same members as into one of their lists.
        let is_unedited = match written {
            Some(written) => written == current || items(current) == items(wanted),
            None => self.earlier_hosts.contains(&hosts_in(current)),
        };
        if !is_unedited {
            warn_escaped([format!(
                "{file} keeps its edited endpoints; the members are {wanted}"
            )]);
            return Ok(());
        }
        let text = text.replace(&format!("{WRITTEN}{}\n", written.unwrap_or_default()), "");
        let line = format!("{ENDPOINTS}{current}");
        directory.write(&file, text.replace(&line, &self.endpoint_lines()))
    }

    /// A member without a list uses discovery, and gets none.
    pub(super) fn update_member(
        &self,
        directory: &mut Directory,
        folder: &mut Folder,
        standby: &BTreeSet<String>,
    ) -> Result<()> {
        let Some(configuration) = &mut folder.configuration else {
            return Ok(());
        };
        let file = format!("{}/{CONFIGURATION}", folder.name);
        let is_standby = standby.contains(&configuration.member.name);
        let mut entries = self.entries.clone();
        if is_standby {
            entries.extend(configuration.entries());
        }
        let (yaml, wanted) = (&mut configuration.yaml, entries.join(","));
        let listed = BTreeSet::from_iter(yaml.list(LIST));
        if !listed.is_empty() && listed != items(&wanted) {
            (yaml.set(LIST, &wanted)).map_err(|problem| directory.error(&file, problem))?;
        }
        yaml.set_comment(STANDBY_COMMENT, is_standby);
        directory.write(&file, yaml.text.clone())
    }

    fn endpoint_lines(&self) -> String {
        format!("{WRITTEN}{0}\n{ENDPOINTS}{0}", self.endpoints)
    }

    fn environment(&self, folder: &Path) -> String {
        let (folder, endpoints) = (
            double_quoted(&folder.to_string_lossy()),
            self.endpoint_lines(),
        );
        format!(
            r#"# For quoratectl and etcdctl. In bash and zsh, it works in a copy of this folder.
quorate_folder={folder}
if [ -n "${{BASH_SOURCE:-}}${{ZSH_VERSION:-}}" ]; then
    quorate_folder=$(dirname "$(realpath "${{BASH_SOURCE:-$0}}")")
fi
{endpoints}
export ETCDCTL_CACERT="$quorate_folder/client-ca.crt"
export ETCDCTL_CERT="$quorate_folder/client.crt"
export ETCDCTL_KEY="$quorate_folder/client.key"
unset quorate_folder
"#
        )
    }
}

fn items(list: &str) -> BTreeSet<&str> {
    list.trim_matches('"').split(',').collect()
}

/// The hosts in a list of `URL` or `NAME=URL`.
fn hosts_in(list: &str) -> BTreeSet<String> {
    let urls = items(list)
        .into_iter()
        .filter_map(|it| it.rsplit('=').next());
    hosts(&Vec::from_iter(urls.flat_map(Url::parse))).collect()
}
