//! Snapshot transfers over streams that break, corrupt data or end early.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use quorate_core::codec;
use quorate_core::replica::Input;
use quorate_core::snapshot::{
    Framer, SnapshotFrame, SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_core::store::{Changes, Operation, Settings, Store, Value};
use quorate_core::wal::slice;
use quorate_core::{Index, LogId, Term};
use tokio::io::{AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};

use super::frames::read_reply;
use super::*;
use crate::config::Options;
use crate::storage::directory::DataDir;
use quorate_storage::history::{self, SliceFiles};
use quorate_storage::load::load;
use quorate_storage::os::Os;
use quorate_storage::rows::Compaction;
use quorate_storage::snapshot::{FrameReader, Incoming, Summary};
use quorate_storage::tables::Tables;
use quorate_storage::testing::{Corruption, DiskSpace, Scratch, apply, files_below, put};
use quorate_storage::values::{Values, Writer};

const NO_FILES: [PathBuf; 0] = [];

type Change = dyn Fn(usize, SnapshotFrame) -> Option<SnapshotFrame>;

fn at(index: u64) -> LogId {
    LogId {
        term: Term(1),
        index: Index(index),
    }
}

struct Sender {
    _scratch: Scratch,
    data_dir: DataDir,
    tables: Tables,
    summary: Summary,
    store: Store,
    changes: Changes,
}

impl Sender {
    fn new(keys: u64) -> Self {
        Self::with_values(keys, 300)
    }

    fn with_values(keys: u64, value_bytes: usize) -> Self {
        let scratch = Scratch::new();
        let data_dir =
            DataDir::open(&Options::new(scratch.path()), Os::disk(), true).expect("made");
        let mut store = Store::new();
        let settings = Settings {
            slice_bytes: 20_000,
            ..Settings::default()
        };
        apply(&mut store, Operation::Configure(settings));
        for key in 0..keys {
            let value = vec![b'v'; value_bytes];
            apply(&mut store, put(&format!("/key{key}"), value));
        }
        let changes = store.take_changes();
        let tables = write(&data_dir, &changes);
        let summary = Summary::from(&changes);
        Self {
            _scratch: scratch,
            data_dir,
            tables,
            summary,
            store,
            changes,
        }
    }

    fn source(&self) -> Arc<SnapshotSource> {
        let source =
            SnapshotSource::open(&self.summary, self.tables.view(), &self.data_dir.history());
        Arc::new(source.expect("all files are there"))
    }

    /// The encoded header, and the other frames as `change` returns them.
    fn encode_with(&self, change: &Change) -> Vec<Vec<u8>> {
        let source = self.source();
        let header = SnapshotFrame::Header(source.header().clone());
        let frames = read_frames(&source).enumerate();
        let changed = frames.filter_map(|(at, frame)| change(at, frame.expect("readable")));
        let all = std::iter::once(header).chain(changed);
        all.map(|frame| codec::encode_snapshot(&frame)).collect()
    }
}

fn write(data_dir: &DataDir, changes: &Changes) -> Tables {
    let tables = Tables::open(&Os::disk(), &data_dir.tables(1)).expect("opens");
    let mut writer = Writer::new(tables.values());
    for closed in &changes.closed {
        history::write(&data_dir.history(), closed, Some(&mut writer)).expect("written");
    }
    (tables.ingest(Some(writer), changes.encode())).expect("ingested");
    tables
}

fn start(data_dir: &DataDir, inbox: &Arc<Inbox<Mail>>) -> (Arc<Incoming>, Arc<super::Receiver>) {
    let generation = data_dir.generation().expect("there");
    let values = Values::open_read_only(data_dir.disk(), &data_dir.tables(generation));
    let values = Arc::new(values.expect("readable"));
    let local = Arc::new(SliceFiles::new(data_dir.history(), values));
    let (layout, limits) = ((**data_dir).clone(), TransferLimits::default());
    let incoming = Arc::new(Incoming::new(layout, generation, local, &limits));
    let server = super::Receiver::new(incoming.clone(), inbox.clone(), limits.read_timeout);
    (incoming, Arc::new(server))
}

struct Receiver {
    _scratch: Scratch,
    data_dir: DataDir,
    space: DiskSpace,
    incoming: Arc<Incoming>,
    server: Arc<super::Receiver>,
    inbox: Arc<Inbox<Mail>>,
}

impl Receiver {
    fn new() -> Self {
        let scratch = Scratch::new();
        let space = DiskSpace::default();
        let data_dir =
            DataDir::open(&Options::new(scratch.path()), space.disk(), true).expect("made");
        let inbox = Arc::new(Inbox::new(100));
        let (incoming, server) = start(&data_dir, &inbox);
        Self {
            _scratch: scratch,
            data_dir,
            space,
            incoming,
            server,
            inbox,
        }
    }

    fn restart(&mut self) {
        (self.incoming, self.server) = start(&self.data_dir, &self.inbox);
    }

    /// Asserts that a start would find all history of `store`.
    fn check_history(&self, tables: &Tables, store: &Store) {
        let files = self.data_dir.history();
        let survey = history::survey(&files).expect("readable");
        let lost = history::verify(&files, survey, tables.values(), store.slices());
        assert_eq!(lost.expect("readable"), []);
    }

    fn arrived(&self) -> Option<Box<Store>> {
        if self.inbox.len() == 0 {
            return None;
        }
        let mut mail = Vec::new();
        self.inbox.receive(&mut mail, None);
        assert_eq!(mail.len(), 1, "reported only once");
        match mail.pop() {
            Some(Mail::Input(Input::SnapshotReceived { store })) => Some(store),
            _ => panic!("unexpected input"),
        }
    }

    fn leftovers(&self) -> Vec<PathBuf> {
        self.leftovers_of(2)
    }

    fn leftovers_of(&self, generation: u64) -> Vec<PathBuf> {
        let files = files_below(self._scratch.path()).into_iter();
        let tables = format!("tables.{generation}");
        let is_left = |path: &PathBuf| path.starts_with("incoming") || path.starts_with(&tables);
        files.filter(is_left).collect()
    }
}

struct BreakingStreams {
    server: Arc<super::Receiver>,
    after: u64,
    sent: Arc<AtomicU64>,
}

impl BreakingStreams {
    fn never(receiver: &Receiver) -> Self {
        Self::after(receiver, u64::MAX)
    }

    fn after(receiver: &Receiver, bytes: u64) -> Self {
        Self {
            server: Arc::clone(&receiver.server),
            after: bytes,
            sent: Arc::default(),
        }
    }

    fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl Streams for BreakingStreams {
    type Read = ReadHalf<DuplexStream>;
    type Write = FailingWriter;

    async fn open(&self) -> Result<(Self::Read, Self::Write), String> {
        let (ours, theirs) = tokio::io::duplex(8 << 10);
        let (read, write) = tokio::io::split(theirs);
        tokio::spawn(Arc::clone(&self.server).serve("sender".to_owned(), read, write));
        let (read, inner) = tokio::io::split(ours);
        let write = FailingWriter {
            inner,
            left: self.after,
            sent: Arc::clone(&self.sent),
        };
        Ok((read, write))
    }
}

struct FailingWriter {
    inner: WriteHalf<DuplexStream>,
    left: u64,
    sent: Arc<AtomicU64>,
}

impl AsyncWrite for FailingWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let space = usize::try_from(self.left).unwrap_or(usize::MAX);
        let bytes = &bytes[..bytes.len().min(space)];
        if bytes.is_empty() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        if let Poll::Ready(Ok(count)) = &written {
            self.left -= *count as u64;
            self.sent.fetch_add(*count as u64, Ordering::Relaxed);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

async fn send(sender: &Sender, streams: &BreakingStreams) -> bool {
    send::send(sender.source(), Arc::new(|_| None), streams, "receiver").await
}

fn read_frames(
    source: &Arc<SnapshotSource>,
) -> impl Iterator<Item = Result<SnapshotFrame, String>> + use<> {
    let start = source.header().next(0, &[]);
    let framer = Framer::new(start, Vec::new(), SnapshotFrame::BYTES);
    let mut reader = FrameReader::new(Arc::clone(source), framer);
    std::iter::from_fn(move || reader.next_frame(&|_| None))
}

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let builder = builder.worker_threads(2).enable_time();
    builder.build().expect("a runtime")
}

#[test]
fn a_snapshot_arrives_intact_and_is_installed() {
    let (sender, receiver) = (Sender::new(600), Receiver::new());
    assert!(sender.summary.last() == at(601) && sender.source().header().slices.len() > 3);
    assert!(runtime().block_on(send(&sender, &BreakingStreams::never(&receiver))));
    let store = receiver.arrived().expect("the driver was notified");
    assert_eq!(
        (store.applied(), store.hash()),
        (at(601), sender.store.hash())
    );

    assert_eq!(
        receiver.data_dir.generation().expect("there"),
        1,
        "the snapshot is not installed yet"
    );
    let installed = receiver.incoming.install(at(601)).expect("installed");
    assert_eq!(receiver.data_dir.generation().expect("there"), 2);
    assert_eq!(installed.summary.last(), at(601));
    let loaded = load(&installed.tables).expect("sound");
    assert_eq!(loaded.hash(), sender.store.hash());
    receiver.check_history(&installed.tables, &loaded);
}

/// An operator has marked a slice `.lost`, and left its corrupt file in place.
#[test]
fn a_slice_marked_lost_does_not_prevent_a_transfer() {
    let (sender, receiver) = (Sender::new(600), Receiver::new());
    let history = sender.data_dir.history().path().to_owned();
    let name = slice::file_name(sender.source().header().slices[1].id);
    let at = history.join(&name).metadata().expect("a slice").len() / 2;
    Corruption::Flip { at, mask: 1 }.apply(&history.join(&name));
    std::fs::write(history.join(history::lost_marker(&name)), b"").expect("decided");
    assert!(runtime().block_on(send(&sender, &BreakingStreams::never(&receiver))));
    let store = receiver.arrived().expect("the driver was notified");
    assert_eq!(store.hash(), sender.store.hash());
}

#[test]
fn a_receiver_with_a_small_disk_takes_only_the_newest_history() {
    let (sender, receiver) = (Sender::new(600), Receiver::new());
    receiver.space.report_available(|| 100_000);
    assert!(runtime().block_on(send(&sender, &BreakingStreams::never(&receiver))));
    let store = receiver.arrived().expect("the driver was notified");
    let installed = receiver.incoming.install(at(601)).expect("installed");
    let files = receiver.data_dir.history();
    let kept = store
        .slices()
        .skip_while(|slice| history::is_evicted(&files, slice.id));
    assert_eq!(kept.count(), 2);
    receiver.check_history(&installed.tables, &store);
}

/// If the transfer kept the tables open, no checkpoint could be written until it ends.
#[test]
fn a_transfer_releases_tables_that_must_reopen() {
    let sender = Sender::new(600);
    let source = sender.source();
    let mut frames = read_frames(&source);
    assert!(matches!(frames.next(), Some(Ok(_))));
    assert!(
        sender.tables.reopen(Compaction::Background).is_err(),
        "they are being read"
    );
    assert!(matches!(frames.next(), Some(Err(_))));
    assert!(frames.next().is_none());
    drop(frames);
    drop(source);
    Tables::open(&Os::disk(), &sender.data_dir.tables(1)).expect("the tables are not in use");
}

#[test]
fn an_interrupted_transfer_resumes() {
    let (sender, receiver) = (Sender::new(3000), Receiver::new());
    let unbroken = BreakingStreams::never(&Receiver::new());
    let runtime = runtime();
    // Measure an uninterrupted transfer, to a throwaway receiver.
    assert!(runtime.block_on(send(&sender, &unbroken)));
    let breaking = BreakingStreams::after(&receiver, unbroken.sent() / 3);
    assert!(runtime.block_on(send(&sender, &breaking)));
    assert!(receiver.arrived().is_some());
    let more = breaking.sent() as f64 / unbroken.sent() as f64;
    // Only the header and the interrupted frame are sent again.
    assert!(more < 1.5, "{more} times as much as without a break");
}

/// The receiver's directory has no value files, like that of an older release.
#[test]
fn packed_rows_and_slices_are_sent_unpacked_and_resume() {
    let sender = Sender::with_values(600, 5000);
    assert_eq!(sender.tables.values().usage().0, 600 * 5000);
    let receiver = Receiver::new();
    let breaking = BreakingStreams::after(&receiver, 2_500_000);
    assert!(runtime().block_on(send(&sender, &breaking)));
    let store = receiver.arrived().expect("the driver was notified");
    assert_eq!(store.hash(), sender.store.hash());
    let installed = receiver.incoming.install(at(601)).expect("installed");
    assert_eq!(installed.tables.values().usage().0, 0);
}

#[test]
fn a_transfer_without_progress_is_abandoned() {
    let (sender, receiver) = (Sender::new(10), Receiver::new());
    let breaking = BreakingStreams::after(&receiver, 5);
    let delivered = runtime().block_on(async {
        tokio::time::timeout(std::time::Duration::from_secs(60), send(&sender, &breaking)).await
    });
    assert_eq!(delivered, Ok(false));
    assert!(receiver.arrived().is_none());
}

#[test]
fn slices_that_the_receiver_has_are_not_sent_again() {
    let (sender, mut receiver) = (Sender::new(600), Receiver::new());
    let runtime = runtime();
    let first = BreakingStreams::never(&receiver);
    assert!(runtime.block_on(send(&sender, &first)));
    receiver.arrived().expect("arrived");
    receiver.incoming.install(at(601)).expect("installed");
    receiver.restart();
    let second = BreakingStreams::never(&receiver);
    assert!(runtime.block_on(send(&sender, &second)));
    let header = sender.source().header().clone();
    let slices: u64 = header
        .slices
        .iter()
        .map(|slice| slice.bytes.expect("there"))
        .sum();
    assert!(second.sent() + slices <= first.sent() + 100);
    receiver.arrived().expect("arrived again");

    // Corrupt a local slice. After the failure, none is reused.
    receiver.incoming.discard(at(601));
    let name = slice::file_name(header.slices[0].id);
    Corruption::Flip { at: 100, mask: 1 }.apply(&receiver.data_dir.history().path().join(name));
    assert!(!runtime.block_on(send(&sender, &BreakingStreams::never(&receiver))));
    assert!(runtime.block_on(send(&sender, &BreakingStreams::never(&receiver))));
}

#[test]
fn packed_slices_that_the_receiver_has_are_kept_with_their_values() {
    let (sender, mut receiver) = (Sender::with_values(200, 5000), Receiver::new());
    drop(write(&receiver.data_dir, &sender.changes));
    receiver.restart();
    let streams = BreakingStreams::never(&receiver);
    assert!(runtime().block_on(send(&sender, &streams)));
    assert!(streams.sent() < 220 * 5000, "{} bytes", streams.sent());
    let store = receiver.arrived().expect("the driver was notified");
    let installed = receiver.incoming.install(at(201)).expect("installed");
    receiver.check_history(&installed.tables, &store);
}

/// A leader may send another snapshot before it learns that the first was installed.
#[test]
fn an_installed_snapshot_is_not_sent_again() {
    let (sender, receiver) = (Sender::new(600), Receiver::new());
    let runtime = runtime();
    assert!(runtime.block_on(send(&sender, &BreakingStreams::never(&receiver))));
    receiver.arrived().expect("arrived");
    receiver.incoming.install(at(601)).expect("installed");
    let again = BreakingStreams::never(&receiver);
    assert!(runtime.block_on(send(&sender, &again)), "it is there");
    assert!(again.sent() < 2000, "{} bytes", again.sent());
    assert!(receiver.arrived().is_none());
    assert_eq!(receiver.leftovers_of(3), NO_FILES);
}

#[test]
fn an_unusable_snapshot_leaves_no_files() {
    let (sender, receiver) = (Sender::new(100), Receiver::new());
    let runtime = runtime();
    for _ in 0..2 {
        assert!(runtime.block_on(send(&sender, &BreakingStreams::never(&receiver))));
        receiver.arrived().expect("arrived");
        assert_ne!(receiver.leftovers(), NO_FILES);
        receiver.incoming.discard(at(7));
        assert_ne!(
            receiver.leftovers(),
            NO_FILES,
            "discarding another snapshot keeps this one's files"
        );
        receiver.incoming.discard(at(101));
        assert_eq!(receiver.leftovers(), NO_FILES);
    }
}

#[test]
fn a_full_disk_refuses_snapshots_and_a_restart_removes_leftovers() {
    let (sender, mut receiver) = (Sender::new(100), Receiver::new());
    receiver.space.set_has_space(false);
    let runtime = runtime();
    let frames = sender.encode_with(&|_, frame| Some(frame));
    let replies = runtime.block_on(send_raw_frames(&receiver, frames));
    let refused = SnapshotReply::Refused(SnapshotRefusal::Disk);
    assert_eq!(replies.last(), Some(&refused));
    assert_eq!(receiver.leftovers(), NO_FILES);
    receiver.space.set_has_space(true);
    assert!(runtime.block_on(send(&sender, &BreakingStreams::never(&receiver))));
    // Simulate the exit of the process that has the files open.
    drop(runtime);
    receiver.restart();
    receiver.data_dir.remove_other_tables(1).expect("swept");
    assert_eq!(receiver.leftovers(), NO_FILES);
}

async fn send_raw_frames(receiver: &Receiver, frames: Vec<Vec<u8>>) -> Vec<SnapshotReply> {
    let (ours, theirs) = tokio::io::duplex(1 << 20);
    let (read, write) = tokio::io::split(theirs);
    let serving = tokio::spawn(Arc::clone(&receiver.server).serve("liar".into(), read, write));
    let (mut read, mut write) = tokio::io::split(ours);
    for frame in frames {
        // The receiver may already have refused and stopped reading.
        let _ = write.write_all(&frame).await;
    }
    let _ = write.shutdown().await;
    serving.await.expect("no panic");
    let mut replies = Vec::new();
    while let Ok(reply) = read_reply(&mut read).await {
        replies.push(reply);
    }
    replies
}

#[test]
fn falsified_snapshots_are_refused() {
    let sender = Sender::new(600);
    let mut wrong_header = sender.source().header().clone();
    wrong_header.hash ^= 1;
    let mut other_hash = sender.encode_with(&|_, frame| Some(frame));
    other_hash[0] = codec::encode_snapshot(&SnapshotFrame::Header(wrong_header));
    let mut flipped = sender.encode_with(&|_, frame| Some(frame));
    let middle = flipped[2].len() / 2;
    flipped[2][middle] ^= 1;
    let changed_row = sender.encode_with(&|_, mut frame| {
        if let SnapshotFrame::Rows(rows) = &mut frame {
            let position = rows.len() / 2;
            rows[position].1 = Value::from("another");
        }
        Some(frame)
    });
    let changed_slice = sender.encode_with(&|_, mut frame| {
        if let SnapshotFrame::Slice { place, bytes, .. } = &mut frame
            && *place == 1
        {
            *bytes = Value::from(vec![7; bytes.len()]);
        }
        Some(frame)
    });
    let mut no_header = sender.encode_with(&|_, frame| Some(frame));
    let first = no_header.remove(0);
    let missing_slice = sender.encode_with(&|at, frame| (at != 1).then_some(frame));
    let cases = [
        ("no header", no_header),
        ("a header twice", vec![first.clone(), first.clone()]),
        ("another hash", other_hash),
        ("a flipped bit", flipped),
        ("a changed row", changed_row),
        ("a changed slice", changed_slice),
        ("a slice missing", missing_slice),
        ("noise", vec![b"GET / HTTP/1.1\r\n\r\n".to_vec()]),
    ];
    let runtime = runtime();
    for (case, frames) in cases {
        let receiver = Receiver::new();
        let replies = runtime.block_on(send_raw_frames(&receiver, frames));
        let refused = SnapshotReply::Refused(SnapshotRefusal::Damaged);
        assert_eq!(replies.last(), Some(&refused), "{case}");
        assert!(receiver.arrived().is_none(), "{case}");
        assert_eq!(receiver.leftovers(), NO_FILES, "{case}");
    }
}

#[test]
fn a_second_concurrent_transfer_is_refused_as_busy() {
    let (sender, receiver) = (Sender::new(600), Receiver::new());
    let header = sender.source().header().clone();
    let first = codec::encode_snapshot(&SnapshotFrame::Header(header));
    runtime().block_on(async {
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let (read, write) = tokio::io::split(theirs);
        let serving = tokio::spawn(Arc::clone(&receiver.server).serve("first".into(), read, write));
        let (mut read, mut write) = tokio::io::split(ours);
        write.write_all(&first).await.expect("taken");
        let reply = read_reply(&mut read).await;
        assert!(matches!(reply, Ok(SnapshotReply::From { .. })));
        let replies = send_raw_frames(&receiver, vec![first.clone()]).await;
        assert_eq!(replies, [SnapshotReply::Refused(SnapshotRefusal::Busy)]);
        drop((read, write));
        serving.await.expect("no panic");
        // After the interruption, another stream resumes the snapshot.
        assert!(send(&sender, &BreakingStreams::never(&receiver)).await);
    });
    assert!(receiver.arrived().is_some());
}
