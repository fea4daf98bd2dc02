//! Checks the sender (H1), the receiver (H2) and the verification (H3) of a snapshot transfer.
//!
//! * **H1.** A sender reports the true result, keeps to its frame size, rate and pauses, and gives
//!   up exactly after its limit of streams without progress.
//! * **H2.** A receiver takes one snapshot at a time, refuses only for cause, and keeps what has
//!   arrived when a stream breaks. It ends up with the newest history that fits, and is sent none
//!   that it has.
//! * **H3.** Verification rejects a snapshot whose position, hash or slices differ from its header.
//!
//! A transfer sends a header, then the *slices* (files of watch history), and then the store's
//! rows. If its *stream* breaks, a new stream resumes at the position (cursor) that the receiver
//! requests.
//!
//! Each type wraps one of core's state machines, and checks its decisions against the actual
//! course of the transfer.

use std::time::Duration;

use quorate_core::snapshot::{
    Cursor, Offer, Part, Receiver, SendStep, Sender, SnapshotFrame, SnapshotHeader,
    SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_core::store::{SliceId, SliceSum, Store};
use quorate_core::{Instant, LogId};

use super::{Verdict, Violation, ensure};

/// H1: a sender reports the correct result, respects its rate limit, and gives up only after its
/// limit of streams without progress.
#[derive(Clone, Debug)]
pub(crate) struct CheckedSender {
    node_index: usize,
    sender: Sender,
    limits: TransferLimits,
    /// For each stream, the position that the receiver requested.
    streams: Vec<Option<Cursor>>,
    /// When the previous frame was sent, and its size.
    sent: Option<(Instant, usize)>,
}

impl CheckedSender {
    pub(crate) fn new(node_index: usize, limits: TransferLimits) -> Self {
        Self {
            node_index,
            sender: Sender::new(limits),
            limits,
            streams: vec![None],
            sent: None,
        }
    }

    pub(crate) const fn limits(&self) -> &TransferLimits {
        &self.limits
    }

    /// Passes the receiver's `reply` to the sender, and checks its next step.
    pub(crate) fn on_reply(&mut self, reply: &SnapshotReply) -> Result<SendStep, Violation> {
        let step = self.sender.on_reply(reply.clone());
        let current = self.streams.last_mut().expect("there is a stream");
        let expected = match reply {
            SnapshotReply::From { .. } if current.is_some() => {
                return self.check_interruption(step);
            }
            SnapshotReply::From { cursor, .. } => {
                *current = Some(cursor.clone());
                None
            }
            SnapshotReply::Received => Some((true, Duration::ZERO)),
            SnapshotReply::Refused(SnapshotRefusal::Disk) => {
                Some((false, self.limits.full_disk_pause))
            }
            SnapshotReply::Refused(_) => Some((false, self.limits.retry_pause)),
        };
        let is_expected = match expected {
            Some(result) => result_of(&step) == Some(result),
            None => matches!(step, SendStep::Stream(_)),
        };
        ensure(is_expected, "H1", &[self.node_index], || {
            format!(
                "a snapshot sender responds to {reply:?} with {step:?}; expected the result \
                 {expected:?}"
            )
        })?;
        Ok(step)
    }

    pub(crate) fn on_interrupted(&mut self) -> Result<SendStep, Violation> {
        let step = self.sender.on_interrupted();
        self.check_interruption(step)
    }

    /// Checks that the sender reconnects after a broken stream, or gives up at its limit of streams
    /// without progress.
    fn check_interruption(&mut self, step: SendStep) -> Result<SendStep, Violation> {
        let (mut stalled, mut last_cursor) = (0, &None);
        for cursor in &self.streams {
            stalled += 1;
            if cursor.is_some() && cursor != last_cursor {
                (stalled, last_cursor) = (0, cursor);
            }
        }
        let retry_pause = self.limits.retry_pause;
        let is_expected = if stalled < self.limits.stalled_streams_max {
            matches!(step, SendStep::Reconnect { pause } if pause == retry_pause)
        } else {
            result_of(&step) == Some((false, retry_pause))
        };
        ensure(is_expected, "H1", &[self.node_index], || {
            format!(
                "after {stalled} streams without progress, a snapshot sender wrongly chooses \
                 {step:?}"
            )
        })?;
        self.streams.push(None);
        Ok(step)
    }

    /// Returns how long a frame that is ready at `now` must wait.
    pub(crate) fn delay(&mut self, now: Instant, bytes: usize) -> Result<Duration, Violation> {
        let at = self.sender.schedule_frame(now, bytes);
        let allowed = self.sent.map_or(now, |(at, bytes)| {
            let nanos = bytes as u64 * 1_000_000_000 / self.limits.bytes_per_second;
            now.max(at + Duration::from_nanos(nanos))
        });
        let is_on_time = at.0.abs_diff(allowed.0) < 1_000;
        ensure(is_on_time, "H1", &[self.node_index], || {
            format!("a snapshot frame is sent at {at}; its rate limit implies {allowed}")
        })?;
        self.sent = Some((at, bytes));
        Ok(at.since(now))
    }

    /// Checks that a frame is filled to the limit, and exceeds it by at most its last row.
    pub(crate) fn check_size(&self, header: &SnapshotHeader, frame: &SnapshotFrame) -> Verdict {
        let limit = self.limits.frame_bytes;
        let fits = match frame {
            SnapshotFrame::Slice {
                place,
                offset,
                bytes,
            } => {
                let file = header.slices.get(*place as usize).and_then(|it| it.bytes);
                let remaining = file.unwrap_or(0).saturating_sub(*offset);
                bytes.len() as u64 == remaining.min(limit as u64)
            }
            SnapshotFrame::Rows(rows) => {
                let sizes = rows.iter().rev().skip(1);
                sizes.map(|(key, row)| key.len() + row.len()).sum::<usize>() < limit
            }
            SnapshotFrame::Header(_) | SnapshotFrame::End { .. } => true,
        };
        ensure(fits, "H1", &[self.node_index], || {
            format!("a snapshot frame does not keep to the size of {limit} bytes")
        })
    }
}

/// Whether the snapshot was delivered, and the pause before the next, if `step` ends the transfer.
fn result_of(step: &SendStep) -> Option<(bool, Duration)> {
    let SendStep::Finish { delivered, pause } = step else {
        return None;
    };
    Some((*delivered, *pause))
}

/// A snapshot that has begun to arrive.
#[derive(Clone, Debug)]
struct PartialSnapshot {
    header: SnapshotHeader,
    /// When its stream broke, unless it has been resumed.
    interrupted_at: Option<Instant>,
}

/// H2: a receiver takes one snapshot at a time, refuses only for a valid reason, and keeps what has
/// arrived when a stream breaks. It ends up with the newest history that fits, and is sent no slice
/// that it already has.
///
/// The resume position is checked indirectly: the received snapshot must equal the sent one.
#[derive(Clone, Debug)]
pub(crate) struct CheckedReceiver {
    node_index: usize,
    receiver: Receiver,
    resume_timeout: Duration,
    partial: Option<PartialSnapshot>,
    /// The last entry of a verified snapshot that waits to be installed.
    ready: Option<LogId>,
    /// The last entry of the snapshot that was installed last.
    installed: Option<LogId>,
    /// A verification has failed since the last installation.
    has_failed: bool,
}

impl CheckedReceiver {
    pub(crate) const fn new(node_index: usize, limits: &TransferLimits) -> Self {
        Self {
            node_index,
            receiver: Receiver::new(limits),
            resume_timeout: limits.resume_timeout,
            partial: None,
            ready: None,
            installed: None,
            has_failed: false,
        }
    }

    fn ensure(&self, holds: bool, description: impl FnOnce() -> String) -> Verdict {
        ensure(holds, "H2", &[self.node_index], || {
            format!("a snapshot receiver {}", description())
        })
    }

    /// Checks the receiver's reply to `header`. `local` has the length of its own file for each
    /// slice, and `available` is its free disk space.
    pub(crate) fn on_header(
        &mut self,
        header: &SnapshotHeader,
        local: &[Option<u64>],
        available: Option<u64>,
    ) -> Result<Offer, Violation> {
        let offer = self.receiver.on_header(header.clone(), local, available);
        let is_receiving = (self.partial.as_ref()).is_some_and(|it| it.interrupted_at.is_none());
        let is_busy = is_receiving || self.ready.is_some();
        let is_installed = self.installed >= Some(header.last);
        let is_valid = header.slices.is_sorted_by(|one, next| one.id < next.id);
        let resumes = (self.partial.as_ref()).is_some_and(|it| it.header == *header);
        let is_expected = match (&offer.reply, &offer.build) {
            (SnapshotReply::From { .. }, _) if is_busy || is_installed || !is_valid => false,
            (SnapshotReply::From { .. }, None) => resumes,
            (SnapshotReply::From { have, .. }, Some(build)) => {
                !resumes && self.is_valid_history_selection(header, build, have, local, available)
            }
            (SnapshotReply::Received, None) => is_installed,
            (SnapshotReply::Refused(SnapshotRefusal::Busy), None) => is_busy,
            (SnapshotReply::Refused(SnapshotRefusal::Damaged), None) => !is_valid,
            (SnapshotReply::Received | SnapshotReply::Refused(_), _) => false,
        };
        self.ensure(is_expected, || {
            format!(
                "with {available:?} free bytes and the slices {local:?} responds to {header:?} \
                 with {offer:?}: {self:?}"
            )
        })?;
        if let SnapshotReply::From { .. } = offer.reply {
            let (header, interrupted_at) = (header.clone(), None);
            self.partial = Some(PartialSnapshot {
                header,
                interrupted_at,
            });
        }
        Ok(offer)
    }

    /// Whether the receiver has chosen valid slices. `build` is `header` without the slices that it
    /// declines, and `skipped` has the positions of those that will not be sent.
    ///
    /// - It keeps the newest slices, without a gap, and each of them is either local or sent.
    /// - The slices that are sent leave a quarter of the free space for the store's rows.
    /// - It declines no slice while all missing ones would fit in a quarter of the free space.
    fn is_valid_history_selection(
        &self,
        header: &SnapshotHeader,
        build: &SnapshotHeader,
        skipped: &[u32],
        local: &[Option<u64>],
        available: Option<u64>,
    ) -> bool {
        let (available, mut sent_bytes, mut missing_bytes) = (available.unwrap_or(u64::MAX), 0, 0);
        let mut has_declined = false;
        for (position, (file, kept)) in header.slices.iter().zip(&build.slices).enumerate().rev() {
            let Some(bytes) = file.bytes else {
                continue;
            };
            // After a failed verification, a local file may be the cause.
            let is_local = local[position] == file.bytes && !self.has_failed;
            let is_sent = !skipped.iter().any(|&it| it as usize == position);
            missing_bytes += if is_local { 0 } else { bytes };
            sent_bytes += if is_sent { bytes } else { 0 };
            let is_expected = match kept.bytes {
                Some(_) => kept == file && !has_declined && is_sent != is_local,
                None => !is_sent && missing_bytes > available / 4,
            };
            if !is_expected {
                return false;
            }
            has_declined |= kept.bytes.is_none();
        }
        sent_bytes <= available - available / 4
    }

    /// Passes a valid frame to the receiver, which must accept it.
    pub(crate) fn on_frame(&mut self, frame: SnapshotFrame) -> Result<Part, Violation> {
        self.receiver.on_frame(frame).map_err(|description| {
            let description = format!(
                "n{} rejects a valid snapshot frame: {description}",
                self.node_index
            );
            Violation::new("R15", &[self.node_index], description)
        })
    }

    /// Checks that a copy of the receiver rejects `frame`, which is out of sequence.
    pub(crate) fn check_rejects(&self, frame: &SnapshotFrame) -> Verdict {
        let result = self.receiver.clone().on_frame(frame.clone());
        self.ensure(result.is_err(), || {
            format!("accepts {frame:?} at {:?}", self.partial)
        })
    }

    pub(crate) fn on_interrupted(&mut self, now: Instant) {
        self.receiver.on_interrupted(now);
        if let Some(partial) = &mut self.partial {
            partial.interrupted_at = Some(now);
        }
    }

    pub(crate) fn on_aborted(&mut self) {
        self.receiver.on_aborted();
        self.partial = None;
    }

    /// Passes the current time to the receiver. Returns whether it has stopped waiting for an
    /// interrupted snapshot to resume.
    pub(crate) fn on_time(&mut self, now: Instant) -> Result<bool, Violation> {
        let since = self.partial.as_ref().and_then(|it| it.interrupted_at);
        let deadline = since.map(|since| since + self.resume_timeout);
        let is_due = deadline.is_some_and(|deadline| deadline <= now);
        let found = (self.receiver.deadline(), self.receiver.on_deadline(now));
        let is_expected = found == (deadline, is_due) && self.receiver.ready() == self.ready;
        self.ensure(is_expected, || {
            format!(
                "interrupted at {since:?} has (deadline, expired) = {found:?} at {now}; expected \
                 {deadline:?}"
            )
        })?;
        self.partial.take_if(|_| is_due);
        Ok(is_due)
    }

    pub(crate) fn on_verified(
        &mut self,
        result: Result<LogId, SnapshotRefusal>,
    ) -> Result<SnapshotReply, Violation> {
        let reply = self.receiver.on_verified(result);
        (self.partial, self.ready) = (None, result.ok());
        self.has_failed |= result == Err(SnapshotRefusal::Damaged);
        let expected = result.map_or_else(SnapshotReply::Refused, |_| SnapshotReply::Received);
        self.ensure(reply == expected, || {
            format!("reports {result:?} as {reply:?}; expected {expected:?}")
        })?;
        Ok(reply)
    }

    pub(crate) const fn is_ready(&self) -> bool {
        self.ready.is_some()
    }

    pub(crate) fn on_installed(&mut self) {
        self.receiver.on_installed();
        (self.installed, self.has_failed) = (self.ready.take(), false);
    }

    pub(crate) fn on_discarded(&mut self) {
        self.receiver.on_discarded();
        self.ready = None;
    }
}

/// H3: given that `header` verifies `store`, any change to the header or a slice must be rejected.
pub(crate) fn check_verification(
    node_index: usize,
    header: &SnapshotHeader,
    store: &Store,
    sum_of: impl Fn(SliceId) -> Option<SliceSum>,
) -> Verdict {
    let mut altered = vec![header.clone(); 3];
    altered[0].hash ^= 1;
    altered[1].last.term.0 += 1;
    altered[2].last.index.0 += 1;
    let mut is_correct = true;
    for (position, file) in header.slices.iter().enumerate().rev().take(3) {
        altered.push(header.clone());
        altered.last_mut().expect("pushed").slices.remove(position);
        for wrong in [None, Some(SliceSum::default())] {
            let sum_of = |id| if id == file.id { wrong } else { sum_of(id) };
            is_correct &= header.verify(store, sum_of).is_err() == file.bytes.is_some();
        }
    }
    is_correct &= altered.iter().all(|it| it.verify(store, &sum_of).is_err());
    ensure(is_correct, "H3", &[node_index], || {
        format!(
            "verification at n{node_index} gives the wrong result for an altered copy of {header:?}"
        )
    })
}
