//! Streams a backup from a member into a blocking reader.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http_body_util::BodyExt as _;
use quorate_backup::format;
use quorate_client::ResponseBody;
use quorate_client::headers::AGE_MS;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::client::{Client, Request};
use crate::error::{Error, Result};

/// A backup may take any time as long as data keeps arriving.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Download {
    /// The age of the state, if no quorum has confirmed it.
    pub(super) age: Option<Duration>,
    body: ResponseBody,
    unread: Bytes,
    /// Receives every byte that is read.
    pub(super) copy: Option<File>,
}

pub(crate) async fn start(client: &Client) -> Result<Download> {
    open(client, Request::get("/admin/backup")).await
}

/// Like [`start`], but accepts the state of a member that has no quorum.
pub(super) async fn start_stale(client: &Client) -> Result<Download> {
    let request = Request::get("/admin/backup").query("quorum", false);
    open(client, request.timeout(IDLE_TIMEOUT)).await
}

async fn open(client: &Client, request: Request) -> Result<Download> {
    match client.open(request).await {
        Ok(response) => Ok(Download {
            age: (response.headers().get(AGE_MS))
                .and_then(|age| age.to_str().ok()?.parse().ok())
                .map(Duration::from_millis),
            ..Download::new(response.into_body())
        }),
        Err(error) if error.is_transient() => Err(error),
        Err(error) => Err(Error::new(format!(
            "the server refused the backup: {error}. It must be a current quorate (from etcd, \
             use `snapshot save --format etcd`), and with authentication enabled, --username \
             must have the root role"
        ))),
    }
}

impl Download {
    pub(crate) const fn new(body: ResponseBody) -> Self {
        Self {
            age: None,
            body,
            unread: Bytes::new(),
            copy: None,
        }
    }

    pub(crate) async fn process<T: Send + 'static>(
        self,
        consume: impl FnOnce(Self) -> std::result::Result<T, format::Error> + Send + 'static,
    ) -> Result<T> {
        let result = spawn_blocking(|| consume(self)).await.map_err(Error::new)?;
        result.map_err(Error::new)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let Some(frame) =
                Handle::current().block_on(timeout(IDLE_TIMEOUT, self.body.frame()))?
            else {
                return Ok(0);
            };
            self.unread = frame
                .map_err(io::Error::other)?
                .into_data()
                .unwrap_or_default();
            if let Some(file) = &mut self.copy {
                file.write_all(&self.unread)?;
            }
        }
        (&mut self.unread).reader().read(buffer)
    }
}
