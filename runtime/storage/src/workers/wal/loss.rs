//! Notices that the data directory or the log's is lost, and that its files have returned.
//!
//! Files are recognized by their identity, not by their names or contents. A copy may lack writes
//! that the member has acknowledged, so it never counts.

use std::mem;

use quorate_core::replica::Input;
use quorate_core::wal::Wal;

use super::WalWriter;
use crate::shared::{LogMail, Part, Report};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    Log,
    DataDirectory,
}

impl WalWriter {
    /// Whether the data directory or the log's is lost. Each change of that is reported.
    pub(super) fn has_lost_directory(&mut self) -> bool {
        let layout = &self.shared.layout;
        let (loss, path, input) = if layout.disk().is_lost() {
            (Loss::DataDirectory, layout.path(), Input::DirectoryLost)
        } else if self.loss.is_some() || self.log.files().is_lost() {
            (Loss::Log, self.log.files().path(), Input::LogLost)
        } else {
            return false;
        };
        if self.loss.replace(loss) != Some(loss) {
            let what = format!("{} was emptied, deleted or replaced", path.display());
            self.shared.note_corruption(Part::Directory, &what);
            self.shared.notify(input);
        }
        true
    }

    /// Ends a loss if all files are back in their places.
    pub(super) fn look_for_returned_files(&mut self) {
        let layout = &self.shared.layout;
        if self.loss == Some(Loss::DataDirectory) && layout.is_complete() {
            layout.disk().end_loss();
        }
        if self.loss.is_some() && !layout.disk().is_lost() && self.log.files().is_in_place() {
            self.loss = None;
            self.shared.note_directory_returned();
            self.shared.notify(Input::DirectoryReturned);
            self.shared.send(Report::Log(LogMail::Resume));
        }
    }

    /// Reads the log again as a restart would, since the effect of a failed operation is unknown.
    pub(super) fn recover_log(&mut self) -> Result<(), String> {
        let recovered = Wal::recover(self.shared.layout.wal(), self.limits);
        let (mut log, found) = recovered.map_err(|error| error.to_string())?;
        if found.damage.is_some() || found.persisted < self.log.persisted() {
            return Err("it was corrupted while its directory was away".to_owned());
        }
        // Keep the open files, by which a loss is noticed.
        mem::swap(log.files_mut(), self.log.files_mut());
        log.files_mut().discard_prefill();
        if self.shared.is_corrupt(Part::Log) {
            log.on_corruption();
        }
        self.log = log;
        self.scrub = None;
        self.needs_recovery = false;
        self.prepare()
    }
}
