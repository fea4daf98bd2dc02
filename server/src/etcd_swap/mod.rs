//! Implements a swap, in which `--import-etcd-data` converts etcd's data directory at startup.
//!
//! The result is a restored data directory in the subdirectory `quorate`, which appears by a rename
//! once it is complete. etcd's own files, in `member`, are only read.
//!
//! | File | Job |
//! |---|---|
//! | `startup`, `receipt` | Find etcd's data, and notice when it has changed |
//! | `convert` | Write the converted directory, from etcd's files or from another member |
//! | `agreement`, `exchange` | Choose whose data the cluster starts with; the I/O for that |
//! | `passwords` | Make the members' password hashes identical once the cluster runs |

mod agreement;
mod convert;
mod exchange;
mod passwords;
mod receipt;
mod startup;

use std::path::PathBuf;

use quorate_backup::etcd::CONVERTED;
use quorate_runtime::DirectoryState;
use tracing::{info, warn};

use crate::config::{Settings, UsageError};
use convert::Converter;
use exchange::Outcome;
pub(crate) use passwords::share_passwords;
use receipt::Fingerprint;
pub(crate) use startup::PendingReceipt;
use startup::Task;

pub(crate) struct Swap {
    etcd_dir: PathBuf,
    task: Task,
    etcd_data: Option<Fingerprint>,
}

/// Returns a [`Swap`] if the member is to run in a subdirectory of etcd's data directory, and the
/// receipt to write after startup. Changes nothing. `state` is that of `--data-dir`. Fails if
/// starting would ignore etcd's data, or convert it a second time.
pub(crate) fn inspect(
    settings: &Settings,
    state: &DirectoryState,
) -> Result<(Option<Swap>, PendingReceipt), UsageError> {
    let (task, receipt) = startup::inspect(settings, state)?;
    let swap = task.map(|(etcd_dir, task)| Swap {
        etcd_dir,
        task,
        etcd_data: receipt.etcd_data(),
    });
    Ok((swap, receipt))
}

impl Swap {
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.etcd_dir.join(CONVERTED)
    }

    /// Converts etcd's data and agrees with the other members on whose data to use, unless that is
    /// done. Returns `false` if the member must join a running cluster as a new member instead.
    pub(crate) async fn prepare(self, settings: &Settings) -> Result<bool, UsageError> {
        let name = self.etcd_dir.display().to_string();
        let failed = |error| {
            UsageError::new(format!(
                "cannot convert {name}: {error}. etcd's files were not changed"
            ))
        };
        let converter = || Converter::lock(&self.etcd_dir, self.etcd_data.clone(), settings);
        let outcome = match self.task {
            Task::Open => Outcome::Agreed,
            Task::Join => Outcome::Join,
            Task::Convert | Task::Agree => {
                let converter = converter().map_err(failed)?;
                let converted = match converter.load().filter(|_| self.task == Task::Agree) {
                    Some(converted) => converted,
                    None => {
                        info!(directory = name, "converting etcd's data");
                        converter.convert().await.map_err(failed)?
                    }
                };
                if settings.force_new_cluster {
                    Outcome::Agreed
                } else {
                    let agreed = exchange::agree(&converter, converted, settings).await;
                    agreed.map_err(failed)?
                }
            }
        };
        if outcome == Outcome::Join {
            warn!(
                directory = name,
                "etcd's data is outdated, since its cluster has moved to quorate; joining as a \
                 new member instead of converting it"
            );
            // Joining relies on the flags that list the initial members, so validate them.
            settings.cluster.check_founders()?;
        }
        Ok(outcome == Outcome::Agreed)
    }
}
