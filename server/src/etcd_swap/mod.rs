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

use std::path::{Path, PathBuf};

use quorate_backup::etcd::CONVERTED;
use quorate_core::start::Decision;
use tracing::{info, warn};

use crate::config::{Settings, UsageError};
use convert::Converter;
use exchange::Outcome;
pub(crate) use passwords::share_passwords;
pub(crate) use startup::{Found, inspect};

impl Found {
    /// The member's data directory, if that is inside etcd's.
    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        Some(self.host.as_ref()?.join(CONVERTED))
    }

    /// Carries out a decision to convert etcd's data, and agrees with the other members on whose
    /// data to use. The data directory is then restored or, if their cluster already runs, empty.
    pub(crate) async fn convert(
        &self,
        decision: Decision,
        settings: &Settings,
    ) -> Result<(), UsageError> {
        let etcd_dir: &Path = self.host.as_ref().expect("only a host is converted");
        let name = etcd_dir.display().to_string();
        let failed = |error| {
            UsageError::new(format!(
                "cannot convert {name}: {error}. etcd's files were not changed"
            ))
        };
        let converter =
            Converter::lock(etcd_dir, self.receipt.etcd_data(), settings).map_err(failed)?;
        let converted = match converter.load() {
            Some(converted) if decision == Decision::FinishConversion => converted,
            Some(_) | None => {
                info!(directory = name, "converting etcd's data");
                converter.convert().await.map_err(failed)?
            }
        };
        if settings.force_new_cluster {
            return Ok(());
        }
        let outcome = exchange::agree(&converter, converted, settings).await;
        if outcome.map_err(failed)? == Outcome::Join {
            // Joining relies on the flags that list the initial members, so validate them.
            settings.cluster.check_initial_members()?;
        }
        Ok(())
    }

    /// Says why a member that joins leaves etcd's data alone, if there is any.
    pub(crate) fn warn_of_join(&self) {
        if let Some(etcd_dir) = &self.host {
            warn!(
                directory = %etcd_dir.display(),
                "etcd's data is outdated, since its cluster has moved to quorate; joining as a \
                 new member instead of converting it"
            );
        }
    }
}
