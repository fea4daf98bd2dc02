//! Prints the plan of an undo and its result, as text or as lines of JSON.

use std::time::Instant;

use quorate_util::text::counted;
use serde::Serialize;
use serde_json::json;

use super::plan::{Edit, Expiry, Verdict};
use super::write::Outcome;
use crate::history::{excerpt, set_bytes};
use crate::output::{self, outln, printable, printable_bytes};

/// Counts keys by what happened to them. It is also the last line of JSON.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    #[serde(skip)]
    pub(super) is_json: bool,
    /// The revision that is restored, unless the source is a backup.
    pub(super) to: Option<i64>,
    pub(super) until: i64,
    /// The revision at which the current keys were read.
    pub(super) revision: i64,
    pub(super) planned: usize,
    pub(super) restored: usize,
    pub(super) expired: usize,
    pub(super) conflicts: usize,
    pub(super) refused: usize,
    pub(super) locks: usize,
    /// Restored, but deleted again by another client.
    pub(super) deleted_again: usize,
    /// Kubernetes volume claims whose data is gone.
    pub(super) lost_volumes: usize,
}

impl Report {
    pub(super) fn plan(&mut self, edits: &[Edit], lines_max: usize) {
        let mut sorted: Vec<_> = edits.iter().collect();
        sorted.sort_by_key(|edit| (!edit.is_write(), &edit.key));
        let (mut deletes, mut omitted) = (0, 0);
        for edit in sorted {
            let (count, lines_max) = match edit.verdict {
                Verdict::Write | Verdict::WritePermanent => (&mut self.planned, lines_max),
                Verdict::Expired => (&mut self.expired, lines_max),
                Verdict::Lock => (&mut self.locks, lines_max),
                Verdict::Conflict => (&mut self.conflicts, usize::MAX),
            };
            *count += 1;
            deletes += usize::from(edit.is_write() && edit.difference.target.is_none());
            if *count <= lines_max || self.is_json {
                self.planned_edit(edit);
            } else {
                omitted += 1;
            }
        }
        if self.is_json {
            return;
        }
        if omitted > 0 {
            outln!("... and {omitted} more; --dry-run lists all");
        }
        match (edits.len(), self.planned) {
            (0, _) => outln!("Nothing differs."),
            (_, planned) => outln!("{} to write, {deletes} to delete.", keys(planned - deletes)),
        }
        if self.expired > 0 {
            outln!(
                "Skipping {} whose lease or TTL has ended; --expired=permanent restores such keys \
                 without one.",
                keys(self.expired)
            );
        }
        if self.locks > 0 {
            outln!(
                "Skipping {} of locks or elections; --include-locks treats them as other keys.",
                keys(self.locks)
            );
        }
    }

    fn planned_edit(&self, edit: &Edit) {
        let (target, current) = (&edit.difference.target, &edit.difference.current);
        let note = match (edit.verdict, target.as_ref().map(|it| it.expiry)) {
            (Verdict::Conflict, _) => {
                let revision = edit.difference.changed_at;
                return self.line("conflict", edit, &format!("changed at revision {revision}"));
            }
            (Verdict::Lock, _) => return self.line("lock", edit, "only its owner may change it"),
            (Verdict::Expired, Some(Expiry::Ttl(end)))
                if edit.difference.directory_end == Some(end) =>
            {
                return self.line("expired", edit, "the TTL of its directory has ended");
            }
            (Verdict::Expired, Some(Expiry::Lease(id))) => {
                return self.line("expired", edit, &format!("its lease {id:016x} has ended"));
            }
            (Verdict::Expired, _) => return self.line("expired", edit, "its TTL has ended"),
            (Verdict::WritePermanent, _) => "without its lease or TTL, which has ended".to_owned(),
            (_, Some(Expiry::Lease(id))) => format!("with its lease {id:016x}"),
            (_, Some(Expiry::Ttl(end))) => {
                let seconds = end.saturating_duration_since(Instant::now()).as_secs() + 1;
                format!("with a new lease for the {seconds} s that remain of its TTL")
            }
            _ if current
                .as_ref()
                .is_some_and(|it| it.expiry != Expiry::Never) =>
            {
                "it now has a lease or TTL".to_owned()
            }
            _ => String::new(),
        };
        let action = match (target, current) {
            (None, _) => "delete",
            (Some(_), None) => "create",
            (Some(_), Some(_)) => "update",
        };
        self.line(action, edit, &note);
    }

    pub(super) fn outcome(&mut self, edit: &Edit, outcome: Outcome) {
        match outcome {
            Outcome::Restored(_) => self.restored += 1,
            Outcome::Deleted => {
                self.deleted_again += 1;
                self.line("lost", edit, "another client deleted it again");
            }
            Outcome::Conflict => {
                self.conflicts += 1;
                self.line("conflict", edit, "changed during the undo");
            }
            Outcome::Expired => {
                self.expired += 1;
                self.line("expired", edit, "its lease ended during the undo");
            }
            Outcome::Refused(error) => {
                self.refused += 1;
                self.line("refused", edit, &printable(&error.message));
            }
        }
    }

    fn line(&self, action: &str, edit: &Edit, note: &str) {
        let is_write = matches!(action, "create" | "update" | "delete");
        let [target, current] = [&edit.difference.target, &edit.difference.current]
            .map(|state| state.as_ref().filter(|_| is_write).map(|it| &it.value[..]));
        if self.is_json {
            let mut line = json!({ "action": action });
            set_bytes(&mut line, "key", Some(&edit.key));
            set_bytes(&mut line, "value", target);
            set_bytes(&mut line, "currentValue", current);
            set_bytes(
                &mut line,
                "note",
                (!note.is_empty()).then_some(note.as_bytes()),
            );
            return output::json(&line);
        }
        let mut text = format!("{action:8}  {}", printable_bytes(&edit.key));
        text.extend(target.map(|value| format!(" = {}", excerpt(value))));
        text.extend(current.map(|value| format!("  [now: {}]", excerpt(value))));
        text.extend((!note.is_empty()).then(|| format!("  [{note}]")));
        outln!("{text}");
    }
}

pub(super) fn keys(count: usize) -> String {
    counted(count, "key")
}
