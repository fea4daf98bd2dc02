//! Saves and reports what other clients wrote to the target, before the import undoes it.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_proto as pb;
use serde_json::json;

use crate::error::{Error, Result};
use crate::follower::name_keys;
use crate::output::errln;

#[derive(Default)]
pub(super) struct Undone {
    /// Created for the first write, and readable only by this user.
    file: Option<(File, PathBuf)>,
    pub(super) count: usize,
}

impl Undone {
    /// The caller must not change the keys unless this succeeds.
    pub(super) fn save(&mut self, kvs: &[pb::KeyValue]) -> Result<()> {
        let Some(names) = name_keys(kvs.iter().map(|kv| &kv.key)) else {
            return Ok(());
        };
        let finding = format!("another client has written to the cluster: {names}");
        let path = self.append(kvs).map_err(|error| {
            Error::new(format!(
                "{finding}, and those writes cannot be saved: {error}; set TMPDIR"
            ))
        })?;
        errln!(
            "Warning: {finding}. Undoing those writes, which are saved in {}; keep clients away \
             until the cutover",
            path.display()
        );
        self.count += kvs.len();
        Ok(())
    }

    pub(super) fn summarize(&self) {
        if let Some((_, path)) = &self.file {
            errln!(
                "Warning: undid {} write(s) of other clients; they are saved in {}",
                self.count,
                path.display()
            );
        }
    }

    /// Each line is a request for the JSON gateway's `/v3/kv/put`.
    fn append(&mut self, kvs: &[pb::KeyValue]) -> io::Result<&PathBuf> {
        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::NamedTempFile::with_prefix("quorate-undone-")?.keep()?,
        };
        let (file, path) = self.file.insert(file);
        for kv in kvs {
            let (key, value) = (STANDARD.encode(&kv.key), STANDARD.encode(&kv.value));
            let line = format!("{}\n", json!({ "key": key, "value": value }));
            file.write_all(line.as_bytes())?;
        }
        file.sync_data()?;
        Ok(path)
    }
}
