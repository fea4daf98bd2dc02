//! Checks snapshot transfer: two senders compete for one receiver, over streams that break and
//! carry invalid frames.
//!
//! A snapshot consists of rows and slices. A *slice* is an immutable file that holds a part of the
//! event history.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::snapshot::{
    Cursor, Framer, Part, SendStep, SnapshotFrame, SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_core::store::Value;
use quorate_core::{ChangeId, Index, Instant, LogId, Term, V2Index};

use crate::check::transfer::{CheckedReceiver, CheckedSender};
use crate::check::{Verdict, Violation, ensure};
use crate::env::snapshot::{Incoming, Outgoing, SnapshotData};
use crate::env::tables::Tables;
use crate::rng::Draw;
use crate::world::transfers::next_frame;

const STEPS: usize = 150;
const TICK: Duration = Duration::from_millis(1);

struct Leader {
    snapshot: Outgoing,
    sender: CheckedSender,
    /// Set while its stream owns the receiver.
    framer: Option<Framer>,
}

struct Drill<'a> {
    draw: &'a mut Draw,
    limits: TransferLimits,
    now: Instant,
    receiver: CheckedReceiver,
    incoming: Option<Incoming>,
    /// The slices that the receiver asked for.
    requested: BTreeSet<ChangeId>,
}

pub(super) fn run(draw: &mut Draw) -> Verdict {
    let mut limits = TransferLimits::default();
    limits.frame_bytes = *draw.pick(&[2, 4, 9]);
    limits.bytes_per_second = draw.between(500, 20_000);
    limits.resume_timeout = TICK * *draw.pick(&[1, 4, 30]);
    limits.stalled_streams_max = *draw.pick(&[1, 2, 3]);
    let mut drill = Drill {
        draw,
        limits,
        now: Instant(0),
        receiver: CheckedReceiver::new(0, &limits),
        incoming: None,
        requested: BTreeSet::new(),
    };
    let mut leaders = [drill.new_leader(), drill.new_leader()];
    for _ in 0..STEPS {
        drill.now = drill.now + TICK;
        if drill.receiver.on_time(drill.now)? {
            drill.incoming = None;
        }
        match drill.draw.below(6) {
            0 if drill.receiver.is_ready() => drill.receiver.on_installed(),
            1 if drill.receiver.is_ready() => drill.receiver.on_discarded(),
            _ => {}
        }
        let leader = &mut leaders[usize::from(drill.draw.one_in(6))];
        let step = drill.advance(leader)?;
        if let Some(SendStep::Stream(framer)) = step {
            leader.framer = Some(framer);
        } else if let Some(SendStep::Finish { .. }) = step {
            let next = drill.new_leader();
            (leader.sender, leader.framer) = (next.sender, None);
            if drill.draw.percent(70) {
                leader.snapshot = next.snapshot;
            }
        } else if step.is_some() {
            leader.framer = None;
        }
    }
    Ok(())
}

impl Drill<'_> {
    /// A leader with a tiny snapshot, which tends to be newer as time passes.
    fn new_leader(&mut self) -> Leader {
        let draw = &mut *self.draw;
        let id = |revision| ChangeId {
            revision: V2Index(revision),
            sub: 0,
        };
        let rows = (0..*draw.pick(&[0, 1, 5])).map(|key: u8| (vec![key], vec![key; draw.index(4)]));
        let tables = Tables {
            rows: Rc::new(rows.collect()),
            applied: LogId {
                term: Term(1),
                index: Index(self.now.0 / 20_000_000 + draw.below(3)),
            },
            slices: (0..draw.below(4)).map(id).collect(),
        };
        let evicted = tables
            .slices
            .iter()
            .copied()
            .filter(|_| draw.one_in(5))
            .collect();
        let data = SnapshotData::with_files(tables, || (0..*draw.pick(&[1, 4, 5, 8])).collect());
        Leader {
            snapshot: Outgoing::new(Rc::new(data), draw.next_u64().into(), &evicted),
            sender: CheckedSender::new(0, self.limits),
            framer: None,
        }
    }

    fn advance(&mut self, leader: &mut Leader) -> Result<Option<SendStep>, Violation> {
        let is_streaming = leader.framer.is_some();
        let reply = match self.draw.below(40) {
            0..=5 => {
                if is_streaming {
                    self.receiver.on_interrupted(self.now);
                }
                return leader.sender.on_interrupted().map(Some);
            }
            // A second resume position violates the protocol, so the sender closes the stream.
            6 if is_streaming => {
                self.receiver.on_interrupted(self.now);
                let (cursor, have) = (Cursor::End, Vec::new());
                Some(SnapshotReply::From { cursor, have })
            }
            7 if is_streaming => {
                self.receiver.on_aborted();
                Some(SnapshotReply::Refused(SnapshotRefusal::Disk))
            }
            _ if is_streaming => self.send_frame(leader)?,
            _ => Some(self.send_header(&leader.snapshot)?),
        };
        reply.map(|it| leader.sender.on_reply(&it)).transpose()
    }

    fn send_header(&mut self, snapshot: &Outgoing) -> Result<SnapshotReply, Violation> {
        let mut header = snapshot.header.clone();
        if header.slices.len() > 1 && self.draw.one_in(10) {
            header.slices[0].id = header.slices[header.slices.len() - 1].id;
        }
        let draw = &mut *self.draw;
        let files = header.slices.iter();
        let local: Vec<_> = files
            .map(|file| *draw.pick(&[None, None, Some(4), file.bytes]))
            .collect();
        let available = draw.percent(50).then(|| draw.below(30));
        let offer = self.receiver.on_header(&header, &local, available)?;
        if let (Some(build), SnapshotReply::From { have, .. }) = (offer.build, &offer.reply) {
            let files = (0..).zip(&build.slices);
            let sent =
                files.filter(|(position, file)| file.bytes.is_some() && !have.contains(position));
            self.requested = sent.map(|(_, file)| file.id).collect();
            self.incoming = Some(Incoming::for_header(build));
        }
        Ok(offer.reply)
    }

    fn send_frame(&mut self, leader: &mut Leader) -> Result<Option<SnapshotReply>, Violation> {
        let (snapshot, sender) = (&leader.snapshot, &mut leader.sender);
        let framer = leader.framer.as_mut().expect("the transfer is streaming");
        let frame = next_frame(0, snapshot, framer)?;
        sender.check_size(&snapshot.header, &frame)?;
        sender.delay(self.now, self.draw.index(20))?;
        for invalid in invalid_variants(snapshot, &frame) {
            self.receiver.check_rejects(&invalid)?;
        }
        let part = self.receiver.on_frame(frame.clone())?;
        self.receiver.check_rejects(&frame)?;
        let is_end = part == Part::End;
        self.incoming
            .as_mut()
            .expect("a snapshot is being received")
            .store(part);
        if !is_end {
            return Ok(None);
        }
        let received = self
            .incoming
            .take()
            .expect("a snapshot is being received")
            .into_data();
        let is_intact = received == snapshot.data.with_only(&self.requested);
        let mut reader = &*snapshot.data;
        let is_over = framer.next_frame(&snapshot.header, &mut reader).is_none();
        ensure(is_intact && is_over, "H2", &[], || {
            format!("{:?} was sent, but {received:?} arrived", snapshot.data)
        })?;
        rejects_invalid_positions(snapshot)?;
        let (intact, corrupt) = (Ok(snapshot.header.last), Err(SnapshotRefusal::Damaged));
        let results = [intact, intact, corrupt, Err(SnapshotRefusal::Disk)];
        let result = *self.draw.pick(&results);
        self.receiver.on_verified(result).map(Some)
    }
}

/// Frames that must not be accepted in the place of `frame`.
fn invalid_variants(snapshot: &Outgoing, frame: &SnapshotFrame) -> Vec<SnapshotFrame> {
    let chunk = |place, offset, length| SnapshotFrame::Slice {
        place,
        offset,
        bytes: Value::from(vec![0_u8; length]),
    };
    let mut invalid = vec![SnapshotFrame::Header(snapshot.header.clone())];
    match *frame {
        SnapshotFrame::Slice { place, offset, .. } => {
            let length = snapshot.header.slices[place as usize].bytes.unwrap_or(0);
            let left = usize::try_from(length - offset).expect("a tiny slice");
            invalid.extend([chunk(place, offset, 0), chunk(place, offset, left + 1)]);
            invalid.extend([chunk(place, offset + 1, 1), chunk(place + 1, offset, 1)]);
            invalid.push(SnapshotFrame::Rows(vec![("a".into(), "b".into())]));
            invalid.push(SnapshotFrame::End { rows: 0 });
        }
        SnapshotFrame::Rows(ref rows) => {
            let repeated = rows.iter().chain(rows.last()).cloned().collect();
            invalid.extend([repeated, Vec::new()].map(SnapshotFrame::Rows));
            invalid.push(chunk(0, 0, 1));
        }
        SnapshotFrame::End { rows } => {
            let counts = [rows + 1, rows.wrapping_sub(1)];
            invalid.extend(counts.map(|rows| SnapshotFrame::End { rows }));
        }
        SnapshotFrame::Header(_) => {}
    }
    invalid
}

/// H1: a position outside the snapshot is an error, which ends the stream.
fn rejects_invalid_positions(snapshot: &Outgoing) -> Verdict {
    let ends = snapshot.header.slices.iter().map(|file| file.bytes);
    for (place, end) in (0..).zip(ends.chain([None])) {
        let offset = end.unwrap_or(0);
        let mut framer = Framer::new(Cursor::Slice { place, offset }, Vec::new(), 1);
        let mut reader = &*snapshot.data;
        let mut next = || framer.next_frame(&snapshot.header, &mut reader);
        let found = (next(), next());
        ensure(matches!(found, (Some(Err(_)), None)), "H1", &[], || {
            format!("reading beyond slice {place} at {offset} must fail, but gives {found:?}")
        })?;
    }
    Ok(())
}
