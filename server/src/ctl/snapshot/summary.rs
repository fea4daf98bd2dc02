//! Reads a whole backup to verify it, and describes its contents.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read};
use std::path::Path;

use quorate::backup::format::{self, Reader};
use quorate_core::store::backup::Record;
use quorate_core::store::hidden;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::atomic_file::in_file;
use crate::error::Result;
use crate::file_kind;
use crate::output::{self, outln};

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    cluster_id: String,
    taken_at: String,
    index: u64,
    revision: i64,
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
    /// Set by `save` if no quorum confirmed the state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) age_seconds: Option<u64>,
}

pub(crate) fn open(path: &Path) -> Result<Reader<BufReader<File>>> {
    let file = File::open(path).map_err(in_file(path))?;
    let mut file = BufReader::with_capacity(1 << 20, file);
    let advice = file_kind::advice(file.fill_buf().map_err(in_file(path))?);
    Reader::new(file).map_err(|error| match (error, advice) {
        (format::Error::NotABackup, Some(advice)) => in_file(path)(advice.to_owned()),
        (error, _) => in_file(path)(error.to_string()),
    })
}

impl Summary {
    pub(crate) fn of_file(path: &Path) -> Result<Self> {
        Self::read(open(path)?, "Verifying").map_err(in_file(path))
    }

    pub(crate) fn read(
        mut reader: Reader<impl Read>,
        label: &str,
    ) -> std::result::Result<Self, format::Error> {
        let header = reader.header();
        let taken_at = OffsetDateTime::from_unix_timestamp(header.taken_at).ok();
        let mut summary = Self {
            cluster_id: format!("{:x}", header.cluster_id),
            taken_at: taken_at
                .and_then(|time| time.format(&Rfc3339).ok())
                .unwrap_or_default(),
            index: header.index,
            keys: header.keys,
            ..Self::default()
        };
        let progress = output::count_progress(label, Some(header.keys));
        for record in &mut reader {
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
        summary.bytes = reader.size();
        summary.sha256 = reader.checksum();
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
            "Auth:         {auth}, {} users, {} roles",
            self.users,
            self.roles
        );
        outln!("Size:         {}", output::bytes(self.bytes));
        outln!("Checksum:     {}", self.sha256);
    }
}
