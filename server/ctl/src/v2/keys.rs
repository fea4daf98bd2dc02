//! etcdctl's commands for keys and directories.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Args, Subcommand};
use http::Method;
use quorate_client::v3::KeyRange;

use crate::client::{Client, Request};
use crate::error::{Error, Result, required};
use crate::event::{Event, Node};
use crate::input;
use crate::options::{Format, Options};
use crate::output::{self, outln};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Print the value of a key
    Get {
        #[command(flatten)]
        key: Key,
        #[command(flatten)]
        read: Read,
    },
    /// Set the value of a key
    Set {
        #[command(flatten)]
        write: Write,
        /// Only if the key has this value
        #[arg(long, value_name = "VALUE")]
        swap_with_value: Option<String>,
        /// Only if the key was last modified at this index
        #[arg(long, value_name = "INDEX")]
        swap_with_index: Option<u64>,
    },
    /// Create a key that does not exist yet
    Mk {
        #[command(flatten)]
        write: Write,
        /// Create an in-order key in the directory KEY
        #[arg(long)]
        in_order: bool,
    },
    /// Change the value of an existing key
    Update(Write),
    /// Remove a key or directory
    Rm {
        #[command(flatten)]
        key: Key,
        /// Also remove an empty directory
        #[arg(long)]
        dir: bool,
        /// Also remove a directory and everything in it
        #[arg(long, short)]
        recursive: bool,
        /// Only if the key has this value
        #[arg(long, value_name = "VALUE")]
        with_value: Option<String>,
        /// Only if the key was last modified at this index
        #[arg(long, value_name = "INDEX")]
        with_index: Option<u64>,
    },
    /// List a directory
    Ls {
        #[command(flatten)]
        key: Key,
        #[command(flatten)]
        read: Read,
        /// Include subdirectories
        #[arg(long, short)]
        recursive: bool,
        /// Append a slash to directories
        #[arg(long, short = 'p')]
        slash: bool,
    },
    /// Create a directory that does not exist yet
    Mkdir(Directory),
    /// Create a directory, replacing a key of that name
    Setdir(Directory),
    /// Change the TTL of an existing directory
    Updatedir(Directory),
    /// Remove an empty directory or a key
    Rmdir(Key),
}

#[derive(Args)]
pub(crate) struct Key {
    /// Path of the key or directory
    key: Option<String>,
}

#[derive(Args)]
pub(crate) struct Read {
    /// Sort the result by key
    #[arg(long)]
    sort: bool,
    /// Require a linearizable read, which is already quorate's default
    #[arg(long, short)]
    quorum: bool,
    /// Read the member's local state, which may be stale but needs no quorum
    #[arg(long, conflicts_with = "quorum")]
    local: bool,
}

#[derive(Args)]
pub(crate) struct Write {
    /// Path of the key
    key: Option<String>,
    /// The value [default: standard input]
    #[arg(allow_hyphen_values = true)]
    value: Option<OsString>,
    /// Time to live in seconds; 0 means none
    #[arg(long, default_value_t = 0)]
    ttl: i64,
}

#[derive(Args)]
pub(crate) struct Directory {
    #[command(flatten)]
    key: Key,
    /// Time to live in seconds; 0 means none
    #[arg(long, default_value_t = 0)]
    ttl: i64,
}

impl Command {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let client = Client::connect(options).await?;
        let event = client.keys(self.request()?).await?;
        if matches!(self, Self::Get { .. }) && event.node.dir {
            return Err(Error::plain(format!("{}: is a directory", event.node.key)));
        }
        if let Self::Ls { slash, .. } = self
            && options.output == Format::Simple
        {
            if !event.node.dir {
                outln!("{}", event.node.key);
            }
            let has_replacement = list(&event.node, slash);
            if has_replacement {
                event.warn_if_lossy();
            }
        } else if matches!(self, Self::Get { .. })
            && options.output == Format::Simple
            && let Some(value) = exact_value(&client, &event).await
        {
            output::raw(&[&value[..], b"\n"].concat());
        } else {
            event.warn_if_lossy();
            event.print(options.output);
        }
        Ok(())
    }

    fn request(&self) -> Result<Request> {
        Ok(match self {
            Self::Get { key, read } => read.request(key.path()?),
            Self::Ls {
                key,
                read,
                recursive,
                ..
            } => read
                .request(key.path().unwrap_or("/"))
                .query_if_set("recursive", *recursive),
            Self::Set {
                write,
                swap_with_value,
                swap_with_index,
            } => conditional(
                write.request(Method::PUT)?,
                swap_with_value.as_deref(),
                *swap_with_index,
            ),
            Self::Mk {
                write,
                in_order: true,
            } => write.request(Method::POST)?,
            Self::Mk { write, .. } => write.request(Method::PUT)?.query("prevExist", false),
            Self::Update(write) => write.request(Method::PUT)?.query("prevExist", true),
            Self::Mkdir(directory) => directory.request()?.query("prevExist", false),
            Self::Setdir(directory) => directory.request()?,
            Self::Updatedir(directory) => directory.request()?.query("prevExist", true),
            Self::Rmdir(key) => Request::key(Method::DELETE, key.path()?).query("dir", true),
            Self::Rm {
                key,
                dir,
                recursive,
                with_value,
                with_index,
            } => {
                let request = Request::key(Method::DELETE, key.path()?)
                    .query_if_set("dir", *dir)
                    .query_if_set("recursive", *recursive);
                conditional(request, with_value.as_deref(), *with_index)
            }
        })
    }
}

impl Key {
    pub(crate) fn path(&self) -> Result<&str> {
        required(self.key.as_deref(), "key required")
    }
}

impl Read {
    fn request(&self, key: &str) -> Request {
        let request = Request::key(Method::GET, key).query_if_set("sorted", self.sort);
        if self.quorum || self.local {
            request.query("quorum", self.quorum)
        } else {
            request
        }
    }
}

impl Write {
    fn request(&self, method: Method) -> Result<Request> {
        let key = required(self.key.as_deref(), "key required")?;
        let request = Request::key(method, key).query_if_set("ttl", self.ttl.max(0));
        if let Some(value) = &self.value {
            return Ok(request.form("value", value.as_encoded_bytes()));
        }
        let value = input::value(input::REQUEST_BYTES_MAX)?;
        if value.is_empty() {
            return Err(Error::new("value required"));
        }
        Ok(request.form("value", value))
    }
}

impl Directory {
    fn request(&self) -> Result<Request> {
        let request = Request::key(Method::PUT, self.key.path()?);
        Ok(request
            .query("dir", true)
            .query_if_set("ttl", self.ttl.max(0)))
    }
}

fn conditional(request: Request, value: Option<&str>, index: Option<u64>) -> Request {
    request
        .query_if_set("prevValue", value.unwrap_or_default())
        .query_if_set("prevIndex", index.unwrap_or_default())
}

/// Rereads a non-UTF-8 value through v3. `None` if the user may not, or if it has changed since.
async fn exact_value(client: &Client, event: &Event) -> Option<Bytes> {
    if !event.is_lossy || !client.is_quorate() {
        return None;
    }
    let v3 = client.options().v3_client().await.ok()?;
    let request = KeyRange::single(event.node.key.as_bytes()).request();
    let value = v3
        .without_retries()
        .call(request)
        .await
        .ok()?
        .kvs
        .pop()?
        .value;
    let mut as_in_v2 = String::new();
    for chunk in value.utf8_chunks() {
        as_in_v2 += chunk.valid();
        as_in_v2.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    (as_in_v2 == event.node.value).then_some(value)
}

/// Prints the keys below a directory, and returns whether any contains U+FFFD.
fn list(directory: &Node, slash: bool) -> bool {
    let mut has_replacement = directory.key.contains(char::REPLACEMENT_CHARACTER);
    for node in directory.children() {
        outln!("{}{}", node.key, if slash && node.dir { "/" } else { "" });
        has_replacement |= list(node, slash);
    }
    has_replacement
}
