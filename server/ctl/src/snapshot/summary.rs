//! Reads a whole backup to verify it, and describes its contents.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use quorate_backup::format::{self, Header, Reader};
use quorate_core::store::backup::Record;
use quorate_core::store::hidden;
use quorate_util::dates::rfc3339;
use quorate_util::text::{byte_size, counted};
use serde::Serialize;

use super::input::{Input, InputFile};
use crate::atomic_file::in_file;
use crate::error::Result;
use crate::output::{self, outln};

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    cluster_id: String,
    taken_at: String,
    index: u64,
    pub(crate) revision: i64,
    leases: u64,
    keys: u64,
    hidden_keys: u64,
    directories: u64,
    ttls: u64,
    auth_enabled: bool,
    users: u64,
    roles: u64,
    bytes: u64,
    pub(super) sha256: String,
    format: &'static str,
    // The names in the output of `etcdutl snapshot status`.
    pub(crate) hash: u32,
    pub(crate) total_key: u64,
    pub(crate) total_size: u64,
    /// What etcdutl 3.7 reports instead of `total_key`.
    #[serde(skip)]
    pub(crate) live_keys: u64,
    /// Empty unless etcd 3.6 or later wrote the file.
    #[serde(skip)]
    pub(crate) storage_version: String,
    /// Set by `save` if no quorum confirmed the state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) age_seconds: Option<u64>,
}

impl Summary {
    pub(crate) fn of_file(path: &Path) -> Result<Self> {
        Self::of(Input::open(path, true)?).map_err(in_file(path))
    }

    pub(crate) fn of_input(input: &InputFile) -> Result<Self> {
        Self::of(input.inspect()?).map_err(in_file(&input.file))
    }

    fn of(input: Input) -> std::result::Result<Self, String> {
        let snapshot = match input {
            Input::Etcd(snapshot) => snapshot,
            Input::Backup(reader) => {
                return Self::read(*reader, "Verifying").map_err(|error| error.to_string());
            }
        };
        let contents = snapshot.contents;
        Ok(Self {
            format: "etcd",
            bytes: snapshot.bytes,
            sha256: snapshot.checksum,
            hash: snapshot.totals.hash,
            total_key: snapshot.totals.entries,
            total_size: snapshot.totals.bytes,
            live_keys: snapshot.totals.keys,
            storage_version: (snapshot.totals.minor_version)
                .map_or_else(String::new, |minor| format!("3.{minor}.0")),
            ..Self::count(contents.header, contents.records, "Verifying")?
        })
    }

    pub(crate) fn read(
        mut reader: Reader<impl Read>,
        label: &str,
    ) -> std::result::Result<Self, format::Error> {
        let counts = Self::count(reader.header(), &mut reader, label)?;
        let sha256 = reader.checksum();
        Ok(Self {
            format: "quorate",
            bytes: reader.size(),
            hash: u32::from_str_radix(&sha256[..8], 16).unwrap_or_default(),
            sha256,
            total_key: counts.keys,
            live_keys: counts.keys,
            total_size: reader.size(),
            ..counts
        })
    }

    fn count<E>(
        header: Header,
        records: impl Iterator<Item = std::result::Result<Record, E>>,
        label: &str,
    ) -> std::result::Result<Self, E> {
        let taken_at = header.taken_at.try_into().map(Duration::from_secs);
        let mut summary = Self {
            cluster_id: format!("{:x}", header.cluster_id),
            taken_at: taken_at.map(rfc3339).unwrap_or_default(),
            index: header.index,
            keys: header.keys,
            ..Self::default()
        };
        let progress = output::count_progress(label, Some(header.keys));
        for record in records {
            let record = record?;
            if let Record::Revision(revision) = record {
                summary.revision = revision;
            }
            summary.leases += u64::from(matches!(record, Record::Lease { .. }));
            if record.value().is_some() {
                summary.hidden_keys += u64::from(record.node().is_some_and(|it| hidden(&it.path)));
                progress.inc(1);
            }
            summary.directories += u64::from(matches!(
                record,
                Record::Directory { .. } | Record::TransientDirectory(_)
            ));
            summary.ttls += u64::from(record.node().is_some_and(|node| node.ttl.is_some()));
            summary.auth_enabled |= record == Record::AuthEnabled;
            summary.users += u64::from(matches!(record, Record::User(..)));
            summary.roles += u64::from(matches!(record, Record::Role(..)));
        }
        Ok(summary)
    }

    pub(crate) fn print(&self, json: bool) {
        if json {
            return output::json(self);
        }
        let auth = if self.auth_enabled {
            "enabled"
        } else {
            "disabled"
        };
        outln!("Cluster:      {}", self.cluster_id);
        outln!("Taken at:     {}", self.taken_at);
        outln!("Index:        {}", self.index);
        outln!("Revision:     {}", self.revision);
        outln!("Keys:         {} ({} hidden)", self.keys, self.hidden_keys);
        outln!("Directories:  {}", self.directories);
        outln!("TTLs:         {}", self.ttls);
        outln!("Leases:       {}", self.leases);
        outln!(
            "Auth:         {auth}, {}, {}",
            counted(self.users, "user"),
            counted(self.roles, "role")
        );
        outln!("Format:       {}", self.format);
        outln!("Size:         {}", byte_size(self.bytes));
        outln!("Checksum:     {}", self.sha256);
    }
}
