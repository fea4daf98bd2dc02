//! The flags that say how to reach and read a continuous backup.

use std::fs::File;
use std::path::PathBuf;

use clap::Args;
use quorate_backup::archive::{self, Location, Point};

use crate::error::{Error, Result};
use crate::history::neighbors;
use crate::history::resolve::advice_for_unix_time;
use crate::output::{self, errln, printable};

#[derive(Args)]
pub(crate) struct S3Options {
    /// The URL of an S3-compatible store [default: AWS_ENDPOINT_URL, or else Amazon S3]
    #[arg(long, value_name = "URL")]
    pub(crate) s3_endpoint: Option<String>,
    /// CA bundle for verifying the store [default: SSL_CERT_FILE, or else the system's]
    #[arg(long, value_name = "FILE")]
    s3_ca_file: Option<PathBuf>,
}

impl S3Options {
    pub(crate) const fn is_given(&self) -> bool {
        self.s3_endpoint.is_some() || self.s3_ca_file.is_some()
    }

    pub(crate) fn location(&self, url: &str) -> Location {
        Location {
            url: url.to_owned(),
            s3_endpoint: self.s3_endpoint.clone(),
            s3_ca_file: self.s3_ca_file.clone(),
            on_wait: Some(|notice| match tracing::enabled!(tracing::Level::WARN) {
                true => tracing::warn!("{notice}"),
                false => output::warn_all([notice]),
            }),
            ..Location::default()
        }
    }
}

#[derive(Args)]
pub(crate) struct ReadOptions {
    /// The age private key of an encrypted continuous backup
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// A timeline or a cluster ID, if the continuous backup holds several
    #[arg(long, value_name = "NAME")]
    pub(crate) timeline: Option<String>,
    #[command(flatten)]
    s3: S3Options,
}

impl ReadOptions {
    pub(crate) fn location(&self, url: &str) -> Location {
        let mut location = self.s3.location(url);
        location.identity_file.clone_from(&self.identity);
        location
    }

    /// Writes the state at `point` to `output` as a backup file, and reports which state that is.
    pub(crate) async fn extract(&self, url: &str, point: Point, output: File) -> Result<()> {
        output::warn_all(self.extract_state(url, point, output).await?.users_warning);
        Ok(())
    }

    /// Like [`Self::extract`], but without the warning that a full backup's users and leases may be
    /// newer than `point`. The caller uses only the keys, which are exact.
    pub(crate) async fn extract_keys(&self, url: &str, point: Point, output: File) -> Result<()> {
        self.extract_state(url, point, output).await.map(drop)
    }

    async fn extract_state(
        &self,
        url: &str,
        point: Point,
        output: File,
    ) -> Result<archive::Restored> {
        let location = self.location(url);
        let restored = archive::state_at(&location, self.timeline.clone(), point, output).await;
        if let (Err(archive::Error::Unreachable(reason)), Point::Revision(revision)) =
            (&restored, point)
            && let Some(advice) = advice_for_unix_time(revision)
        {
            return Err(Error::new(format!("{}; {advice}", printable(reason))));
        }
        let restored = restored?;
        output::warn_all(&restored.warnings);
        errln!("Found {}", restored.mark.describe());
        if let Point::Time(_) = point {
            neighbors::print_restored(&restored);
        }
        Ok(restored)
    }
}

impl From<archive::Error> for Error {
    fn from(error: archive::Error) -> Self {
        // The message may quote a response of the object store, so escape control characters.
        Self::new(printable(&error.to_string()))
    }
}
