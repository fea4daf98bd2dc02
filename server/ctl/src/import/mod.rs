//! `import`: brings in keys from a JSON file, a running etcd or etcd's data directory.
//!
//! v2 names an in-order key after the index that created it, so an import raises the target's index
//! above the source's. Otherwise new in-order keys would sort before the imported ones. That clears
//! the history of all keys, so it is refused if the target has any.

mod access;
mod data_dir;
mod file;
mod file_keys;
mod follow;
mod plan;
mod source;
mod target;
mod v3;

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::Duration;

use access::{AccessCheck, note_nothing_changed, values};
use clap::{ArgGroup, Args};
use file_keys::KeyPlan;
use follow::{Mirror, TTL_GRACE};
use plan::{Clock, Plan};
use quorate_backup::tree::{self, Keys, Protection, Tree, in_order_index};
use quorate_client::v3::Subtree;
use quorate_core::store::Path;
use quorate_util::text::counted;
use serde_json::json;
use target::{Target, name_some};

use crate::atomic_file::in_file;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::follower::name_keys;
use crate::options::{Api, Options};
use crate::output::{self, errln, outln};
use crate::policy::Policy;
use crate::v2::subtree::contains;

/// How far the target's index is put ahead of a source that is still being written to. Raising it
/// again at the end would interrupt the watchers that have already moved.
const FOLLOW_HEADROOM: u64 = 100_000_000;

#[derive(Args)]
#[command(group = ArgGroup::new("source").required(true))]
pub(crate) struct Import {
    /// A JSON file from `export`, or a recursive v2 listing; `-` is standard input
    #[arg(group = "source")]
    file: Option<PathBuf>,
    /// Convert the v2 and v3 stores in the data directory of a stopped etcd to a backup file
    #[arg(long, group = "source", value_name = "DIR")]
    #[arg(conflicts_with_all = ["prefix", "prune", "keep_index"])]
    from_data_dir: Option<PathBuf>,
    /// Copy the v2 keys of a running etcd to the cluster at --endpoints
    #[arg(long, group = "source", value_name = "URLS")]
    from: Option<String>,
    /// Copy the v3 keys and leases of a running etcd to the cluster at --endpoints
    #[arg(long, group = "source", value_name = "URLS")]
    #[arg(conflicts_with_all = ["hidden", "keep_index"])]
    from_v3: Option<String>,
    /// Check the source and show what would be done, without writing
    #[arg(long)]
    dry_run: bool,
    /// Replace existing keys that differ, or an existing --to-file
    #[arg(long)]
    overwrite: bool,
    /// Import only this subtree; with --from-v3, the keys that start with this text
    #[arg(long, value_name = "PATH")]
    prefix: Option<OsString>,
    /// Delete the keys below --prefix that the source does not have
    #[arg(long, requires = "prefix")]
    prune: bool,
    /// Do not raise the cluster's index; new in-order keys may then sort before imported ones
    #[arg(long)]
    keep_index: bool,
    /// Import even if clients could then read or write keys that the source denies them
    #[arg(long)]
    allow_wider_access: bool,
    #[command(flatten)]
    conversion: data_dir::Conversion,
    #[command(flatten)]
    remote: source::SourceOptions,
}

impl Import {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        if let Some(urls) = &self.from_v3 {
            return self.copy_v3(urls, options).await;
        }
        match (&self.file, &self.from, &self.from_data_dir) {
            (Some(file), ..) => self.copy_file(file, options).await,
            (_, Some(urls), _) => self.copy_cluster(urls, options).await,
            (.., Some(directory)) => {
                let summary = self
                    .conversion
                    .run(directory, self.overwrite, self.dry_run)?;
                summary.print(options.is_json());
                Ok(())
            }
            (None, None, None) => unreachable!("clap requires a source"),
        }
    }

    fn prefix(&self) -> &[u8] {
        self.prefix.as_deref().map_or(&[], OsStr::as_encoded_bytes)
    }

    fn subtree(&self) -> Result<Option<Path>> {
        let prefix = self.prefix.as_deref().map(OsStr::as_encoded_bytes);
        let path = prefix.map(tree::parse_path).transpose();
        path.map_err(|error| Error::new(format!("invalid --prefix: {error}")))
    }

    async fn copy_file(&self, file: &std::path::Path, options: &Options) -> Result<()> {
        let export = file::read(file)?;
        let (mut nodes, mut keys) = (export.nodes, export.keys);
        // A file with only flat keys was exported through v3, and they may not be valid v2 paths.
        let is_v3 = options.api_flag == Some(Api::V3) || nodes.is_empty() && !keys.is_empty();
        let client = match is_v3 {
            true => None,
            false if options.api == Api::V2 => Some(Client::connect(options).await?),
            false => (Client::connect_unless_v3_only(options).await?)
                .filter(|client| !client.is_v2_disabled()),
        };
        let (root, subtree) = if client.is_some() {
            let path = self.subtree()?;
            let subtree = Subtree::new(path.as_deref().unwrap_or_default());
            (path.unwrap_or_else(|| common_root(&nodes)), subtree)
        } else {
            keys.extend(file_keys::flatten(&std::mem::take(&mut nodes)));
            (Path::root(), Subtree::new(self.prefix()))
        };
        nodes.retain(|path, _| contains(&root, path));
        keys.retain(|key, entry| subtree.contains(key) && entry.ttl != Some(0));
        if nodes.is_empty() && keys.is_empty() && !subtree.root.is_empty() {
            let root = output::printable_bytes(&subtree.root);
            return Err(in_file(file)(format!("has no keys at {root}")));
        }
        if let Some(protection) = export.protection.filter(|_| !self.allow_wider_access) {
            let names = values(&nodes).chain(keys.keys().map(Vec::as_slice));
            check_access(&protection, names, client.clone(), options).await?;
        }
        let target = client.map(|client| Target {
            client,
            clock: Clock::start(),
            roots: vec![root],
        });
        self.write_file(target.as_ref(), &nodes, &keys, &subtree, options)
            .await
    }

    async fn write_file(
        &self,
        target: Option<&Target>,
        nodes: &Tree,
        keys: &Keys,
        subtree: &Subtree,
        options: &Options,
    ) -> Result<()> {
        let (plan, raise) = match target {
            Some(target) => self.plan(target, nodes, 0, |_| true).await?,
            None => (Plan::new(nodes, nodes, false, 0), None),
        };
        let pruned = Some(subtree).filter(|_| self.prune && target.is_none());
        let mut key_plan = None;
        if !keys.is_empty() || pruned.is_some() {
            let client = options.v3_client().await?;
            let planned = key_plan.insert(KeyPlan::new(client, keys, pruned).await?);
            self.check_conflicts(name_keys(&planned.conflicts))?;
        }
        if self.dry_run {
            print_plan(&plan, key_plan.as_ref(), raise, options);
            return Ok(());
        }
        if let Some(target) = target {
            let has_deletes = !plan.deletes.is_empty();
            apply(target, plan, raise).await?;
            target.verify(nodes).await?;
            // To create the directory `/a`, v2 deletes the key `/a`, which the file may have too.
            if has_deletes && key_plan.is_some() {
                key_plan = Some(KeyPlan::new(options.v3_client().await?, keys, pruned).await?);
            }
        }
        if let Some(key_plan) = key_plan {
            key_plan.apply().await?;
        }
        print_result(nodes, keys.len(), options);
        Ok(())
    }

    async fn copy_cluster(&self, urls: &str, options: &Options) -> Result<()> {
        let subtree = self.subtree()?;
        let prefix = subtree.clone().unwrap_or_else(Path::root);
        let source = self.remote.connect(urls, prefix, options).await?;
        let client = Client::connect(options).await?;
        source.ensure_distinct(&client).await?;
        errln!(
            "Note: etcd's API does not show hidden keys (names that start with _) unless --hidden \
             names them, passwords, or bytes that are not UTF-8. Users, roles and the keys' \
             indexes are not copied. --from-data-dir imports all of these, and --from-v3 \
             copies v3 keys."
        );
        let target = Target {
            client,
            clock: Clock::start(),
            roots: source.roots.clone(),
        };
        let (grace, headroom) = if self.remote.follow {
            (TTL_GRACE, FOLLOW_HEADROOM)
        } else {
            (Duration::ZERO, 0)
        };
        let (copied, indexes) = source.read(target.clock, grace).await?;
        for path in subtree.iter().chain(&self.remote.hidden) {
            if !path.is_root() && !copied.contains_key(path) {
                if self.prune && subtree.as_ref() == Some(path) {
                    return Err(Error::new(format!(
                        "the source has no keys at {path}, so --prune would delete all of it. \
                         Nothing was changed"
                    )));
                }
                errln!("Warning: {path} does not exist in the source");
            }
        }
        let access = match self.allow_wider_access {
            true => None,
            false => source.access_check(&target.client).await?,
        };
        if let Some(access) = &access {
            access
                .check(values(&copied))
                .map_err(note_nothing_changed)?;
        }
        let highest = |indexes: &[u64]| indexes.iter().copied().max().unwrap_or(0);
        let index = highest(&indexes).saturating_add(headroom);
        let (plan, raise) = self
            .plan(&target, &copied, index, |path| source.covers(path))
            .await?;
        if self.dry_run {
            print_plan(&plan, None, raise, options);
            return Ok(());
        }
        apply(&target, plan, raise).await?;
        let mut mirror = Mirror {
            source: &source,
            target: &target,
            copied,
            indexes,
            checks_access: !self.allow_wider_access,
            access,
        };
        if self.remote.follow {
            mirror.follow().await?;
            if let Some(index) = self.index_for(&mirror.copied, highest(&mirror.indexes), index) {
                target.advance_index(index).await?;
            }
        }
        if source.index().await? > mirror.indexes[0] {
            errln!(
                "Warning: the source has changed since it was read; later writes were not copied"
            );
        }
        target.verify(&mirror.copied).await?;
        print_result(&mirror.copied, 0, options);
        Ok(())
    }

    /// Returns the writes that make the target hold `wanted`, and the value to which its index must
    /// be raised first. `source_index` is 0 for a file. Nodes that fail `is_in_scope` are ignored.
    async fn plan(
        &self,
        target: &Target,
        wanted: &Tree,
        source_index: u64,
        is_in_scope: impl Fn(&Path) -> bool,
    ) -> Result<(Plan, Option<u64>)> {
        let (mut current, index) = target.read(wanted).await?;
        current.retain(|path, _| is_in_scope(path));
        let plan = Plan::new(&current, wanted, self.prune, target.clock.now());
        self.check_conflicts((!plan.conflicts.is_empty()).then(|| name_some(&plan.conflicts)))?;
        let raise = self.index_for(wanted, source_index, index);
        // A repeated `--follow` renews its own headroom, in a cluster that clients do not use yet.
        let is_mirror = self.remote.follow && index >= FOLLOW_HEADROOM;
        if let Some(raise) = raise.filter(|_| !is_mirror)
            && target.may_have_history().await?
        {
            return Err(Error::new(format!(
                "this import would raise the cluster's v2 index from {index} to {raise}, which \
                 erases the history of all keys, for watches and for undo. Pass --keep-index to \
                 keep the history; new in-order keys may then sort before imported ones. To give \
                 it up instead, first raise the index with PUT /admin/index. Nothing was changed"
            )));
        }
        Ok((plan, raise))
    }

    fn check_conflicts(&self, names: Option<String>) -> Result<()> {
        match names.filter(|_| !self.overwrite) {
            Some(names) => Err(Error::new(format!(
                "the cluster has different contents at {names}; pass --overwrite to replace them. \
                 Nothing was changed"
            ))),
            None => Ok(()),
        }
    }

    fn index_for(&self, nodes: &Tree, source_index: u64, current: u64) -> Option<u64> {
        let needed = nodes
            .keys()
            .filter_map(in_order_index)
            .fold(source_index, u64::max);
        (needed > current && !self.keep_index).then_some(needed)
    }
}

/// Fails if the cluster would protect the keys less than the one that a file came from.
async fn check_access<'a>(
    protection: &Protection,
    keys: impl IntoIterator<Item = &'a [u8]>,
    client: Option<Client>,
    options: &Options,
) -> Result<()> {
    let client = match client {
        Some(client) => client,
        None => {
            // With `no_sync`, connecting requests only `/version`, which exists even without v2.
            let mut options = options.clone();
            options.no_sync = true;
            Client::connect(&options).await?
        }
    };
    if let Some(access) = AccessCheck::new(Policy::from_protection(protection), &client).await?
        // A user who cannot read the rules may still import into the file's own cluster.
        && (access.knows_target() || client.cluster_id().await? != protection.cluster_id)
    {
        access
            .without_users()
            .check(keys)
            .map_err(note_nothing_changed)?;
    }
    Ok(())
}

async fn apply(target: &Target, plan: Plan, raise: Option<u64>) -> Result<()> {
    if let Some(index) = raise {
        target.advance_index(index).await?;
    }
    target.apply(plan).await
}

fn print_result(nodes: &Tree, v3_keys: usize, options: &Options) {
    let directories = nodes.values().filter(|it| it.value.is_none()).count();
    let keys = nodes.len() - directories + v3_keys;
    if options.is_json() {
        output::json(&json!({ "keys": keys, "directories": directories }));
    } else {
        let keys = counted(keys, "key");
        let directories = counted(directories, "directory");
        outln!("Imported and verified {keys} and {directories}");
    }
}

fn print_plan(plan: &Plan, keys: Option<&KeyPlan<'_>>, index: Option<u64>, options: &Options) {
    let text = output::escape_invalid;
    let mut deletes: Vec<_> = plan.deletes.iter().map(|path| text(path)).collect();
    let written = plan.puts.iter().chain(&plan.directory_ttls);
    let mut writes: Vec<_> = written.map(|(path, _)| text(path)).collect();
    if let Some(keys) = keys {
        deletes.extend(keys.deletes.iter().map(|key| text(key)));
        writes.extend(keys.writes.iter().map(|(key, _)| text(key)));
    }
    writes.sort();
    writes.dedup();
    if options.is_json() {
        return output::json(&json!({ "index": index, "delete": deletes, "write": writes }));
    }
    if let Some(index) = index {
        outln!("raise the index to {index}");
    }
    for (verb, paths) in [("delete", &deletes), ("write", &writes)] {
        for path in paths {
            outln!("{verb} {}", output::printable(path));
        }
    }
    outln!(
        "Dry run: {} to write, {} to delete",
        writes.len(),
        deletes.len()
    );
}

fn common_root(nodes: &Tree) -> Path {
    let first = nodes.keys().next().cloned().unwrap_or_else(Path::root);
    let mut candidates = std::iter::once(first.clone()).chain(first.ancestors());
    let common = candidates.find(|root| nodes.keys().all(|path| contains(root, path)));
    common.unwrap_or_else(Path::root)
}
