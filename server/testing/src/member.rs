//! Starts a member on the current runtime, in a temporary directory and on free ports.

use std::ffi::OsString;
use std::path::Path;

use quorate::config::{self, Invocation, Settings};
use quorate::server::Server;
use quorate::telemetry::logging::LogLevel;
use tempfile::TempDir;

use crate::error::{Cause, Error};

/// The caller's flags follow these, and so override them.
const DEFAULT_FLAGS: [&str; 4] = [
    "--listen-client-urls=http://127.0.0.1:0",
    "--listen-peer-urls=http://127.0.0.1:0",
    // Keep these small, because both are allocated in full at startup.
    "--wal-segment-bytes=4MiB",
    "--disk-reserve-bytes=0",
];

/// A started member that the caller has to run. Any release may change this type.
#[derive(Debug)]
pub struct Member {
    /// The server, with its listeners.
    pub server: Server,
    /// The data directory.
    pub directory: TempDir,
    /// The URL of the first TCP listener for clients.
    pub endpoint: String,
}

impl Member {
    /// Starts a member with the flags of the `quorate` program.
    ///
    /// # Errors
    ///
    /// A flag is invalid, or the member fails to start.
    pub async fn start(flags: Vec<OsString>) -> Result<Self, Error> {
        let directory = temporary_directory()?;
        let (server, endpoint) = start_in(directory.path(), flags).await?;
        Ok(Self {
            server,
            directory,
            endpoint,
        })
    }
}

pub(crate) fn temporary_directory() -> Result<TempDir, Cause> {
    TempDir::with_prefix("quorate-test-")
        .map_err(|error| Cause::System("create a temporary directory", error))
}

/// Returns the server, and the URL of its first TCP listener for clients.
pub(crate) async fn start_in(
    data_dir: &Path,
    flags: Vec<OsString>,
) -> Result<(Server, String), Error> {
    let settings = settings(data_dir, flags)?;
    let listener = (settings.listen.iter())
        .find(|listener| listener.socket_path().is_none())
        .ok_or(Cause::Unsupported(
            "only Unix sockets; add http://127.0.0.1:0 to --listen-client-urls",
        ))?;
    let scheme = if listener.is_https() { "https" } else { "http" };
    let server = Server::start(&settings, LogLevel::fixed())
        .await
        .map_err(Cause::Start)?;
    let endpoint = format!("{scheme}://{}", server.addresses()[0]);
    Ok((server, endpoint))
}

fn settings(data_dir: &Path, flags: Vec<OsString>) -> Result<Settings, Cause> {
    let mut arguments = Vec::from(DEFAULT_FLAGS.map(OsString::from));
    arguments.extend(["--data-dir".into(), data_dir.into()]);
    arguments.extend(flags);
    let Invocation::Serve(mut settings) = config::parse(arguments, []).map_err(Cause::Flags)?
    else {
        return Err(Cause::Unsupported("--help or --version; remove the flag"));
    };
    if settings.data_dir != data_dir {
        return Err(Cause::Unsupported(
            "--data-dir, because it has a temporary directory; remove the flag",
        ));
    }
    // Clients that discover their endpoints need the port that the kernel assigns.
    (settings.advertise_client_urls).retain(|url| !url.ends_with(":0"));
    settings.ignore_sighup();
    Ok(*settings)
}
