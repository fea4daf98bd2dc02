//! Passes v3 requests to the replica, and its watch updates to their streams.

use std::collections::HashMap;

use quorate_core::store::v3::{Notification, Request};
use quorate_core::{Duration, Input, Instant};
use tokio::sync::mpsc;
use tracing::warn;

use super::Driver;
use crate::mailbox::Reply;
use crate::mailbox::v3::{V3Header, V3Mail};

/// The history that Kubernetes expects: two of its compaction intervals.
const HISTORY_WANTED: Duration = Duration::from_secs(600);
const HISTORY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct V3State {
    streams: HashMap<u64, mpsc::UnboundedSender<Notification>>,
    next_history_check: Instant,
}

impl Driver {
    pub(super) fn take_v3(&mut self, now: Instant, mail: V3Mail) {
        match mail {
            V3Mail::Call {
                call,
                admitted,
                reply,
            } => {
                if matches!(call.request, Request::Kv(_)) && now >= self.v3.next_history_check {
                    self.warn_of_short_history(now);
                }
                let request = self
                    .pending
                    .add(now, Reply::V3(reply), !call.request.is_write());
                self.replica.submit_v3(now, request, call, admitted);
            }
            V3Mail::Cache(view) => self.replica.cache_v3(now, *view),
            V3Mail::OpenStream(stream, updates) => {
                self.v3.streams.insert(stream, updates);
            }
            V3Mail::CloseStream(stream, watches) => {
                self.v3.streams.remove(&stream);
                for watch in watches {
                    self.replica.step(now, Input::Unwatch { watch });
                }
            }
            V3Mail::Watch {
                stream,
                watch,
                filter,
                credit,
            } => self.replica.watch_v3(stream, watch, filter, credit),
            V3Mail::Progress(stream) => self.replica.request_progress_v3(stream),
        }
    }

    pub(super) fn notify_v3(&mut self) {
        while let Some(notification) = self.replica.poll_v3() {
            if let Some(updates) = self.v3.streams.get(&notification.stream) {
                let _ = updates.send(notification);
            }
        }
    }

    /// Runs before each output, so that no header is older than a response already sent.
    pub(super) fn show_v3_header(&self) {
        self.shared.v3.set_header(V3Header {
            revision: self.replica.store().v3_revision(),
            term: self.replica.raft().hard_state().term.0,
        });
    }

    fn warn_of_short_history(&mut self, now: Instant) {
        self.v3.next_history_check = now + HISTORY_CHECK_INTERVAL;
        let store = self.replica.store();
        let Some(oldest) = store.slices().next() else {
            return;
        };
        let (limit, age) = (
            store.settings().history_bytes,
            store.clock().since(oldest.at),
        );
        if store.history_bytes() + oldest.bytes > limit && age < HISTORY_WANTED {
            self.v3.next_history_check = now + HISTORY_WANTED;
            warn!(
                limit,
                seconds = age.as_secs(),
                "history holds less than ten minutes of changes, so v3 watches and paged lists \
                 may fail as compacted; raise --history-bytes"
            );
        }
    }
}
