//! Announces lower limits to an HTTP/2 client than h2 enforces, and gives streams flow-control
//! windows of different sizes, which h2 cannot.
//!
//! A request that waits for memory buffers what its window admits, so windows must start small. But
//! a small window costs an upload one round trip each time that it fills. So h2 is given a wide
//! window, and its SETTINGS frame is changed to announce only a part. A stream gets the withheld
//! rest once its handler needs it.

use std::sync::Mutex;

use super::authority::FRAME_HEAD_BYTES;
use crate::admission::lock;

/// The part that a stream gets for its handler, as a multiple of the window that it began with.
const WITHHELD: u32 = 15;

/// h2's window as such a multiple.
const FACTOR: u32 = 1 + WITHHELD;

const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// The length, type and flags of a `WINDOW_UPDATE` frame.
const WINDOW_UPDATE: [u8; 5] = [0, 0, 4, 8, 0];

/// The head of a SETTINGS frame with one setting.
const ONE_SETTING: [u8; FRAME_HEAD_BYTES] = [0, 0, 6, 4, 0, 0, 0, 0, 0];

/// The frames that a connection has yet to send besides those of h2.
#[derive(Debug, Default)]
pub(in crate::http) struct Windows(Mutex<Vec<u8>>);

/// The window that h2 must use, if the client is to see `announced`.
pub(in crate::http) const fn wide(announced: u32) -> u32 {
    announced * FACTOR
}

/// HTTP/2 allows a window 31 bits.
pub(in crate::http) fn size(bytes: usize) -> u32 {
    i32::try_from(bytes).unwrap_or(i32::MAX).unsigned_abs()
}

/// Narrows the window in `frame`, which is the first output of h2, and caps its limit on streams.
pub(super) fn withhold(frame: &mut [u8], streams_max: u32) {
    let settings = frame.get_mut(FRAME_HEAD_BYTES..).unwrap_or_default();
    for [id @ .., a, b, c, d] in settings.as_chunks_mut::<6>().0 {
        if *id == INITIAL_WINDOW_SIZE {
            [*a, *b, *c, *d] = (u32::from_be_bytes([*a, *b, *c, *d]) / FACTOR).to_be_bytes();
        } else if *id == MAX_CONCURRENT_STREAMS {
            let streams = u32::from_be_bytes([*a, *b, *c, *d]).min(streams_max);
            [*a, *b, *c, *d] = streams.to_be_bytes();
        }
    }
}

impl Windows {
    /// Gives `stream` the rest of its window. Call this at most once for a stream.
    pub(in crate::http) fn widen(&self, stream: u32, announced: u32) {
        let rest = announced * WITHHELD;
        let (stream, rest) = (stream.to_be_bytes(), rest.to_be_bytes());
        lock(&self.0).extend([&WINDOW_UPDATE[..], &stream, &rest].concat());
    }

    /// Changes the window of all streams. h2 must not see the acknowledgement of this frame.
    pub(super) fn announce(&self, window: u32) {
        let frame = [
            &ONE_SETTING[..],
            &INITIAL_WINDOW_SIZE,
            &window.to_be_bytes(),
        ];
        lock(&self.0).extend(frame.concat());
    }

    /// The frames to send next. They must go between two frames of h2.
    pub(super) fn take(&self) -> Vec<u8> {
        std::mem::take(&mut lock(&self.0))
    }
}
