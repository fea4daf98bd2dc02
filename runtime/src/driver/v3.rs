//! Passes v3 requests to the replica, and its watch updates to their streams.

use std::collections::HashMap;

use quorate_core::Instant;
use quorate_core::replica::Input;
use quorate_core::store::v3::Notification;
use tokio::sync::mpsc;

use super::Driver;
use crate::mailbox::Reply;
use crate::mailbox::v3::{V3Header, V3Mail};

#[derive(Default)]
pub(super) struct V3State {
    streams: HashMap<u64, mpsc::UnboundedSender<Notification>>,
}

impl Driver {
    pub(super) fn take_v3(&mut self, now: Instant, mail: V3Mail) {
        match mail {
            V3Mail::Call {
                call,
                admitted,
                reply,
            } => {
                let request = self
                    .pending
                    .add(now, Reply::V3(reply), !call.request.is_write());
                self.replica.handle_input(
                    now,
                    Input::Call {
                        request,
                        call,
                        admitted,
                    },
                );
            }
            V3Mail::Cache(view) => self.replica.handle_input(now, Input::CacheView(view)),
            V3Mail::OpenStream(stream, updates) => {
                self.v3.streams.insert(stream, updates);
            }
            V3Mail::CloseStream(stream, watches) => {
                self.v3.streams.remove(&stream);
                for watch in watches {
                    self.replica.handle_input(now, Input::Unwatch { watch });
                }
            }
            V3Mail::Watch {
                stream,
                watch,
                filter,
                credit,
            } => self.replica.handle_input(
                now,
                Input::WatchV3 {
                    stream,
                    watch,
                    filter,
                    credit,
                },
            ),
            V3Mail::Progress(stream) => self
                .replica
                .handle_input(now, Input::StreamProgress { stream }),
        }
    }

    pub(super) fn notify_v3(&self, notification: Notification) {
        if let Some(updates) = self.v3.streams.get(&notification.stream) {
            let _ = updates.send(notification);
        }
    }

    /// Runs before each output, so that no header is older than a response already sent.
    pub(super) fn show_v3_header(&self) {
        self.shared.v3.set_header(V3Header {
            revision: self.replica.store().v3_revision(),
            term: self.replica.raft().hard_state().term.0,
        });
    }
}
