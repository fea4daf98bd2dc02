//! Reads and writes checksummed snapshot frames on a stream.

use quorate_core::codec::{self, DecodeError, HEADER_BYTES};
use quorate_core::snapshot::{SnapshotFrame, SnapshotReply};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The frame size limit. The largest valid frame is a single row that holds an event with its new
/// and previous value.
const FRAME_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    #[error("stream interrupted: {0}")]
    Broken(#[from] std::io::Error),
    #[error("invalid frame: {0}")]
    Damaged(#[from] DecodeError),
}

pub(super) async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<SnapshotFrame, FrameError> {
    let bytes = read(stream).await?;
    // Decoding takes milliseconds, for which Raft's messages would wait on this thread.
    let decoded = tokio::task::spawn_blocking(move || codec::decode_snapshot(&bytes));
    Ok(decoded.await.map_err(std::io::Error::other)??)
}

pub(super) async fn read_reply(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<SnapshotReply, FrameError> {
    Ok(codec::decode_snapshot_reply(&read(stream).await?)?)
}

pub(super) async fn write_reply(
    stream: &mut (impl AsyncWrite + Unpin),
    reply: &SnapshotReply,
) -> Result<(), FrameError> {
    stream
        .write_all(&codec::encode_snapshot_reply(reply))
        .await?;
    stream.flush().await?;
    Ok(())
}

async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, FrameError> {
    let mut frame = vec![0; HEADER_BYTES];
    stream.read_exact(&mut frame).await?;
    let length = codec::frame_bytes(&frame)?.ok_or(DecodeError::Truncated)?;
    if length > FRAME_BYTES_MAX {
        return Err(DecodeError::TooLong.into());
    }
    frame.resize(length, 0);
    stream.read_exact(&mut frame[HEADER_BYTES..]).await?;
    Ok(frame)
}
