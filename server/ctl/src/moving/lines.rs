//! A connection on which each message is a line of JSON.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};

use crate::error::{Error, Result};
use crate::output::to_json;

const MESSAGE_BYTES_MAX: u64 = 1 << 20;

pub(super) struct Lines<S>(BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Lines<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    pub(super) async fn read<T: DeserializeOwned>(&mut self) -> Result<T> {
        let (mut limited, mut line) = ((&mut self.0).take(MESSAGE_BYTES_MAX), String::new());
        if limited.read_line(&mut line).await? == 0 {
            return Err(Error::new("the connection was closed"));
        }
        serde_json::from_str(&line).map_err(Error::new)
    }

    pub(super) async fn write(&mut self, message: &impl Serialize) -> Result<()> {
        let line = to_json(message) + "\n";
        self.0.write_all(line.as_bytes()).await?;
        Ok(self.0.flush().await?)
    }
}
