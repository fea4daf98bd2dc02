//! The QUIC settings that both ends of an HTTP/3 connection use.

use std::sync::Arc;
use std::time::Duration;

use quinn::{TransportConfig, VarInt};

/// The full flow-control window of a connection, in each direction.
pub const WINDOW_BYTES: u32 = 2 << 20;

/// The idle timeout. QUIC has no counterpart of the TCP reset that follows a killed process, so
/// only this timeout detects one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE: Duration = Duration::from_secs(2);

/// The settings of an end that accepts `requests_max` concurrent requests.
pub fn transport_config(requests_max: u32, window_bytes: u32) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(requests_max.into())
        // HTTP/3 needs three unidirectional streams: one for control, and two for QPACK.
        .max_concurrent_uni_streams(8_u32.into())
        .max_idle_timeout(IDLE_TIMEOUT.try_into().ok())
        .keep_alive_interval(Some(KEEPALIVE))
        .initial_rtt(Duration::from_millis(100))
        .receive_window(window_bytes.into())
        .stream_receive_window((WINDOW_BYTES / 4).into())
        .send_window(window_bytes.into())
        .datagram_receive_buffer_size(None);
    Arc::new(config)
}

/// An HTTP/3 error code in quinn's form.
pub fn varint(code: impl Into<u64>) -> VarInt {
    VarInt::from_u64(code.into()).unwrap_or(VarInt::MAX)
}
