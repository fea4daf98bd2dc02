//! `export`: writes a subtree as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use clap::Args;
use quorate_backup::tree::{Entry, Keys, Protection, Tree, Writer, parse_path};
use quorate_client::v3::{self, ErrorKind, Scan, Subtree};
use quorate_core::store::{AuthEdit, Path, Value};
use quorate_proto as pb;

use crate::atomic_file::{AtomicFile, in_file};
use crate::client::Client;
use crate::error::{Error, Result, UNAUTHORIZED};
use crate::options::{Api, Options};
use crate::output::{self, errln, printable_bytes};
use crate::policy::Policy;
use crate::v2::subtree::{self, parse_key};

#[derive(Args)]
pub(crate) struct Export {
    /// The directory or key to export
    #[arg(default_value = "/")]
    key: OsString,
    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    to_file: Option<PathBuf>,
    /// A hidden path to include in the listing of --api v2 without the root role (repeatable)
    #[arg(long, value_name = "PATH", value_parser = parse_key)]
    hidden: Vec<Path>,
}

struct Contents {
    nodes: Tree,
    v3_only: Keys,
    protection: Option<Protection>,
}

impl Export {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let contents = match options.api_flag {
            Some(Api::V3) => None,
            Some(Api::V2) | None => self.read(options).await?,
        };
        let file = self
            .to_file
            .as_deref()
            .map(AtomicFile::create)
            .transpose()?;
        let out: BufWriter<Box<dyn Write + '_>> = BufWriter::new(match &file {
            Some(file) => Box::new(&file.temporary),
            None => Box::new(io::stdout().lock()),
        });
        match contents {
            Some(contents) => contents.write(out).map_err(|error| self.failed(error))?,
            None => self.stream_v3(options, out).await?,
        }
        file.map_or(Ok(()), AtomicFile::commit)
    }

    /// Reads the subtree with its v2 directories and TTLs. `None` if only v3 can find it.
    async fn read(&self, options: &Options) -> Result<Option<Contents>> {
        let allows_v3 = options.api != Api::V2;
        let key = match parse_path(self.key.as_encoded_bytes()) {
            Err(_) if allows_v3 => return Ok(None),
            key => key.map_err(Error::new)?,
        };
        // The subtree is read from a backup, which a member serves even with v2 off.
        let client = match allows_v3 {
            true => Client::connect_unless_v3_only(options).await?,
            false => Some(Client::connect(options).await?),
        };
        let Some(client) = client else {
            return Ok(None);
        };
        let roots = [std::slice::from_ref(&key), &self.hidden].concat();
        let (nodes, v3_only, policy) = match subtree::read_complete(&client, &roots).await? {
            Some(backup) => {
                let policy = Policy::new(&backup.auth).with_transport(options).await?;
                (backup.nodes, backup.v3_only, policy)
            }
            None if allows_v3 && client.is_v2_disabled() => return Ok(None),
            None if allows_v3 => {
                self.check_v3_has_all(&client, &key).await?;
                return Ok(None);
            }
            None => {
                errln!(
                    "Warning: the server allows only a listing, which omits hidden keys (name \
                     them with --hidden) and v3-only keys, and replaces bytes that are not UTF-8; \
                     --api v3 has none of these limits"
                );
                let (nodes, _) = subtree::list(&client, &roots).await?;
                (nodes, Keys::new(), Policy::read(&client, &roots).await?)
            }
        };
        if !key.is_root() && !nodes.contains_key(&key) && v3_only.is_empty() {
            // v2 has read `app` as `/app`. The v3 key `app` is another key, which may exist.
            let may_differ = Subtree::new(self.key.as_encoded_bytes()).root != *key;
            if allows_v3 && may_differ && client.is_quorate() {
                return Ok(None);
            }
            return Err(Error::new(format!("{key} does not exist")));
        }
        Ok(Some(Contents {
            nodes,
            v3_only,
            protection: policy.to_protection(client.cluster_id().await?),
        }))
    }

    /// Fails if v2 shows anything at `key` that an export through v3 would lack.
    async fn check_v3_has_all(&self, client: &Client, key: &Path) -> Result<()> {
        // To v3, `app` is another key than `/app`.
        if !self.key.as_encoded_bytes().starts_with(b"/") {
            return Ok(());
        }
        let (mut unleased, mut roots) = (BTreeSet::new(), vec![key.clone()]);
        if client.is_quorate() {
            let v3 = client.options().v3_client().await?;
            let mut scan = Scan::new(&v3, Subtree::new(key).ranges());
            while let Some(kv) = scan.next().await? {
                unleased.extend(Path::new(&kv.key).filter(|_| kv.lease == 0));
            }
            let is_hidden = |path: &&Path| path.windows(2).any(|it| it == b"/_");
            roots.extend(unleased.iter().filter(is_hidden).cloned());
        }
        let nodes = match subtree::list(client, &roots).await {
            Ok((nodes, _)) => nodes,
            // v2 refuses this user, so it shows nothing more.
            Err(error) if error.code() == Some(UNAUTHORIZED) => return Ok(()),
            Err(error) => return Err(error),
        };
        let parents = BTreeSet::from_iter(nodes.keys().chain(&unleased).flat_map(Path::ancestors));
        let lacking = nodes.iter().find_map(|(path, entry)| {
            let is_directory = entry.value.is_none();
            if !client.is_quorate() {
                Some(format!("{path}, which is in etcd's v2 store"))
            } else if entry.ttl.is_some() && (is_directory || unleased.contains(path)) {
                Some(format!("the v2 TTL of {path}"))
            } else {
                let is_empty = is_directory && !parents.contains(path);
                is_empty.then(|| format!("the empty directory {path}"))
            }
        });
        lacking.map_or(Ok(()), |lacking| {
            Err(Error::new(format!(
                "a complete export needs quorate and the root role, and one through v3 would lack \
                 {}; pass --api v3 for only what v3 sees, or --api v2 for a v2 listing",
                output::printable(&lacking)
            )))
        })
    }

    /// Writes the keys as they arrive, so that their number does not matter.
    async fn stream_v3(&self, options: &Options, out: impl Write) -> Result<()> {
        let client = options.v3_client().await?;
        let subtree = Subtree::new(self.key.as_encoded_bytes());
        let mut scan = Scan::new(&client, subtree.ranges());
        let mut next = scan.next().await?;
        if next.is_none() && !subtree.root.is_empty() {
            let root = printable_bytes(&subtree.root);
            return Err(Error::new(format!("{root} does not exist")));
        }
        let mut writer = Writer::new(&Tree::new(), out).map_err(|error| self.failed(error))?;
        // The TTL by lease ID, where lease 0 means none. Each lease is read only once, so that its
        // keys get the same TTL and an import gives them one lease again.
        let mut ttls = BTreeMap::from([(0, None)]);
        while let Some(kv) = next {
            let ttl = match ttls.get(&kv.lease) {
                Some(&ttl) => ttl,
                None => Some(remaining_seconds(&client, kv.lease).await?),
            };
            ttls.insert(kv.lease, ttl);
            let value = Some(Value::new(&kv.value));
            let written = writer.key(&kv.key, &Entry { value, ttl });
            written.map_err(|error| self.failed(error))?;
            next = scan.next().await?;
        }
        let protection = v3_protection(&client, options).await?;
        writer
            .finish(protection.as_ref())
            .map_err(|error| self.failed(error))
    }

    fn failed(&self, error: io::Error) -> Error {
        match &self.to_file {
            Some(path) => in_file(path)(error),
            None if error.kind() == io::ErrorKind::BrokenPipe => Error::silent(output::BROKEN_PIPE),
            None => error.into(),
        }
    }
}

impl Contents {
    fn write(&self, out: impl Write) -> io::Result<()> {
        let mut writer = Writer::new(&self.nodes, out)?;
        for (key, entry) in &self.v3_only {
            writer.key(key, entry)?;
        }
        writer.finish(self.protection.as_ref())
    }
}

async fn remaining_seconds(client: &v3::Client, id: i64) -> Result<u64> {
    let lease = client
        .call(pb::LeaseTimeToLiveRequest { id, keys: false })
        .await?;
    // The server rounds the remaining time down. An ended lease reports -1.
    let seconds = lease.ttl.saturating_add(1).min(lease.granted_ttl);
    Ok(seconds.max(0).unsigned_abs())
}

/// The access rules by which `import` checks that it does not widen access. Only those of guests
/// are recorded, so no role need be read: with authentication on, v3 allows guests nothing.
async fn v3_protection(client: &v3::Client, options: &Options) -> Result<Option<Protection>> {
    let is_enabled = match client.call(pb::AuthStatusRequest {}).await {
        Ok(status) => status.enabled,
        Err(error) if error.kind == ErrorKind::PermissionDenied => true,
        // etcd 3.4 lacks this call.
        Err(error) if error.kind == ErrorKind::Unimplemented => options.username.is_some(),
        Err(error) => return Err(error.into()),
    };
    let members = client.call(pb::MemberListRequest::default()).await?;
    let cluster_id = members.header.unwrap_or_default().cluster_id;
    let policy = Policy::new(&[AuthEdit::Enabled(is_enabled)]);
    let policy = policy.with_transport(options).await?;
    Ok(policy.to_protection(format!("{cluster_id:x}")))
}
