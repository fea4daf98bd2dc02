//! Announces lower limits to an HTTP/2 client than h2 enforces, and changes them where h2 cannot:
//! the flow-control window of one stream, and the number of streams.
//!
//! A request that waits for memory buffers what its window admits, so windows must start small. But
//! a small window costs an upload one round trip each time that it fills. So h2 is given a wide
//! window, and its SETTINGS frame is changed to announce only a part. A stream gets the withheld
//! rest once its handler needs it.

use std::sync::Mutex;

use crate::admission::lock;

/// The wide window as a multiple of the announced one.
const FACTOR: u32 = 16;

const FRAME_HEAD_BYTES: usize = 9;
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

/// Narrows the window in `frame`, which is the first output of h2, and sets its limit on streams.
pub(super) fn withhold(frame: &mut [u8], streams: Option<u32>) {
    let settings = frame.get_mut(FRAME_HEAD_BYTES..).unwrap_or_default();
    for [id @ .., a, b, c, d] in settings.as_chunks_mut::<6>().0 {
        if *id == INITIAL_WINDOW_SIZE {
            [*a, *b, *c, *d] = (u32::from_be_bytes([*a, *b, *c, *d]) / FACTOR).to_be_bytes();
        } else if let (MAX_CONCURRENT_STREAMS, Some(streams)) = (*id, streams) {
            [*a, *b, *c, *d] = streams.to_be_bytes();
        }
    }
}

impl Windows {
    /// Gives `stream` the rest of its window. Call this at most once for a stream.
    pub(in crate::http) fn widen(&self, stream: u32, announced: u32) {
        let rest = wide(announced) - announced;
        let (stream, rest) = (stream.to_be_bytes(), rest.to_be_bytes());
        lock(&self.0).extend([&WINDOW_UPDATE[..], &stream, &rest].concat());
    }

    /// h2 must not see the acknowledgement of this frame.
    pub(super) fn limit_streams(&self, streams: u32) {
        let frame = [
            &ONE_SETTING[..],
            &MAX_CONCURRENT_STREAMS,
            &streams.to_be_bytes(),
        ];
        lock(&self.0).extend(frame.concat());
    }

    /// The frames to send next. They must go between two frames of h2.
    pub(super) fn take(&self) -> Vec<u8> {
        std::mem::take(&mut lock(&self.0))
    }
}
