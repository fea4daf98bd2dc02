//! H1 to H3: the decisions at both ends of a snapshot transfer.
//!
//! Each type wraps one of core's machines, and records what really happened to it.

use std::time::Duration;

use quorate_core::snapshot::{
    Cursor, Offer, Part, Receiver, SendStep, Sender, SnapshotFrame, SnapshotHeader,
    SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_core::store::{SliceId, SliceSum, Store};
use quorate_core::{Instant, LogId};

use super::{Verdict, Violation, ensure};

/// H1: a sender reports the true result, keeps to its pace, and gives up only after its limit of
/// streams without progress.
#[derive(Clone, Debug)]
pub(crate) struct CheckedSender {
    node_index: usize,
    sender: Sender,
    limits: TransferLimits,
    /// For each stream, the position that the receiver asked for.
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

    pub(crate) fn on_reply(&mut self, reply: &SnapshotReply) -> Result<SendStep, Violation> {
        let step = self.sender.on_reply(reply.clone());
        let current = self.streams.last_mut().expect("there is a stream");
        let expected = match reply {
            SnapshotReply::From { .. } if current.is_some() => return self.interrupted(step),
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
        let is_right = match expected {
            Some(result) => finish_of(&step) == Some(result),
            None => matches!(step, SendStep::Stream(_)),
        };
        ensure(is_right, "H1", &[self.node_index], || {
            format!("a snapshot sender responds to {reply:?} with {step:?}")
        })?;
        Ok(step)
    }

    pub(crate) fn on_interrupted(&mut self) -> Result<SendStep, Violation> {
        let step = self.sender.on_interrupted();
        self.interrupted(step)
    }

    fn interrupted(&mut self, step: SendStep) -> Result<SendStep, Violation> {
        let (mut stalled, mut reached) = (0, &None);
        for cursor in &self.streams {
            stalled += 1;
            if cursor.is_some() && cursor != reached {
                (stalled, reached) = (0, cursor);
            }
        }
        let expected = self.limits.retry_pause;
        let is_right = match stalled < self.limits.stalled_streams_max {
            true => matches!(step, SendStep::Reconnect { pause } if pause == expected),
            false => finish_of(&step) == Some((false, expected)),
        };
        ensure(is_right, "H1", &[self.node_index], || {
            format!("after {stalled} streams without progress, a snapshot sender does {step:?}")
        })?;
        self.streams.push(None);
        Ok(step)
    }

    /// How long a frame that is ready at `now` waits.
    pub(crate) fn delay(&mut self, now: Instant, bytes: usize) -> Result<Duration, Violation> {
        let at = self.sender.schedule_frame(now, bytes);
        let allowed = self.sent.map_or(now, |(at, bytes)| {
            let nanos = bytes as u64 * 1_000_000_000 / self.limits.bytes_per_second;
            now.max(at + Duration::from_nanos(nanos))
        });
        ensure(
            at.0.abs_diff(allowed.0) < 1_000,
            "H1",
            &[self.node_index],
            || format!("a snapshot frame is sent at {at}, but its rate allows it at {allowed}"),
        )?;
        self.sent = Some((at, bytes));
        Ok(at.since(now))
    }

    /// A frame is filled to the limit, and exceeds it by at most its last row.
    pub(crate) fn check_size(&self, header: &SnapshotHeader, frame: &SnapshotFrame) -> Verdict {
        let limit = self.limits.frame_bytes;
        let fits = match frame {
            SnapshotFrame::Slice {
                place,
                offset,
                bytes,
            } => {
                let file = header.slices.get(*place as usize).and_then(|it| it.bytes);
                let left = file.unwrap_or(0).saturating_sub(*offset);
                bytes.len() as u64 == left.min(limit as u64)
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

fn finish_of(step: &SendStep) -> Option<(bool, Duration)> {
    let SendStep::Finish { delivered, pause } = step else {
        return None;
    };
    Some((*delivered, *pause))
}

/// A snapshot that has begun to arrive.
#[derive(Clone, Debug)]
struct Partial {
    header: SnapshotHeader,
    /// When its stream broke, if it has none.
    interrupted: Option<Instant>,
}

/// H2: a receiver takes one snapshot at a time, refuses only for cause, and keeps what has arrived
/// when a stream breaks. It ends up with the newest history that fits, and is sent none twice.
///
/// That it resumes at the right position shows in the result, which must equal what was sent.
#[derive(Clone, Debug)]
pub(crate) struct CheckedReceiver {
    node_index: usize,
    receiver: Receiver,
    resume_timeout: Duration,
    partial: Option<Partial>,
    ready: Option<LogId>,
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

    pub(crate) fn on_header(
        &mut self,
        header: &SnapshotHeader,
        local: &[Option<u64>],
        available: Option<u64>,
    ) -> Result<Offer, Violation> {
        let offer = self.receiver.on_header(header.clone(), local, available);
        let is_receiving = (self.partial.as_ref()).is_some_and(|it| it.interrupted.is_none());
        let is_busy = is_receiving || self.ready.is_some();
        let is_installed = self.installed >= Some(header.last);
        let is_valid = header.slices.is_sorted_by(|one, next| one.id < next.id);
        let resumes = (self.partial.as_ref()).is_some_and(|it| it.header == *header);
        let is_right = match (&offer.reply, &offer.build) {
            (SnapshotReply::From { .. }, _) if is_busy || is_installed || !is_valid => false,
            (SnapshotReply::From { .. }, None) => resumes,
            (SnapshotReply::From { have, .. }, Some(build)) => {
                !resumes && self.selects_history(header, build, have, local, available)
            }
            (SnapshotReply::Received, None) => is_installed,
            (SnapshotReply::Refused(SnapshotRefusal::Busy), None) => is_busy,
            (SnapshotReply::Refused(SnapshotRefusal::Damaged), None) => !is_valid,
            (SnapshotReply::Received | SnapshotReply::Refused(_), _) => false,
        };
        self.ensure(is_right, || {
            format!(
                "with {available:?} free bytes and the slices {local:?} responds to {header:?} \
                 with {offer:?}: {self:?}"
            )
        })?;
        if let SnapshotReply::From { .. } = offer.reply {
            let (header, interrupted) = (header.clone(), None);
            self.partial = Some(Partial {
                header,
                interrupted,
            });
        }
        Ok(offer)
    }

    /// Whether `build` keeps the newest slices of `header` without a gap, each of them is either
    /// here or sent, and those that are sent leave space for the tables. None is declined while
    /// space is ample.
    fn selects_history(
        &self,
        header: &SnapshotHeader,
        build: &SnapshotHeader,
        skipped: &[u32],
        local: &[Option<u64>],
        available: Option<u64>,
    ) -> bool {
        let (available, mut sent, mut lacking) = (available.unwrap_or(u64::MAX), 0, 0);
        let mut has_declined = false;
        for (position, (file, kept)) in header.slices.iter().zip(&build.slices).enumerate().rev() {
            let Some(bytes) = file.bytes else {
                continue;
            };
            // After a failed verification, a local file may be the cause.
            let is_here = local[position] == file.bytes && !self.has_failed;
            let is_sent = !skipped.iter().any(|&it| it as usize == position);
            lacking += if is_here { 0 } else { bytes };
            sent += if is_sent { bytes } else { 0 };
            let is_right = match kept.bytes {
                Some(_) => kept == file && !has_declined && is_sent != is_here,
                None => !is_sent && lacking > available / 4,
            };
            if !is_right {
                return false;
            }
            has_declined |= kept.bytes.is_none();
        }
        sent <= available - available / 4
    }

    /// Passes on a frame that an honest sender sent.
    pub(crate) fn on_frame(&mut self, frame: SnapshotFrame) -> Result<Part, Violation> {
        self.receiver.on_frame(frame).map_err(|description| {
            let description = format!(
                "n{} rejects a valid snapshot frame: {description}",
                self.node_index
            );
            Violation::new("R15", &[self.node_index], description)
        })
    }

    /// A copy of the receiver must refuse `frame`, which is not the next one.
    pub(crate) fn refuses(&self, frame: &SnapshotFrame) -> Verdict {
        let result = self.receiver.clone().on_frame(frame.clone());
        self.ensure(result.is_err(), || {
            format!("accepts {frame:?} at {:?}", self.partial)
        })
    }

    pub(crate) fn on_interrupted(&mut self, now: Instant) {
        self.receiver.on_interrupted(now);
        if let Some(partial) = &mut self.partial {
            partial.interrupted = Some(now);
        }
    }

    pub(crate) fn on_aborted(&mut self) {
        self.receiver.on_aborted();
        self.partial = None;
    }

    /// Returns whether an interrupted snapshot has expired.
    pub(crate) fn on_time(&mut self, now: Instant) -> Result<bool, Violation> {
        let since = self.partial.as_ref().and_then(|it| it.interrupted);
        let deadline = since.map(|since| since + self.resume_timeout);
        let is_due = deadline.is_some_and(|deadline| deadline <= now);
        let found = (self.receiver.deadline(), self.receiver.on_deadline(now));
        let is_right = found == (deadline, is_due) && self.receiver.ready() == self.ready;
        self.ensure(is_right, || {
            format!("interrupted at {since:?} has the deadline and expiry {found:?} at {now}")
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
            format!("reports {result:?} as {reply:?}")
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

/// H3: `header` has verified `store`, so it must reject every alteration of itself or a slice.
pub(crate) fn verification_is_strict(
    node_index: usize,
    header: &SnapshotHeader,
    store: &Store,
    sum_of: impl Fn(SliceId) -> Option<SliceSum>,
) -> Verdict {
    let mut altered = vec![header.clone(); 3];
    altered[0].hash ^= 1;
    altered[1].last.term.0 += 1;
    altered[2].last.index.0 += 1;
    let mut is_strict = true;
    for (position, file) in header.slices.iter().enumerate().rev().take(3) {
        altered.push(header.clone());
        altered.last_mut().expect("pushed").slices.remove(position);
        for wrong in [None, Some(SliceSum::default())] {
            let sum_of = |id| if id == file.id { wrong } else { sum_of(id) };
            is_strict &= header.verify(store, sum_of).is_err() == file.bytes.is_some();
        }
    }
    is_strict &= altered.iter().all(|it| it.verify(store, &sum_of).is_err());
    ensure(is_strict, "H3", &[node_index], || {
        format!("n{node_index} misjudges an altered copy of the snapshot {header:?}")
    })
}
