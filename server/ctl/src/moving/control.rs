//! The socket on which `move run` takes commands.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::findings::Findings;
use super::lines::Lines;
use super::plan::Side;
use super::state::Directory;
use crate::atomic_file::in_file;
use crate::error::{Error, Result};
use crate::options::Options;
use crate::output::errln;

const SOCKET: &str = "socket";

/// The limit for the first message of either side.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct StateDir {
    /// The directory of `move run`
    #[arg(long = "state-dir", value_name = "DIR", default_value = "quorate-move")]
    pub(super) path: PathBuf,
}

#[derive(Deserialize, Serialize)]
pub(super) enum Request {
    Status,
    Switch { to: Side, force: bool },
    Fence,
    Finish { force: bool },
}

#[derive(Deserialize, Serialize)]
enum Message {
    Accepted,
    Note(String),
    Done(Findings),
    Failed(String),
}

pub(super) struct Connection(Lines<UnixStream>);

impl StateDir {
    pub(super) async fn send(&self, request: Request, options: &Options) -> Result<()> {
        let stream = UnixStream::connect(self.path.join(SOCKET)).await;
        let mut connection = Lines::new(stream.map_err(|error| {
            in_file(&self.path)(format!(
                "cannot reach `move run` ({error}); start it, or pass its --state-dir"
            ))
        })?);
        connection.write(&request).await?;
        let accepted = timeout(GREETING_TIMEOUT, connection.read()).await;
        let mut message = accepted.map_err(|_| Error::new("`move run` does not respond"))?;
        loop {
            match message {
                Ok(Message::Accepted) => {}
                Ok(Message::Note(text)) => errln!("{text}"),
                Ok(Message::Done(findings)) => return findings.conclude(options),
                Ok(Message::Failed(text)) => return Err(Error::new(text)),
                Err(_) => {
                    return Err(Error::new(
                        "`move run` has stopped; start it again at once, which finishes or undoes \
                         a switch, and repeat this command",
                    ));
                }
            }
            message = connection.read().await;
        }
    }
}

/// The directory's lock shows that an existing socket is unused.
pub(super) fn listen(directory: &Directory) -> Result<UnixListener> {
    let path = directory.path.join(SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(in_file(&path)(error)),
        Ok(()) | Err(_) => {}
    }
    let listener = UnixListener::bind(&path).map_err(|error| {
        match error.kind() == ErrorKind::InvalidInput {
            true => in_file(&path)("too long for a socket; use a relative path"),
            false => in_file(&path)(error),
        }
    })?;
    fs::set_permissions(&path, Permissions::from_mode(0o600)).map_err(in_file(&path))?;
    Ok(listener)
}

impl Connection {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(Lines::new(stream))
    }

    pub(super) async fn accept(&mut self) -> Result<Request> {
        let request = timeout(GREETING_TIMEOUT, self.0.read())
            .await
            .map_err(Error::new)??;
        self.0.write(&Message::Accepted).await?;
        Ok(request)
    }

    pub(super) async fn say(&mut self, text: &str) -> Result<()> {
        self.0.write(&Message::Note(text.to_owned())).await
    }

    pub(super) async fn respond(mut self, result: Result<Findings>) {
        let message = result.map_or_else(|it| Message::Failed(it.to_string()), Message::Done);
        // The command may have been canceled.
        let _ = self.0.write(&message).await;
    }
}
