//! Fits the number of client connections to the open file limit.

use quorate_util::files::raise_limit;
use tracing::warn;

use super::ServeError;
use crate::config::Settings;

/// Raises the open file limit to its maximum, and returns how many client connections it allows, up
/// to `connections_max`. Fails if the limit is too low for the member itself, which must not run
/// out during a write.
pub(crate) fn room_for_connections(settings: &Settings) -> Result<usize, ServeError> {
    let files = raise_limit();
    let may_be_proxy = settings.proxy.is_wanted
        || settings.cluster.falls_back_to_proxy()
            && !quorate_runtime::internal::is_initialized(&settings.data_dir);
    // A proxy may need an upstream connection for each client connection.
    let files_per_client = if may_be_proxy { 2 } else { 1 };
    let (available, wanted) = (
        connections(files)? / files_per_client,
        settings.connections_max,
    );
    if available < wanted {
        warn!(
            files,
            connections = available,
            "the open file limit reduces --max-connections; raise ulimit -n"
        );
    }
    Ok(available.min(wanted))
}

fn connections(files: usize) -> Result<usize, ServeError> {
    /// Descriptors set aside for the WAL, the tables and history.
    const OTHER_FILES: usize = 512;
    const FILES_MIN: usize = 256;

    if files < FILES_MIN {
        return Err(ServeError::Files {
            files,
            least: FILES_MIN,
        });
    }
    Ok(files - OTHER_FILES.min(files / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_member_reserves_file_descriptors() {
        for (files, expected) in [(256, 128), (1024, 512), (20_000, 19_488)] {
            assert_eq!(connections(files).ok(), Some(expected), "{files}");
        }
        let error = connections(255).expect_err("too few").to_string();
        assert!(error.contains("ulimit -n"), "{error}");
    }
}
