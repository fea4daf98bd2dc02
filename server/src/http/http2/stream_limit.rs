//! Tells a client the changes of core's [`StreamLimit`].
//!
//! gRPC's C core, at least up to 1.80, starts its queued calls only when a stream ends or another
//! call begins, not when the limit rises. If it has filled a limit with watches or locks, the rest
//! would wait forever. It then gets GOAWAY, after which its open streams continue, and the queued
//! calls start on a new connection.
//!
//! Version 1.86 notices a raise. But if the limit falls while it has queued calls, it can stop
//! responding and allocate until it is killed.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use http::HeaderMap;
use quorate_core::session::StreamLimit;
use tokio::time::{Sleep, sleep};

use crate::admission::ConnectionRecord;
use crate::http::client_library::grpc_c_core_version;
use crate::http::quirks::pacing::PacedStream;

const C_CORE_OF_1_80: u32 = 53;
const C_CORE_OF_1_86: u32 = 59;

/// How long an older C core has to use a higher limit after acknowledging it.
const STUCK_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Announcer {
    limit: StreamLimit,
    ignores_raises: bool,
    /// While the client may be stuck: its open requests, and the end of its time.
    stuck: Option<(usize, Pin<Box<Sleep>>)>,
}

impl Announcer {
    /// Announces the first limit.
    pub(super) fn new<S>(record: &ConnectionRecord, socket: &PacedStream<S>, most: u32) -> Self {
        let limit = record.update(|core, id| StreamLimit::new(core, id, most as usize));
        socket.limit_streams(limit.announced());
        Self {
            limit,
            ignores_raises: false,
            stuck: None,
        }
    }

    /// Learns the client's library from its first request.
    pub(super) fn identify(&mut self, headers: &HeaderMap) {
        let Some(version) = grpc_c_core_version(headers) else {
            return;
        };
        // The versions in between may have either fault.
        self.ignores_raises = version < C_CORE_OF_1_86;
        if self.ignores_raises {
            self.limit.raise_early();
        }
        if version > C_CORE_OF_1_80 {
            self.limit.never_lower();
        }
    }

    /// Runs after each turn of the connection.
    pub(super) fn poll<S>(
        &mut self,
        context: &mut Context<'_>,
        record: &ConnectionRecord,
        socket: &PacedStream<S>,
    ) {
        let requests = record.open_requests();
        if !self.limit.needs_poll(requests) && !record.has_kept_alive() {
            return;
        }
        if !socket.is_limit_acknowledged() {
            return;
        }
        self.limit.on_acknowledged();
        if let Some(streams) = record.update_now(|core, now, _| self.limit.poll(now, core)) {
            socket.limit_streams(streams);
            context.waker().wake_by_ref();
        }
        let earlier = self.stuck.take().filter(|(before, _)| *before == requests);
        if self.ignores_raises && self.limit.may_be_stuck() && !record.is_draining() {
            let stuck = earlier.unwrap_or_else(|| (requests, Box::pin(sleep(STUCK_TIMEOUT))));
            let (_, timer) = self.stuck.insert(stuck);
            if timer.as_mut().poll(context).is_ready() {
                record.drain();
            }
        }
    }

    /// See [`StreamLimit::retire`].
    pub(super) fn retire(self, record: &ConnectionRecord) {
        record.update(|core, _| self.limit.retire(core));
    }
}
