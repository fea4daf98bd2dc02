//! The *event log*: what has happened to this member, in a small file that outlives its restarts.
//!
//! Nothing depends on the file. So it is never synced, a line that cannot be read is skipped, and a
//! thread of its own writes it, for which nothing waits long.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::warn;

use crate::admission::lock;

const FILE: &str = "events";

/// The limit applies to each kind, so that a flapping finding does not push out the crashes.
const EVENTS_PER_KIND_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 300;

/// More than the limits above allow, with every byte escaped.
const FILE_BYTES_MAX: u64 = 1 << 20;

const STOP_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event {
    /// The Unix time by this member's clock.
    pub(crate) time_ms: u64,
    pub(crate) kind: Kind,
    /// A start's version, or the identity of a finding. Later events are compared with it.
    pub(crate) subject: String,
    /// Anyone may read it, so it has no path, address, key name or value.
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Kind {
    Start,
    /// A start that no clean stop has preceded.
    Crash,
    Stop,
    /// The first start on a restored backup.
    Restore,
    Election,
    Members,
    Format,
    /// A switch or the end of a move from etcd.
    Move,
    Finding,
    Cleared,
    /// Of a later release.
    #[serde(other)]
    Other,
}

#[derive(Debug)]
pub(crate) struct EventLog {
    /// Oldest first.
    events: Mutex<Vec<Event>>,
    /// Wakes the writer. `None` once the log is closed.
    changed: Mutex<Option<SyncSender<()>>>,
}

/// One run of the member. Dropping it records a clean stop, unless it [has failed](Self::fail).
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) log: Arc<EventLog>,
    /// Disconnects when the writer has ended.
    written: Mutex<Receiver<()>>,
}

impl Run {
    /// Reads the file, and records the start. The member must hold the directory's lock. Blocks.
    pub(crate) fn begin(data_dir: &Path) -> io::Result<Self> {
        let (changed, changes) = sync_channel(1);
        let (ended, written) = sync_channel(0);
        let log = Arc::new(EventLog {
            events: Mutex::default(),
            changed: Mutex::new(Some(changed)),
        });
        match log.load(&data_dir.join(FILE)) {
            Ok(file) => {
                let log = Arc::clone(&log);
                let thread = thread::Builder::new().name("quorate-events".to_owned());
                thread.spawn(move || {
                    log.write_changes(&file, &changes);
                    drop(ended);
                })?;
            }
            Err(error) => warn!(%error, "cannot open the file `events`; a restart will lose them"),
        }
        log.record_start();
        let written = Mutex::new(written);
        Ok(Self { log, written })
    }

    /// Closes the log, so that the next start reports an unclean stop.
    pub(crate) fn fail(&self) {
        lock(&self.log.changed).take();
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if !thread::panicking() {
            self.log.record(Kind::Stop, "", "stopped");
        }
        lock(&self.log.changed).take();
        // After a timeout, the disk hangs, and the stop counts as unclean.
        let _ = lock(&self.written).recv_timeout(STOP_TIMEOUT);
    }
}

impl EventLog {
    pub(crate) fn events(&self) -> Vec<Event> {
        lock(&self.events).clone()
    }

    /// The ages in seconds of the starts that followed an unclean stop.
    pub(crate) fn crash_ages(&self) -> Vec<u64> {
        let events = lock(&self.events);
        let crashes = events.iter().filter(|it| it.kind == Kind::Crash);
        crashes
            .filter_map(|it| Some(now_ms().checked_sub(it.time_ms)? / 1000))
            .collect()
    }

    pub(crate) fn record(&self, kind: Kind, subject: &str, text: &str) {
        if let Some(changed) = &*lock(&self.changed) {
            self.push(Event {
                time_ms: now_ms(),
                kind,
                subject: bounded(subject),
                text: bounded(text),
            });
            // If this fails, the writer is already due, or there is no file.
            let _ = changed.try_send(());
        }
    }

    /// Records a state, unless the last event of its kind has the same text.
    pub(crate) fn record_state(&self, kind: Kind, text: &str) {
        if self
            .last_of(&[kind])
            .is_none_or(|it| it.text != bounded(text))
        {
            self.record(kind, "", text);
        }
    }

    pub(crate) fn record_restore(&self, cluster_id: u64) {
        let text = format!("cluster {cluster_id:x} has started from a restored backup");
        self.record(Kind::Restore, "", &text);
    }

    fn record_start(&self) {
        let version = env!("CARGO_PKG_VERSION");
        let mut text = format!("started {version}");
        let previous = self.last_of(&[Kind::Start, Kind::Crash]);
        if let Some(previous) = previous.filter(|it| it.subject != version) {
            text += &format!(" instead of {}", previous.subject);
        }
        let last = self.last_of(&[Kind::Start, Kind::Crash, Kind::Stop]);
        if last.is_some_and(|it| it.kind != Kind::Stop) {
            self.record(
                Kind::Crash,
                version,
                &format!("{text} after an unclean stop"),
            );
        } else {
            self.record(Kind::Start, version, &text);
        }
    }

    pub(crate) fn last_of(&self, kinds: &[Kind]) -> Option<Event> {
        lock(&self.events)
            .iter()
            .rfind(|it| kinds.contains(&it.kind))
            .cloned()
    }

    fn push(&self, event: Event) {
        let mut events = lock(&self.events);
        let is_same = |it: &Event| it.kind == event.kind;
        if events.iter().filter(|it| is_same(it)).count() >= EVENTS_PER_KIND_MAX
            && let Some(oldest) = events.iter().position(is_same)
        {
            events.remove(oldest);
        }
        events.push(event);
    }

    /// The file stays open, so nothing is created in a directory that has been replaced.
    fn load(&self, path: &Path) -> io::Result<File> {
        let mut options = File::options();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
        let mut bytes = Vec::new();
        (&file)
            .take(file.metadata()?.len().min(FILE_BYTES_MAX))
            .read_to_end(&mut bytes)?;
        let lines = bytes.split(|&byte| byte == b'\n');
        lines
            .flat_map(serde_json::from_slice)
            .for_each(|event| self.push(event));
        Ok(file)
    }

    fn write_changes(&self, file: &File, changes: &Receiver<()>) {
        let mut has_warned = false;
        for () in changes {
            let lines = self
                .events()
                .into_iter()
                .map(|it| format!("{}\n", json!(it)));
            let text = String::from_iter(lines);
            let written = file.write_all_at(text.as_bytes(), 0);
            if let Err(error) = written.and_then(|()| file.set_len(text.len() as u64))
                && !has_warned
            {
                has_warned = true;
                warn!(%error, "cannot write the file `events`; a restart may lose some");
            }
        }
    }
}

fn bounded(text: &str) -> String {
    let kept = text
        .char_indices()
        .take_while(|&(at, _)| at < TEXT_BYTES_MAX);
    kept.map(|(_, c)| if c.is_control() { ' ' } else { c })
        .collect()
}

fn now_ms() -> u64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_millis().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_is_skipped_and_a_flood_pushes_out_only_its_own_kind() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let start = json!({ "timeMs": 1, "kind": "start", "subject": "0.0.1", "text": "" });
        std::fs::write(
            directory.path().join(FILE),
            format!("\0\0\n{start}\n{{\"timeMs"),
        )?;
        let run = Run::begin(directory.path())?;
        for _ in 0..1000 {
            run.log.record(Kind::Finding, "", &"x".repeat(1000));
        }
        let events = run.log.events();
        assert_eq!(events.len(), 2 + EVENTS_PER_KIND_MAX);
        assert!(
            events[1]
                .text
                .ends_with("instead of 0.0.1 after an unclean stop")
        );
        assert_eq!(events[2].text.len(), TEXT_BYTES_MAX);
        Ok(())
    }
}
