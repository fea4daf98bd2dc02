//! Tests the decisions of a snapshot's sender and receiver.

use quorate_core::snapshot::{
    CheckpointReader, Cursor, Framer, Part, Receiver, SendStep, Sender, SliceFile, SnapshotFrame,
    SnapshotHeader, SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_core::store::{Value, ValueId, ValueRef};
use quorate_core::{ChangeId, Duration, Instant, V2Index};

use crate::fixtures::{id, millis};

/// The content of each slice. The sender has evicted the second.
const SLICES: [Option<&str>; 4] = [Some("abcd"), None, Some("efg"), Some("hi")];
const ROWS: [(&str, &str); 3] = [("k", "1"), ("l", "234"), ("m", "")];

const BUSY: SnapshotReply = SnapshotReply::Refused(SnapshotRefusal::Busy);

/// The checkpoint with `SLICES` and `ROWS`.
struct Checkpoint;

impl CheckpointReader for Checkpoint {
    fn next_values(
        &mut self,
        _: Option<ValueId>,
        _: &[u32],
        _: usize,
    ) -> Result<Vec<(ValueRef, Value)>, String> {
        Err("an unpacked snapshot has no separate values".into())
    }

    fn read_slice(&mut self, place: usize, offset: u64, length: usize) -> Result<Value, String> {
        let start = usize::try_from(offset).unwrap();
        Ok(SLICES[place].unwrap()[start..start + length].into())
    }

    fn next_row(&mut self, after: Option<&[u8]>) -> Result<Option<(Value, Value)>, String> {
        let next = ROWS.iter().find(|(key, _)| Some(key.as_bytes()) > after);
        Ok(next.map(|&(key, row)| (key.into(), row.into())))
    }
}

/// The header of that checkpoint, if its last entry is at `index`.
fn header(index: u64) -> SnapshotHeader {
    let slices = (1..).zip(SLICES).map(|(revision, content)| SliceFile {
        id: ChangeId {
            revision: V2Index(revision),
            sub: 0,
        },
        bytes: content.map(|content| content.len() as u64),
    });
    SnapshotHeader {
        packing: None,
        last: id(index, 1),
        hash: 7,
        slices: slices.collect(),
    }
}

fn resume_at(place: u32, offset: u64) -> SnapshotReply {
    SnapshotReply::From {
        cursor: Cursor::Slice { place, offset },
        have: Vec::new(),
    }
}

/// The reply of a receiver that has ample space, and none of the slices.
fn offer(receiver: &mut Receiver, index: u64) -> SnapshotReply {
    receiver.on_header(header(index), &[None; 4], None).reply
}

/// Whether the snapshot was delivered, and the pause before the next, if `step` ends the transfer.
fn result_of(step: &SendStep) -> Option<(bool, Duration)> {
    let &SendStep::Finish { delivered, pause } = step else {
        return None;
    };
    Some((delivered, pause))
}

#[test]
fn a_snapshot_arrives_in_full_frames_although_every_stream_breaks_after_one() {
    let mut limits = TransferLimits::default();
    (limits.frame_bytes, limits.stalled_streams_max) = (3, 1);
    let (mut sender, mut receiver) = (Sender::new(limits), Receiver::new(&limits));
    let chunk = |place: usize, bytes: &str, is_last| Part::Slice {
        id: header(5).slices[place].id,
        bytes: bytes.into(),
        is_last,
    };
    let rows = |rows: &[(&str, &str)]| {
        let values = rows.iter().map(|&(key, row)| (key.into(), row.into()));
        Part::Rows(values.collect())
    };
    let parts = [
        chunk(0, "abc", false),
        chunk(0, "d", true),
        chunk(2, "efg", true),
        chunk(3, "hi", true),
        rows(&ROWS[..2]),
        rows(&ROWS[2..]),
        Part::End,
    ];
    for (stream, expected) in parts.into_iter().enumerate() {
        let offer = receiver.on_header(header(5), &[None; 4], None);
        assert_eq!(offer.build, (stream == 0).then(|| header(5)));
        let SendStep::Stream(mut framer) = sender.on_reply(offer.reply) else {
            panic!("stream {stream} must begin");
        };
        let mut next_frame = || framer.next_frame(&header(5), &mut Checkpoint);
        let frame = next_frame().unwrap().unwrap();
        assert_eq!(next_frame().is_none(), expected == Part::End);
        let second_header = SnapshotFrame::Header(header(5));
        assert!(receiver.on_frame(second_header).is_err());
        assert_eq!(receiver.on_frame(frame.clone()), Ok(expected));
        assert!(receiver.on_frame(frame).is_err(), "a repeated frame");
        receiver.on_interrupted(Instant(0));
        assert_eq!(result_of(&sender.on_interrupted()), None);
    }
}

#[test]
fn an_empty_chunk_or_one_beyond_its_slice_is_refused() {
    let mut receiver = Receiver::new(&TransferLimits::default());
    offer(&mut receiver, 5);
    for bytes in ["", "abcde"] {
        let chunk = SnapshotFrame::Slice {
            place: 0,
            offset: 0,
            bytes: bytes.into(),
        };
        assert!(receiver.on_frame(chunk).is_err(), "{bytes:?}");
    }
}

#[test]
fn a_cursor_outside_the_snapshot_ends_the_stream() {
    for (place, offset) in [(0, 4), (1, 0), (4, 0)] {
        let mut framer = Framer::new(Cursor::Slice { place, offset }, Vec::new(), 1);
        let mut next_frame = || framer.next_frame(&header(5), &mut Checkpoint);
        assert!(next_frame().unwrap().is_err(), "{offset} in slice {place}");
        assert_eq!(next_frame(), None);
    }
}

#[test]
fn a_sender_reports_the_result_and_pauses_after_a_refusal() {
    use SnapshotRefusal::{Damaged, Disk};
    use SnapshotReply::{Received, Refused};

    let limits = TransferLimits::default();
    for (reply, expected) in [
        (Received, (true, Duration::ZERO)),
        (BUSY, (false, limits.retry_pause)),
        (Refused(Damaged), (false, limits.retry_pause)),
        (Refused(Disk), (false, limits.full_disk_pause)),
    ] {
        let step = Sender::new(limits).on_reply(reply);
        assert_eq!(result_of(&step), Some(expected));
    }
}

#[test]
fn a_sender_gives_up_after_its_limit_of_consecutive_streams_without_progress() {
    let limits = TransferLimits {
        stalled_streams_max: 2,
        ..TransferLimits::default()
    };
    // For each stream: the offset that the receiver requests, if it responds.
    for streams in [
        &[None, None][..],
        &[Some(0), Some(0), Some(0)],
        &[None, Some(0), None, Some(1), Some(1), None],
    ] {
        let mut sender = Sender::new(limits);
        for (number, &offset) in (1..).zip(streams) {
            if let Some(offset) = offset {
                sender.on_reply(resume_at(0, offset));
            }
            let step = sender.on_interrupted();
            if number == streams.len() {
                assert_eq!(result_of(&step), Some((false, limits.retry_pause)));
            } else {
                let pauses =
                    matches!(step, SendStep::Reconnect { pause } if pause == limits.retry_pause);
                assert!(pauses, "stream {number} of {streams:?}: {step:?}");
            }
        }
    }
}

#[test]
fn a_second_cursor_on_one_stream_closes_it() {
    let mut sender = Sender::new(TransferLimits::default());
    sender.on_reply(resume_at(0, 0));
    let step = sender.on_reply(resume_at(0, 1));
    assert!(matches!(step, SendStep::Reconnect { .. }), "{step:?}");
}

#[test]
fn a_sender_keeps_to_its_rate_and_earns_no_credit_while_idle() {
    let limits = TransferLimits {
        bytes_per_second: 1000,
        ..TransferLimits::default()
    };
    let mut sender = Sender::new(limits);
    let at = |time| Instant(0) + millis(time);
    for (ready, bytes, sent) in [
        (0, 10, 0),
        (1, 5, 10),
        (2, 1, 15),
        (99, 7, 99),
        (99, 1, 106),
    ] {
        assert_eq!(sender.schedule_frame(at(ready), bytes), at(sent));
    }
}

#[test]
fn a_receiver_takes_one_snapshot_at_a_time_and_none_that_it_has_installed() {
    let mut receiver = Receiver::new(&TransferLimits::default());
    let mut unordered = header(5);
    unordered.slices[0].id = unordered.slices[1].id;
    let reply = receiver.on_header(unordered, &[None; 4], None).reply;
    assert_eq!(reply, SnapshotReply::Refused(SnapshotRefusal::Damaged));

    assert_eq!(offer(&mut receiver, 5), resume_at(0, 0));
    assert_eq!([5, 6].map(|it| offer(&mut receiver, it)), [BUSY, BUSY]);
    receiver.on_aborted();
    let endings: [fn(&mut Receiver); 2] = [Receiver::on_discarded, Receiver::on_installed];
    for end in endings {
        assert_eq!(offer(&mut receiver, 5), resume_at(0, 0));
        assert_eq!(receiver.on_verified(Ok(id(5, 1))), SnapshotReply::Received);
        assert_eq!(receiver.ready(), Some(id(5, 1)));
        assert_eq!(offer(&mut receiver, 6), BUSY);
        end(&mut receiver);
        assert_eq!(receiver.ready(), None);
    }
    assert_eq!(offer(&mut receiver, 4), SnapshotReply::Received);
    assert_eq!(offer(&mut receiver, 5), SnapshotReply::Received);
    assert_eq!(offer(&mut receiver, 6), resume_at(0, 0));
}

#[test]
fn only_the_same_snapshot_resumes_and_only_until_the_timeout() {
    let limits = TransferLimits::default();
    let timeout = limits.resume_timeout;
    for (index, wait, resumes) in [
        (5, timeout - millis(1), true),
        (5, timeout, false),
        (6, millis(0), false),
    ] {
        let (mut receiver, now) = (Receiver::new(&limits), Instant(7));
        offer(&mut receiver, 5);
        assert_eq!(receiver.deadline(), None);
        receiver.on_interrupted(now);
        assert_eq!(receiver.deadline(), Some(now + timeout));
        assert_eq!(receiver.on_deadline(now + wait), wait == timeout);
        let offer = receiver.on_header(header(index), &[None; 4], None);
        assert_eq!(offer.build.is_none(), resumes, "{index} after {wait:?}");
    }
}

/// The positions of the slices that `receiver` keeps, and of those that it need not be sent.
fn select_slices(
    receiver: &mut Receiver,
    index: u64,
    local: [Option<u64>; 4],
    available: Option<u64>,
) -> (Vec<u32>, Vec<u32>) {
    let offer = receiver.on_header(header(index), &local, available);
    let (Some(build), SnapshotReply::From { have, .. }) = (offer.build, offer.reply) else {
        panic!("the snapshot must be accepted");
    };
    let kept = (0..).zip(build.slices).filter(|(_, it)| it.bytes.is_some());
    (kept.map(|(position, _)| position).collect(), have)
}

#[test]
fn a_receiver_keeps_the_newest_slices_that_fit_in_half_of_its_free_space() {
    let third = |bytes| [None, None, Some(bytes), None];
    for (local, available, kept, skipped) in [
        ([None; 4], Some(18), &[0, 2, 3][..], &[][..]),
        ([None; 4], Some(17), &[2, 3], &[0]),
        ([None; 4], Some(9), &[3], &[0, 2]),
        ([None; 4], Some(3), &[], &[0, 2, 3]),
        // A local file needs no space, unless its length is wrong.
        (third(3), Some(12), &[0, 2, 3], &[2]),
        (third(4), Some(12), &[2, 3], &[0]),
        // History has no gap, so the local file is of no use without the newer slice.
        (third(3), Some(3), &[], &[0, 2, 3]),
    ] {
        let mut receiver = Receiver::new(&TransferLimits::default());
        let selected = select_slices(&mut receiver, 5, local, available);
        assert_eq!(selected, (kept.into(), skipped.into()), "{available:?}");
    }
}

/// The local file may be what the verification has found to be corrupt.
#[test]
fn after_a_failed_verification_local_slices_are_sent_again_until_an_installation() {
    let mut receiver = Receiver::new(&TransferLimits::default());
    let local = [Some(4), None, None, None];
    for (result, reuses) in [
        (Err(SnapshotRefusal::Disk), true),
        (Err(SnapshotRefusal::Damaged), true),
        (Err(SnapshotRefusal::Disk), false),
        (Ok(id(5, 1)), false),
    ] {
        let (_, skipped) = select_slices(&mut receiver, 5, local, None);
        assert_eq!(skipped == [0], reuses, "before {result:?}");
        let expected = result.map_or_else(SnapshotReply::Refused, |_| SnapshotReply::Received);
        assert_eq!(receiver.on_verified(result), expected);
    }
    receiver.on_installed();
    let (_, skipped) = select_slices(&mut receiver, 6, local, None);
    assert_eq!(skipped, [0]);
}

#[test]
fn a_receiver_keeps_its_copy_of_a_slice_that_the_sender_has_lost() {
    let files = (1..).zip([None, Some(4), None, None, Some(2)]);
    let slices = files.map(|(index, bytes)| SliceFile {
        id: ChangeId {
            revision: V2Index(index),
            sub: 0,
        },
        bytes,
    });
    let header = SnapshotHeader {
        packing: None,
        last: id(9, 1),
        hash: 0,
        slices: slices.collect(),
    };
    let local = [Some(5), Some(4), Some(3), None, None];
    let offer = Receiver::new(&TransferLimits::default()).on_header(header, &local, None);
    let kept = Vec::from_iter(offer.build.unwrap().slices.iter().map(|it| it.bytes));
    assert_eq!(kept, [None, Some(4), Some(3), None, Some(2)]);
}
