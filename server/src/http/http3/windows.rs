//! Charges QUIC's flow-control windows to the client memory budget. They bound what quinn buffers
//! for a connection.
//!
//! quinn does not report how full they are. They start small, and grow once the connection has
//! carried enough data to benefit, if memory is plentiful.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_client::quic::WINDOW_BYTES;

use crate::admission::{Charge, ChargeKind};
use crate::http::handle::Connection;

pub(super) const FIRST_WINDOW_BYTES: u32 = 64 << 10;

/// The memory of a new connection: its initial windows, its handshake and its table of streams.
pub(super) const CONNECTION_BYTES: usize = 2 * FIRST_WINDOW_BYTES as usize + (128 << 10);

pub(super) struct Windows {
    quic: quinn::Connection,
    pub(super) connection: Connection,
    traffic_bytes: AtomicUsize,
    /// The charge for the enlarged windows, once they are enlarged.
    charge: OnceLock<Charge>,
}

impl Windows {
    pub(super) fn new(quic: quinn::Connection, connection: Connection) -> Self {
        Self {
            quic,
            connection,
            traffic_bytes: AtomicUsize::new(0),
            charge: OnceLock::new(),
        }
    }

    /// Counts data in either direction, and enlarges the windows once it exceeds their first size.
    pub(super) fn record_traffic(&self, bytes: usize) {
        if self.charge.get().is_some() {
            return;
        }
        let traffic_bytes = self.traffic_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let record = self.connection.record();
        if traffic_bytes <= FIRST_WINDOW_BYTES as usize || !record.budget().is_plentiful() {
            return;
        }
        let Some(charge) = record.try_reserve(ChargeKind::Lasting, 2 * WINDOW_BYTES as usize)
        else {
            return;
        };
        // Another stream may have enlarged them meanwhile.
        if self.charge.set(charge).is_ok() {
            self.quic.set_receive_window(WINDOW_BYTES.into());
            self.quic.set_send_window(WINDOW_BYTES.into());
        }
    }
}
