//! `import --from-v3`: copies the keys and leases of a running etcd 3 at one revision.
//!
//! The source is read into memory and compared with the target before the first write, so a refused
//! import changes nothing. Every write can be repeated, so running it again resumes an import.

mod plan;

use std::collections::BTreeSet;

use plan::Plan;
use quorate_client::v3::ErrorKind;
use quorate_core::store::v3::KEY_BYTES_MAX;
use quorate_proto as pb;
use quorate_util::text::counted;
use serde_json::json;

use super::Import;
use super::access::{AccessCheck, note_nothing_changed};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::leases::{self, Leases};
use crate::follower::{name_keys, policy};
use crate::options::Options;
use crate::output::{self, errln, outln};

struct Snapshot {
    revision: i64,
    /// Sorted by key.
    kvs: Vec<pb::KeyValue>,
    leases: Leases,
}

impl Import {
    pub(super) async fn copy_v3(&self, urls: &str, options: &Options) -> Result<()> {
        if self.remote.follow {
            return Err(Error::new(
                "--follow works only with --from, for v2 keys; to keep copying from a running etcd \
                 3, use `quoratectl move`",
            ));
        }
        let source = self.remote.credentials.options(urls, options);
        let source = Cluster::new("source", &source, advise).await?;
        let target = Cluster::new("target", options, advise).await?;
        let target_header = target.header(self.prefix()).await?;
        if source.header(self.prefix()).await?.cluster_id == target_header.cluster_id {
            return Err(Error::new(
                "--from-v3 and --endpoints name the same cluster",
            ));
        }
        errln!(
            "Note: users, roles, earlier revisions and etcd's v2 keys are not copied. Leases start \
             again with their full TTL."
        );
        let snapshot = self.read_v3(&source).await?;
        let Snapshot {
            revision,
            kvs,
            leases,
        } = &snapshot;
        if !self.allow_wider_access
            && let rules = policy::read(&source).await?
            && rules.restricts()
            && let client = Client::connect(&target.options).await?
            && let Some(access) = AccessCheck::new(rules, &client).await?
        {
            let keys = kvs.iter().map(|kv| &*kv.key);
            access.check(keys).map_err(note_nothing_changed)?;
        }
        let plan = Plan::new("Comparing", &target, self, &snapshot).await?;
        plan.check_leases()?;
        plan.check_sizes(&target).await?;
        self.check_conflicts(name_keys(&plan.conflicts))?;
        if self.dry_run {
            plan.print(options.is_json());
            return Ok(());
        }
        let copy = async {
            plan.apply(&target).await?;
            Plan::new("Verifying", &target, self, &snapshot)
                .await?
                .expect_done()
        };
        leases::keep_alive_during(&target, leases, copy).await?;

        match source.header(self.prefix()).await {
            Ok(latest) if latest.revision > *revision => {
                errln!(
                    "Warning: the source has changed since revision {revision}; later writes were \
                     not copied"
                );
                // The source's clients may have seen those revisions, so raise the target's too.
                plan::store(&target, latest.revision, Vec::new()).await?;
            }
            Ok(_) => {}
            Err(error) => errln!("Warning: cannot check for later writes: {error}"),
        }
        let (keys, leases) = (kvs.len(), leases.len());
        if options.is_json() {
            output::json(&json!({ "keys": keys, "leases": leases, "revision": revision }));
        } else {
            let keys = counted(keys, "key");
            let leases = counted(leases, "lease");
            outln!("Imported and verified {keys} and {leases} at revision {revision}");
        }
        Ok(())
    }

    async fn read_v3(&self, source: &Cluster) -> Result<Snapshot> {
        let mut kvs = Vec::new();
        let revision = source
            .scan("Reading", self.prefix(), |kv| kvs.push(kv))
            .await?;
        // Leases cannot be read at a revision, so they are read after the keys. In the other order,
        // a lease that ended in between would be granted again in the target, without its keys.
        let mut ids: BTreeSet<i64> = kvs.iter().map(|kv| kv.lease).collect();
        ids.remove(&0);
        if self.prefix().is_empty() {
            ids.extend(leases::list(source).await?);
        }
        let leases = leases::read(source, ids.iter()).await?;
        let expired = kvs.extract_if(.., |kv| kv.lease != 0 && !leases.contains_key(&kv.lease));
        if let Some(names) = name_keys(expired.map(|kv| kv.key)) {
            errln!("Warning: leaving out keys whose leases have just ended: {names}");
        }
        let keys = kvs.iter().map(|kv| &kv.key);
        if let Some(names) = name_keys(keys.filter(|key| key.len() > KEY_BYTES_MAX)) {
            return Err(Error::new(format!(
                "keys are limited to {KEY_BYTES_MAX} bytes; delete these in the source: {names}. \
                 Nothing was changed"
            )));
        }
        if kvs.is_empty() {
            let finding = format!(
                "the source has no v3 keys with prefix \"{}\"",
                self.prefix().escape_ascii()
            );
            if self.prune {
                return Err(Error::new(format!(
                    "{finding}, so --prune would delete all of them. Nothing was changed"
                )));
            }
            errln!("Warning: {finding}; --from copies v2 keys");
        }
        Ok(Snapshot {
            revision,
            kvs,
            leases,
        })
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "others need no advice")]
const fn advise(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::NoUser | ErrorKind::PermissionDenied => {
            "; --from-username must be able to read the source, and --username must be root \
             in the target"
        }
        ErrorKind::Compacted => {
            "; stop the clients that write or compact, and run the import again"
        }
        ErrorKind::TimedOut => "; raise --total-timeout",
        ErrorKind::TooLarge => "; raise quorate's --max-request-bytes to etcd's",
        ErrorKind::NotCapable => "; start all members, or upgrade the leader",
        ErrorKind::Unimplemented => {
            "; --from-v3 needs a client URL of etcd 3.3 or later, and --endpoints one of \
             quorate"
        }
        _ => "",
    }
}
