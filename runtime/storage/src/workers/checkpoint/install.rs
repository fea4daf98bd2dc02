//! Switches to the tables of a received snapshot.
//!
//! A snapshot that replaces the log is installed by the WAL thread, which must record it. One that
//! only repairs lost values is installed here, in place of a checkpoint.

use std::sync::Arc;

use quorate_core::Instant;
use quorate_core::replica::Input;
use quorate_core::store::OlderViews;
use tracing::{error, info};

use super::Checkpointer;
use super::values::Maintenance;
use crate::rows::Compaction;
use crate::shared::{Part, Rewrite};
use crate::snapshot::Installed;
use crate::snapshot::source::Pins;

impl Checkpointer {
    pub(super) fn install_for_repair(&mut self, now: Instant) {
        let Some((last, _)) = self.pending_install.take_if(|it| it.1 <= now) else {
            return;
        };
        // As before a checkpoint: a restart would not apply the earlier entries again.
        self.flush_backup_log(true);
        // A collection must not judge the new slices by the old values.
        self.maintenance.cancel();
        let ensured = self.shared.format_gate.ensure();
        match ensured.and_then(|()| self.incoming.install(last)) {
            Ok(installed) => {
                info!(%last, "repaired the lost values with a snapshot; check the disk");
                self.replace(installed);
                self.shared.notify(Input::Checkpointed { applied: last });
            }
            Err(error) => {
                error!(%last, %error, "cannot install a snapshot; will retry");
                let pause = self.shared.layout.disk().limits().check_interval;
                self.pending_install = Some((last, now + pause));
            }
        }
    }

    pub(super) fn replace(&mut self, installed: Installed) {
        let Installed {
            tables,
            directory,
            summary,
            superseded,
        } = installed;
        self.maintenance = Maintenance::default();
        self.pins = Pins::default();
        self.scrubber.forget_tables();
        (self.lacks_values, *self.shared.rewrite()) = (false, Rewrite::Idle);
        (self.has_lost_events, self.older_views) = (false, OlderViews::default());
        let values = Arc::clone(tables.values());
        self.shared.history.switch_to(values);
        // Closes the previous tables.
        self.tables = Some(tables);
        self.directory = directory;
        self.compaction = Compaction::Background;
        self.reclaimer.adopt(summary.slices());
        self.summary = summary;
        self.shared.note_repair(Part::Tables);
        self.shared.note_repair(Part::Value);
        self.clear_out_of_space();
        self.publish_table_metrics();
        if let Err(error) = self.shared.layout.disk().remove_directory(&superseded) {
            // The next start removes them.
            error!(path = %superseded.display(), %error, "cannot remove old tables; will retry");
        }
    }
}
