//! `export`: writes a subtree as JSON.

use std::io::{self, BufWriter};
use std::path::PathBuf;

use clap::Args;
use quorate::backup::tree;
use quorate_core::store::Path;

use crate::atomic_file::{AtomicFile, in_file};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::errln;
use crate::policy::{Policy, cluster_id};
use crate::subtree::{self, Complete, parse_key};

#[derive(Args)]
pub(crate) struct Export {
    /// The directory or key to export
    #[arg(default_value = "/", value_parser = parse_key)]
    key: Path,
    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    to_file: Option<PathBuf>,
    /// A hidden path to include; needed only with etcd or without the root role (repeatable)
    #[arg(long, value_name = "PATH", value_parser = parse_key)]
    hidden: Vec<Path>,
}

impl Export {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let client = Client::connect(options).await?;
        let roots = [vec![self.key.clone()], self.hidden].concat();
        let (nodes, policy) = match subtree::read_complete(&client, &roots).await? {
            Some(Complete {
                nodes,
                v3_only,
                auth,
                ..
            }) => {
                if v3_only > 0 {
                    errln!(
                        "Warning: omitting {v3_only} keys that only the v3 API can see; \
                         `quoratectl snapshot save` includes them"
                    );
                }
                (nodes, Policy::new(&auth).with_transport(options).await?)
            }
            None => {
                errln!(
                    "Warning: the server allows only a listing, which omits hidden keys (name \
                     them with --hidden) and v3-only keys, and replaces bytes that are not UTF-8"
                );
                let (nodes, _) = subtree::list(&client, &roots).await?;
                (nodes, Policy::read(&client, &roots).await?)
            }
        };
        if !self.key.is_root() && !nodes.contains_key(&self.key) {
            return Err(Error::new(format!("{} does not exist", self.key)));
        }
        let protection = policy.to_protection(cluster_id(&client).await?);
        let protection = protection.as_ref();
        let Some(path) = self.to_file else {
            return Ok(tree::write_protected(
                &nodes,
                protection,
                BufWriter::new(io::stdout().lock()),
            )?);
        };
        let file = AtomicFile::create(&path)?;
        tree::write_protected(&nodes, protection, BufWriter::new(&file.temporary))
            .map_err(in_file(&path))?;
        file.commit()
    }
}
