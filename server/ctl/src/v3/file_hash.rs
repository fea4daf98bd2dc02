//! etcdutl's `hashkv`: the hash of the keys in an etcd snapshot or database.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;

use clap::{Args, value_parser};
use quorate_backup::etcd::{KvHash, SnapshotFile};

use super::print::{Format, Printer, unsupported};
use crate::atomic_file::in_file;
use crate::error::Result;
use crate::output::outln;

#[derive(Args)]
pub(super) struct FileHash {
    /// An etcd snapshot, or etcd's member/snap/db
    file: PathBuf,
    /// The last revision to hash; 0 means the latest one
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    #[arg(value_parser = value_parser!(i64).range(0..))]
    rev: i64,
}

impl FileHash {
    pub(super) fn run(self, printer: Printer) -> Result<()> {
        printer.require(&[Format::Fields, Format::Table])?;
        let path = &self.file;
        let (file, mut start) = (File::open(path).map_err(in_file(path))?, Vec::new());
        if !path.is_dir() {
            let read = (&file).take(4096).read_to_end(&mut start);
            read.map_err(in_file(path))?;
        }
        if !SnapshotFile::is_start(&start) {
            return Err(unsupported(format!(
                "{} is not an etcd snapshot or database; `etcdctl endpoint hashkv` compares \
                 running members, and `quoratectl snapshot status` verifies a quorate backup",
                path.display()
            )));
        }
        let KvHash {
            hash,
            revision,
            compacted,
            ..
        } = KvHash::read(file, Some(self.rev).filter(|&it| it > 0)).map_err(in_file(path))?;
        match printer.format {
            Format::Json => outln!(
                r#"{{"hash":{hash},"hashRevision":{revision},"compactRevision":{compacted}}}"#
            ),
            Format::Fields => printer.text(|text| {
                text.field("Hash", hash);
                text.field("Hash revision", revision);
                text.field("Compact revision", compacted);
            }),
            Format::Simple | Format::Table | Format::Protobuf => {
                let row = [i64::from(hash), revision, compacted].map(|it| it.to_string());
                printer.rows(
                    &["HASH", "HASH REVISION", "COMPACT REVISION"],
                    &[row.into()],
                );
            }
        }
        Ok(())
    }
}
