//! `watch` and `exec-watch` through the v2 API: print each change, or run a command for it.

use std::process::Stdio;

use clap::Args;
use tokio::process::Command;

use super::keys::Key;
use super::watcher::Watcher;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::{errln, outln};
use crate::signals;

#[derive(Args)]
pub(crate) struct Watch {
    #[command(flatten)]
    key: Key,
    /// Keep watching until interrupted
    #[arg(long, short)]
    forever: bool,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Args)]
pub(crate) struct ExecWatch {
    /// Path of the key or directory
    #[arg(value_name = "KEY")]
    words: Vec<String>,
    /// The command, which finds the change in the ETCD_WATCH_* variables
    #[arg(last = true)]
    command: Vec<String>,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Args)]
struct Scope {
    /// Start with the first change after this index; 0 means now
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    after_index: u64,
    /// Also watch everything below the key
    #[arg(long, short)]
    recursive: bool,
}

impl Scope {
    async fn watch(&self, key: &str, options: &Options) -> Result<Watcher> {
        let client = Client::connect(options).await?;
        // Interrupting a watch counts as success, even while it is blocked on a full pipe.
        let mut interrupts = signals::interrupts()?;
        tokio::spawn(async move {
            if interrupts.recv().await.is_some() {
                std::process::exit(0);
            }
        });
        let since = (self.after_index > 0).then(|| self.after_index.saturating_add(1));
        Ok(Watcher::new(&client, key, self.recursive, since))
    }
}

impl Watch {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let mut watcher = self.scope.watch(self.key.path()?, options).await?;
        loop {
            let event = watcher.next().await?;
            if !options.json {
                if event.node.dir {
                    continue;
                }
                if self.scope.recursive {
                    outln!("[{}] {}", event.action, event.node.key);
                }
            }
            event.warn_if_lossy();
            event.print(options.output);
            if !self.forever {
                return Ok(());
            }
        }
    }
}

impl ExecWatch {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let (key, program, arguments) = match (&*self.words, &*self.command) {
            ([key], [program, arguments @ ..]) => (key, program, arguments),
            ([key, program, arguments @ ..], []) => (key, program, arguments),
            // etcdctl also accepts `-- COMMAND... KEY`.
            ([], [program, arguments @ .., key]) => (key, program, arguments),
            _ => return Err(Error::new("key and command to exec required")),
        };
        let mut watcher = self.scope.watch(key, options).await?;
        loop {
            let event = watcher.next().await?;
            let node = &event.node;
            if node.dir {
                errln!("Ignored dir {} change", node.key);
                continue;
            }
            event.warn_if_lossy();
            Command::new(program)
                .args(arguments)
                .env("ETCD_WATCH_ACTION", &event.action)
                .env("ETCD_WATCH_MODIFIED_INDEX", node.modified_index.to_string())
                .env("ETCD_WATCH_KEY", &node.key)
                .env("ETCD_WATCH_VALUE", &node.value)
                .stdin(Stdio::null())
                .status()
                .await
                .map_err(|error| {
                    let index = node.modified_index;
                    Error::new(format!("cannot run {program} for index {index}: {error}"))
                })?;
        }
    }
}
