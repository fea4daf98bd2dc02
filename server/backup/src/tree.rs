//! Writes and parses a subtree of keys as JSON. Two forms are read: an export, which `quoratectl
//! export` writes, and a listing, which is the response to a recursive v2 `GET`.
//!
//! An export has the v2 keys and directories in `nodes`, and the keys that must be written through
//! v3 in `keys`.

use std::collections::BTreeMap;
use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_core::store::backup::INDEX_MAX;
use quorate_core::store::v3::KEY_BYTES_MAX;
use quorate_core::store::{Path, Role, Value};
use quorate_util::encoding;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::json;

/// Keys and directories by path, without the root. A parent sorts before its children.
pub type Tree = BTreeMap<Path, Entry>;

/// v3 keys, which may be any bytes. Every entry has a value.
pub type Keys = BTreeMap<Vec<u8>, Entry>;

/// The contents of an export.
#[derive(Debug)]
pub struct Export {
    /// The keys and directories as v2 sees them.
    pub nodes: Tree,
    /// The keys that must be written through v3.
    pub keys: Keys,
    /// How the keys were protected.
    pub protection: Option<Protection>,
}

/// A key or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// `None` for a directory.
    pub value: Option<Value>,
    /// The remaining TTL in seconds.
    pub ttl: Option<u64>,
}

/// How the cluster that an export came from restricted guests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Protection {
    /// The cluster's ID in hexadecimal.
    pub cluster_id: String,
    /// Whether it required a client certificate.
    pub client_certificate: bool,
    /// The permissions of guests, or `None` if they could read and write every key.
    pub guest: Option<Role>,
}

/// The top level of a file. An export has `nodes`, and a listing has `action` and `node`. etcdctl
/// adds `prevNode`. The values of `action` and `prevNode` are ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a \"nodes\" list")]
struct Document {
    #[serde(rename = "action")]
    _action: Option<String>,
    #[serde(rename = "prevNode")]
    _previous: Option<IgnoredAny>,
    node: Option<Node>,
    nodes: Option<Vec<Node>>,
    keys: Option<Vec<Node>>,
    protection: Option<Protection>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
#[serde(expecting = "an object with \"key\" and either \"value\" or \"dir\"")]
struct Node {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dir: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<serde_json::Value>,
    #[serde(skip_serializing)]
    nodes: Option<Vec<Self>>,
    #[serde(skip_serializing)]
    expiration: Option<String>,
    #[serde(skip_serializing, rename = "createdIndex")]
    _created: IgnoredAny,
    #[serde(skip_serializing, rename = "modifiedIndex")]
    _modified: IgnoredAny,
}

/// Writes an export with one node or key on each line, so that two exports can be diffed.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    keys: u64,
}

impl<W: Write> Writer<W> {
    /// Starts an export with the nodes of `tree`.
    pub fn new(tree: &Tree, mut out: W) -> io::Result<Self> {
        out.write_all(b"{\"nodes\": [")?;
        for (position, (path, entry)) in tree.iter().enumerate() {
            write!(out, "{}\n  ", if position == 0 { "" } else { "," })?;
            serde_json::to_writer(&mut out, &to_json(path, entry))?;
        }
        Ok(Self { out, keys: 0 })
    }

    /// Adds a v3 key. An export without any has no `keys` field, so older versions can read it.
    pub fn key(&mut self, key: &[u8], entry: &Entry) -> io::Result<()> {
        let separator = if self.keys == 0 {
            "\n],\n\"keys\": ["
        } else {
            ","
        };
        self.keys += 1;
        write!(self.out, "{separator}\n  ")?;
        Ok(serde_json::to_writer(&mut self.out, &to_json(key, entry))?)
    }

    /// Ends the export, and records how the keys were protected.
    pub fn finish(mut self, protection: Option<&Protection>) -> io::Result<()> {
        self.out.write_all(b"\n]")?;
        if let Some(protection) = protection {
            self.out.write_all(b",\n\"protection\": ")?;
            serde_json::to_writer(&mut self.out, protection)?;
        }
        self.out.write_all(b"}\n")?;
        self.out.flush()
    }
}

/// A key or directory as an export spells it, with base64 for bytes that are not UTF-8.
#[must_use]
pub fn to_json(key: &[u8], entry: &Entry) -> impl Serialize + use<> {
    let text_or_base64 = |bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    };
    let (key, key_base64) = text_or_base64(key);
    let value = entry.value.as_deref().map(text_or_base64);
    let (value, value_base64) = value.unwrap_or_default();
    Node {
        key,
        key_base64,
        value,
        value_base64,
        dir: entry.value.is_none().then_some(true),
        ttl: entry.ttl.map(|ttl| ttl.min(i64::MAX.unsigned_abs()).into()),
        ..Node::default()
    }
}

/// Writes an export that has only nodes.
pub fn write(tree: &Tree, out: impl Write) -> io::Result<()> {
    Writer::new(tree, out)?.finish(None)
}

/// Parses the nodes of an export or a listing. Parent directories need not be listed. An error
/// names the position or the key at fault.
pub fn parse(file: &[u8]) -> Result<Tree, String> {
    parse_export(file).map(|export| export.nodes)
}

/// Like [`parse`], but returns all that the file holds.
pub fn parse_export(file: &[u8]) -> Result<Export, String> {
    let text = encoding::decode(file).map_err(|error| error.to_string())?;
    let document: Document = json::parse(text.as_bytes()).map_err(|error| error.to_string())?;
    let mut pending = match (document.node, document.nodes) {
        (Some(node), None) => vec![node],
        (None, Some(nodes)) => nodes,
        (None, None) if document.keys.is_some() => Vec::new(),
        _ => return Err("expected either \"nodes\" or \"node\" at the top level".to_owned()),
    };
    let mut tree = Tree::new();
    while let Some(mut node) = pending.pop() {
        pending.extend(node.nodes.take().unwrap_or_default());
        let (path, entry) = node.into_entry()?;
        if path.is_root() {
            continue;
        }
        let earlier = tree.insert(path.clone(), entry);
        if earlier.is_some() {
            return Err(format!("{path} is listed twice"));
        }
    }
    let is_key = |path: &Path| tree.get(path).is_some_and(|entry| entry.value.is_some());
    for path in tree.keys() {
        if let Some(key) = path.ancestors().find(is_key) {
            return Err(format!("{key} is a key, so it cannot contain {path}"));
        }
    }
    let mut keys = Keys::new();
    for node in document.keys.unwrap_or_default() {
        let (key, entry) = node.into_key()?;
        let is_node = Path::new(&key).is_some_and(|path| is_key(&path));
        if is_node || keys.contains_key(&key) {
            return Err(format!("{} is listed twice", abbreviate(&key)));
        }
        keys.insert(key, entry);
    }
    Ok(Export {
        nodes: tree,
        keys,
        protection: document.protection,
    })
}

impl Node {
    fn into_entry(self) -> Result<(Path, Entry), String> {
        let path = parse_path(&field("key", self.key, self.key_base64)?.unwrap_or_default())?;
        let value = field("value", self.value, self.value_base64);
        let value = match (value.map_err(|error| format!("{path}: {error}"))?, self.dir) {
            (None, Some(true)) => None,
            // etcdctl prints directories with an empty value.
            (Some(value), Some(true)) if value.is_empty() => None,
            _ if path.is_root() => return Err("a node has no \"key\"".to_owned()),
            (Some(value), None | Some(false)) => Some(value.into()),
            _ => return Err(format!("{path} needs either \"value\" or \"dir\": true")),
        };
        let ttl = ttl(self.ttl, self.expiration.is_some());
        let ttl = ttl.map_err(|error| format!("{path} {error}"))?;
        Ok((path, Entry { value, ttl }))
    }

    fn into_key(self) -> Result<(Vec<u8>, Entry), String> {
        let key = field("key", self.key, self.key_base64)?.unwrap_or_default();
        let name = abbreviate(&key);
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(format!(
                "the key \"{name}\" must have 1 to {KEY_BYTES_MAX} bytes"
            ));
        }
        let value = field("value", self.value, self.value_base64);
        let value = value.map_err(|error| format!("{name}: {error}"))?;
        if value.is_none() || self.dir == Some(true) || self.nodes.is_some() {
            return Err(format!("{name} needs a \"value\"; v3 has no directories"));
        }
        let ttl = ttl(self.ttl, false).map_err(|error| format!("{name} {error}"))?;
        let value = value.map(Value::from);
        Ok((key, Entry { value, ttl }))
    }
}

/// Reads a `ttl` field. An error continues a sentence that starts with the key.
fn ttl(field: Option<serde_json::Value>, has_expiration: bool) -> Result<Option<u64>, String> {
    let is_blank = |ttl: &serde_json::Value| ttl.as_str().is_some_and(|it| it.trim().is_empty());
    let ttl = field.filter(|ttl| !is_blank(ttl)).map(|ttl| {
        json::whole_number(&ttl).ok_or_else(|| {
            let ttl = ttl.to_string();
            format!("has the \"ttl\" {ttl:.50}; write whole seconds, such as 3600")
        })
    });
    let mut ttl = ttl.transpose()?;
    // If a key has expired but is not removed yet, etcd lists its `expiration` with a missing or
    // negative `ttl`. Read that as zero.
    if has_expiration {
        ttl = Some(ttl.unwrap_or(0).max(0));
    }
    let ttl = ttl.map(u64::try_from).transpose();
    ttl.map_err(|_| "has a negative \"ttl\"".to_owned())
}

fn abbreviate(key: &[u8]) -> String {
    key[..key.len().min(200)].escape_ascii().to_string()
}

fn field(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (text, None) => Ok(text.map(String::into_bytes)),
        (None, Some(base64)) => match STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) => Err(format!("invalid \"{name}Base64\": {error}")),
        },
        (Some(_), Some(_)) => Err(format!("both \"{name}\" and \"{name}Base64\" are given")),
    }
}

/// Parses a key as people write it, with or without slashes at its ends. Fails if it contains `.`
/// or `..`, or exceeds the limits of [`Path`].
pub fn parse_path(key: &[u8]) -> Result<Path, String> {
    let names = key
        .split(|&byte| byte == b'/')
        .filter(|name| !name.is_empty());
    let mut path = names.collect::<Vec<_>>().join(&b'/');
    path.insert(0, b'/');
    Path::new(&path).ok_or_else(|| {
        let start = abbreviate(key);
        format!("the key \"{start}\" is too long, too deep, or has \".\" or \"..\" as a name")
    })
}

/// The v2 index in the name of an in-order key, which a v2 `POST` names after its index, padded to
/// 20 digits. An import must raise the cluster's index to at least that, so that later such keys
/// sort after this one. `None` for any other key.
#[must_use]
pub fn in_order_index(path: &Path) -> Option<u64> {
    let name = str::from_utf8(path.name())
        .ok()
        .filter(|name| name.len() == 20)?;
    // Larger numbers are an application's own, such as padded timestamps.
    name.parse().ok().filter(|&index| index < INDEX_MAX / 16)
}
