//! The directory that `init` creates. Its files are its only state.
//!
//! | Folder | Holds |
//! |---|---|
//! | `ca/1`, `ca/2`, … | A *generation* of the two CAs. All are trusted, and the last signs |
//! | `ca/1.retired` | One that is no longer trusted |
//! | A member's name | `quorate.yaml`, `server.*`, `peer.*` and the certificates of both CAs |
//! | A client's name | `env`, `client.*` and the certificates of the client CA |
//!
//! Files and folders appear whole, so an interrupted `cert` command can be repeated.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use super::authority::{self, CLIENT, CLIENT_CA, Certificate, PEER, PEER_CA, Role, SERVER};
use super::member::Member;
use crate::atomic_file::{AtomicFile, in_file};
use crate::error::{Error, Result};
use crate::output::double_quoted;

pub(super) const AUTHORITIES: &str = "ca";
const CONFIGURATION: &str = "quorate.yaml";
const PRIVATE: u32 = 0o700;

/// The names and contents of files.
type Files = Vec<(String, String)>;

pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// Keeps two commands from mixing their CAs or keys.
    _lock: File,
}

impl Directory {
    pub(super) fn create(path: &Path) -> Result<Self> {
        let mut builder = DirBuilder::new();
        builder
            .mode(PRIVATE)
            .recursive(true)
            .create(path)
            .map_err(in_file(path))?;
        builder
            .recursive(false)
            .create(path.join(AUTHORITIES))
            .map_err(in_file(path))?;
        let directory = Self::open(path)?;
        directory.add_generation(1)?;
        Ok(directory)
    }

    pub(super) fn open(path: &Path) -> Result<Self> {
        let lock = File::open(path.join(AUTHORITIES)).map_err(|error| {
            in_file(path)(format!(
                "expected a directory from `quoratectl init`: {error}"
            ))
        })?;
        lock.lock().map_err(in_file(path))?;
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
        })
    }

    pub(super) fn members(&self) -> Result<Vec<Member>> {
        let names = names_in(&self.path)?.into_iter();
        let files = names.map(|name| self.path.join(name).join(CONFIGURATION));
        let read = |file: PathBuf| {
            let text = fs::read_to_string(&file).map_err(in_file(&file))?;
            let problem = "cannot read the member's name and advertised URLs";
            Member::from_configuration(&text).ok_or_else(|| in_file(&file)(problem))
        };
        files.filter(|it| it.exists()).map(read).collect()
    }

    pub(super) fn add_member(&self, member: &Member, configuration: &str) -> Result<()> {
        let host = member.host.to_string().replace(['[', ']'], "");
        // The names of loopback serve clients that come through a tunnel.
        let mut hosts = [&*host, "localhost", "127.0.0.1"]
            .map(str::to_owned)
            .to_vec();
        hosts.sort();
        hosts.dedup();
        let mut files = self.new_files(&SERVER, &member.name, &hosts)?;
        files.extend(self.new_files(&PEER, &member.name, &[host])?);
        files.push((CONFIGURATION.to_owned(), configuration.to_owned()));
        create_folder(&self.path.join(&member.name), files)
    }

    pub(super) fn add_client(&self, name: &str, members: &[Member]) -> Result<()> {
        let folder = self.path.canonicalize()?.join(name);
        let mut files = self.new_files(&CLIENT, name, &[])?;
        files.push(("env".to_owned(), environment(&folder, members)));
        create_folder(&folder, files)
    }

    /// Returns the names of the renewed folders. Without `names`, those are all.
    pub(super) fn renew(&self, names: Vec<String>) -> Result<Vec<String>> {
        let mut issued = self.issued()?;
        if let Some(name) = names
            .iter()
            .find(|&name| issued.iter().all(|(it, _)| it != name))
        {
            return Err(in_file(&self.path)(format!(
                "there is no member or client {name:?}"
            )));
        }
        issued.retain(|(folder, _)| names.is_empty() || names.contains(folder));
        let (authorities, mut files) = (self.signing()?, Files::new());
        for (folder, role) in &issued {
            let [cert_file, key_file] =
                ["crt", "key"].map(|it| format!("{folder}/{}.{it}", role.name));
            let old = Certificate::read(&self.path.join(&cert_file))?;
            // With the same key, a reader never finds a pair that does not match.
            let key = if fs::exists(self.path.join(&key_file))? {
                authority::read_key(&self.path.join(key_file))?
            } else {
                let key = authority::new_key()?;
                files.push((key_file, key.serialize_pem()));
                key
            };
            let new = authority::issue(&authorities, role, &old.name, &old.hosts, &key)?;
            files.push((cert_file, new));
        }
        write_all(&self.path, files)?;
        let mut folders = Vec::from_iter(issued.into_iter().map(|(folder, _)| folder));
        folders.dedup();
        Ok(folders)
    }

    pub(super) fn add_authorities(&self) -> Result<()> {
        if let [only] = self.generations()?[..] {
            self.add_generation(only.saturating_add(1))?;
        }
        self.write_bundles()
    }

    pub(super) fn drop_old_authorities(&self) -> Result<()> {
        let signing = self.signing()?;
        for (folder, role) in self.issued()? {
            let path = self.path.join(format!("{folder}/{}.crt", role.name));
            let authority = Certificate::read(&signing.join(format!("{}.crt", role.authority)))?;
            if Certificate::read(&path)?.issuer != authority.name {
                let problem = "still from the old CA; run `quoratectl cert renew`, and copy it";
                return Err(in_file(&path)(problem));
            }
        }
        let all = self
            .generations()?
            .into_iter()
            .map(|it| self.generation(it));
        for old in all.filter(|it| *it != signing) {
            fs::rename(&old, old.with_extension("retired")).map_err(in_file(&old))?;
        }
        self.write_bundles()
    }

    /// All certificates in use, each with its path in this directory.
    pub(super) fn certificates(&self) -> Result<Vec<(String, Certificate)>> {
        let authorities = self.generations()?.into_iter().flat_map(|number| {
            [CLIENT_CA, PEER_CA].map(|name| format!("{AUTHORITIES}/{number}/{name}.crt"))
        });
        let issued = self.issued()?.into_iter();
        let files =
            authorities.chain(issued.map(|(folder, role)| format!("{folder}/{}.crt", role.name)));
        let read = |file: String| Certificate::read(&self.path.join(&file)).map(|it| (file, it));
        files.map(read).collect()
    }

    /// The folder and the role of each certificate other than a CA's.
    fn issued(&self) -> Result<Vec<(String, Role)>> {
        let mut issued = Vec::new();
        for folder in names_in(&self.path)?
            .into_iter()
            .filter(|it| self.path.join(it).is_dir())
        {
            for role in [SERVER, PEER, CLIENT] {
                let path = self.path.join(format!("{folder}/{}.crt", role.name));
                if fs::exists(&path).map_err(in_file(&path))? {
                    issued.push((folder.clone(), role));
                }
            }
        }
        Ok(issued)
    }

    fn new_files(&self, role: &Role, name: &str, hosts: &[String]) -> Result<Files> {
        let key = authority::new_key()?;
        let certificate = authority::issue(&self.signing()?, role, name, hosts, &key)?;
        Ok(vec![
            (format!("{}.key", role.name), key.serialize_pem()),
            (format!("{}.crt", role.name), certificate),
            self.bundle(role)?,
        ])
    }

    /// The file of the CAs that are trusted for a role.
    fn bundle(&self, role: &Role) -> Result<(String, String)> {
        let (name, mut text) = (format!("{}.crt", role.authority), String::new());
        for number in self.generations()? {
            let path = self.generation(number).join(&name);
            // A cut-off file must not spread to the members.
            Certificate::read(&path)?;
            text += &fs::read_to_string(&path).map_err(in_file(&path))?;
        }
        Ok((name, text))
    }

    fn write_bundles(&self) -> Result<()> {
        for (folder, role) in self.issued()? {
            write_all(&self.path.join(folder), vec![self.bundle(&role)?])?;
        }
        Ok(())
    }

    fn add_generation(&self, number: u32) -> Result<()> {
        let mut files = Files::new();
        for name in [CLIENT_CA, PEER_CA] {
            let key = authority::new_key()?;
            files.push((format!("{name}.crt"), authority::create(name, &key)?));
            files.push((format!("{name}.key"), key.serialize_pem()));
        }
        create_folder(&self.generation(number), files)
    }

    /// The numbers of the trusted generations, in order. There is at least one.
    fn generations(&self) -> Result<Vec<u32>> {
        let path = self.path.join(AUTHORITIES);
        let mut numbers = Vec::from_iter(names_in(&path)?.iter().flat_map(|it| it.parse::<u32>()));
        numbers.sort_unstable();
        if numbers.is_empty() {
            return Err(in_file(&path)("no CA from `quoratectl init` is here"));
        }
        Ok(numbers)
    }

    fn generation(&self, number: u32) -> PathBuf {
        self.path.join(AUTHORITIES).join(number.to_string())
    }

    fn signing(&self) -> Result<PathBuf> {
        Ok(self.generation(self.generations()?.pop().unwrap_or_default()))
    }
}

fn environment(folder: &Path, members: &[Member]) -> String {
    let folder = double_quoted(&folder.to_string_lossy());
    let endpoints = Vec::from_iter(members.iter().map(Member::client_url)).join(",");
    let endpoints = double_quoted(&endpoints);
    format!(
        r#"# For quoratectl and etcdctl. In bash and zsh, it also works in a copy of this folder.
quorate_folder={folder}
if [ -n "${{BASH_SOURCE:-}}${{ZSH_VERSION:-}}" ]; then
    quorate_folder=$(dirname "$(realpath "${{BASH_SOURCE:-$0}}")")
fi
export ETCDCTL_API=3
export ETCDCTL_ENDPOINTS={endpoints}
export ETCDCTL_CACERT="$quorate_folder/client-ca.crt"
export ETCDCTL_CERT="$quorate_folder/client.crt"
export ETCDCTL_KEY="$quorate_folder/client.key"
unset quorate_folder
"#
    )
}

/// The sorted names in a folder, without the hidden ones that an interrupted command leaves.
fn names_in(path: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path).map_err(in_file(path))? {
        names.extend(entry.map_err(in_file(path))?.file_name().into_string());
    }
    names.retain(|name| !name.starts_with('.'));
    names.sort();
    Ok(names)
}

fn create_folder(path: &Path, files: Files) -> Result<()> {
    if path.symlink_metadata().is_ok() {
        return Err(in_file(path)("it exists, and nothing is overwritten"));
    }
    let parent = path.with_file_name(".");
    let temporary = tempfile::Builder::new()
        .permissions(Permissions::from_mode(PRIVATE))
        .tempdir_in(&parent)
        .map_err(in_file(path))?;
    write_all(temporary.path(), files)?;
    fs::rename(temporary.path(), path).map_err(in_file(path))?;
    File::open(parent)?.sync_all().map_err(Error::from)
}

fn write_all(folder: &Path, files: Files) -> Result<()> {
    for (name, text) in files {
        let path = folder.join(name);
        let mut file = AtomicFile::create(&path)?;
        file.temporary
            .write_all(text.as_bytes())
            .map_err(in_file(&path))?;
        file.commit()?;
    }
    Ok(())
}
