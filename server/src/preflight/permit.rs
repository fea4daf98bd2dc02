//! Finds and uses up the permit with which a configuration from `quoratectl init` bootstraps.
//!
//! `init` puts it beside the configuration file. It counts there only if this process can mark it
//! as used, which a service cannot. A permit in the data directory always counts, because it is
//! lost together with the data.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use quorate_core::start::Permit;
use quorate_util::files;
use rustix::fs::{Access, access};
use tracing::warn;

use crate::config::Settings;

/// A used permit is renamed, so that copying the original folder again does not renew it.
const USED_EXTENSION: &str = "used";

pub(super) fn find(settings: &Settings) -> Permit {
    if settings.data_dir.join(Permit::FILE).exists() || beside_configuration(settings).is_some() {
        Permit::Granted
    } else if settings.init_file.is_some() {
        Permit::Missing
    } else {
        Permit::Unneeded
    }
}

/// Call this once the member is initialized, and before it serves. Blocks.
pub(crate) fn use_up_permit(settings: &Settings) {
    let report = |result: io::Result<()>| {
        if let Err(error) = result
            && error.kind() != ErrorKind::NotFound
        {
            let file = Permit::FILE;
            warn!(%error, "delete the file {file}, or lost data could lead to an empty cluster");
        }
    };
    report(fs::remove_file(settings.data_dir.join(Permit::FILE)));
    if let Some(permit) = beside_configuration(settings) {
        report(files::rename(
            &permit,
            &permit.with_extension(USED_EXTENSION),
        ));
    }
}

fn beside_configuration(settings: &Settings) -> Option<PathBuf> {
    let permit = settings.init_file.as_ref()?.with_file_name(Permit::FILE);
    let is_unused = permit.exists() && !permit.with_extension(USED_EXTENSION).exists();
    let is_writable = access(permit.with_file_name("."), Access::WRITE_OK).is_ok();
    (is_unused && is_writable).then_some(permit)
}
