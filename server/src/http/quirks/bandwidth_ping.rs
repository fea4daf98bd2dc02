//! Postpones the acknowledgement of the ping with which grpc-go measures a connection's bandwidth.
//!
//! grpc-go sends that ping whenever data arrives and none is outstanding, and it has no timeout
//! (`bdp_estimator.go`). Answering at once doubles the reads and writes of a quiet connection. The
//! client needs the answer only to widen its windows, which small messages never fill.

use super::authority::FRAME_HEAD_BYTES;

pub(super) const FRAME_BYTES: usize = FRAME_HEAD_BYTES + 8;

/// The payload sets it apart from a keepalive ping, which h2 answers at once.
pub(super) const PING: [u8; FRAME_BYTES] = [0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];
const ACK: [u8; FRAME_BYTES] = [0, 0, 8, 6, 1, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];

/// The output between two acknowledgements. It is far below the smallest window, so a transfer that
/// could fill one gets them without delay.
const OUTPUT_BYTES_MIN: usize = 8 << 10;

#[derive(Default)]
pub(super) struct BandwidthPing {
    is_outstanding: bool,
    output_bytes: usize,
}

impl BandwidthPing {
    /// Returns whether h2 must not see `frame`, because it will be answered here.
    pub(super) fn intercept(&mut self, frame: &[u8; FRAME_BYTES]) -> bool {
        *frame == PING && !std::mem::replace(&mut self.is_outstanding, true)
    }

    pub(super) const fn on_output(&mut self, bytes: usize) {
        self.output_bytes = self.output_bytes.saturating_add(bytes);
    }

    /// The acknowledgement, if it is due. It must go between two frames of h2.
    pub(super) fn take_due(&mut self) -> &'static [u8] {
        if !self.is_outstanding || self.output_bytes < OUTPUT_BYTES_MIN {
            return &[];
        }
        *self = Self::default();
        &ACK
    }
}
