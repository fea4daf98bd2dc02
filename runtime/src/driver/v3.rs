//! Passes v3 requests to the replica.

use quorate_core::Instant;
use quorate_core::replica::{Input, RequestOptions};

use super::Driver;
use crate::mailbox::Reply;
use crate::mailbox::v3::{V3Header, V3Mail};

impl Driver {
    pub(super) fn handle_v3_mail(&mut self, now: Instant, mail: V3Mail, options: RequestOptions) {
        let input = match mail {
            V3Mail::Call {
                call,
                admitted,
                reply,
                ..
            } => Input::Call {
                request: self
                    .pending
                    .add(now, Reply::V3(reply), !call.request.is_write()),
                call,
                admitted,
            },
            V3Mail::Cache(view) => Input::CacheView(view),
            V3Mail::OpenStream(stream, updates, backlog) => {
                return self.streams.open_v3(stream, updates, backlog);
            }
            V3Mail::CloseStream(stream) => {
                self.streams.close_v3(stream);
                Input::CloseStream { stream }
            }
            V3Mail::Watch {
                stream,
                watch,
                filter,
                credit,
                needs_previous,
                ..
            } => {
                let open = Input::WatchV3 {
                    stream,
                    watch,
                    filter,
                    credit,
                };
                self.replica.handle_input_for(now, open, options);
                if needs_previous {
                    return;
                }
                Input::OmitPreviousValues { watch }
            }
            V3Mail::Control(stream, control) => Input::control(stream, control),
        };
        self.replica.handle_input_for(now, input, options);
    }

    /// Publishes the revision and term for v3 response headers. Runs before each output, so that no
    /// header is older than a response already sent.
    pub(super) fn publish_v3_header(&self) {
        self.shared.v3.set_header(V3Header {
            revision: self.replica.store().v3_revision(),
            term: self.replica.raft().hard_state().term.0,
        });
    }
}
