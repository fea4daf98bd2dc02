//! Measures appending a batch to the log: in memory, where only encoding takes time, and on the
//! disk of the temporary directory, with its fdatasync.

use std::collections::BTreeMap;

use criterion::measurement::WallTime;
use criterion::{BenchmarkGroup, Criterion, Throughput, criterion_group, criterion_main};
use quorate_benches::fixture::{key, put};
use quorate_core::raft::{Entry, Payload};
use quorate_core::wal::{FileError, Files, Wal, WalLimits};
use quorate_core::{ClusterTime, HardState, LogId, Term, Write, WriteSeq};
use quorate_storage::files::Directory;
use quorate_storage::os::Os;

const VALUE_BYTES: usize = 256;

/// Entries after which the log is trimmed, as after a checkpoint.
const TRIM_INTERVAL: u64 = 50_000;

fn appends(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("wal/memory");
    for batch in [1, 64, 1024] {
        append(&mut group, MemoryDirectory::default(), batch);
    }
    group.finish();

    let mut group = criterion.benchmark_group("wal/disk");
    group.sample_size(20);
    for batch in [1, 64, 1024] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let files = Directory::new(directory.path().to_owned(), Os::disk());
        append(&mut group, files, batch);
    }
    group.finish();
}

fn append<F: Files>(group: &mut BenchmarkGroup<'_, WallTime>, files: F, batch: usize) {
    let mut wal = Wal::create(files, WalLimits::default(), 0).expect("an empty directory");
    let mut log = Log::default();
    group.throughput(Throughput::Elements(batch as u64));
    group.bench_function(format!("{batch} x {VALUE_BYTES} B"), |bencher| {
        bencher.iter_custom(|times| {
            let mut spent = std::time::Duration::ZERO;
            for _ in 0..times {
                let write = log.next(batch);
                let began = std::time::Instant::now();
                wal.append(&write).expect("the disk has space");
                spent += began.elapsed();
                if log.last.index.0 > log.trimmed + TRIM_INTERVAL {
                    log.trimmed = log.last.index.0;
                    wal.trim(log.last.index).expect("the disk has space");
                }
                // Not timed, because a member's log thread calls this after it has reported an
                // append.
                wal.prepare().expect("the disk has space");
            }
            spent
        });
    });
}

/// Generates a leader's WAL writes.
#[derive(Default)]
struct Log {
    last: LogId,
    seq: WriteSeq,
    /// The last index at the time of the latest trim.
    trimmed: u64,
}

impl Log {
    fn next(&mut self, batch: usize) -> Write {
        let entries = (0..batch).map(|_| {
            self.last = LogId {
                term: Term(1),
                index: self.last.index.next(),
            };
            let path = key(usize::try_from(self.last.index.0).expect("few") % 10_000);
            Entry {
                id: self.last,
                stamp: ClusterTime(self.last.index.0),
                payload: Payload::Command(put(path, VALUE_BYTES, None).into()),
            }
        });
        let entries = entries.collect();
        self.seq = self.seq.next();
        let hard_state = HardState {
            term: Term(1),
            vote: None,
        };
        Write {
            seq: self.seq,
            hard_state,
            entries,
            install: None,
        }
    }
}

/// In-memory files whose syncs are free. Core's `MemoryFiles` would add the cost of tracking every
/// sector.
#[derive(Default)]
struct MemoryDirectory(BTreeMap<String, Vec<u8>>);

impl MemoryDirectory {
    fn file(&self, name: &str) -> Result<&[u8], FileError> {
        let file = self.0.get(name).ok_or(FileError::NotFound)?;
        Ok(file)
    }
}

impl Files for MemoryDirectory {
    fn list(&self) -> Result<Vec<String>, FileError> {
        Ok(self.0.keys().cloned().collect())
    }

    fn len(&self, name: &str) -> Result<u64, FileError> {
        Ok(self.file(name)?.len() as u64)
    }

    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError> {
        self.0.insert(name.into(), vec![0; to_usize(bytes)]);
        Ok(())
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let rest = self.file(name)?.get(to_usize(offset)..).unwrap_or_default();
        let bytes = rest.get(..buffer.len());
        let bytes = bytes.ok_or_else(|| FileError::Other("the file ends before".into()))?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        let file = self.0.get_mut(name).ok_or(FileError::NotFound)?;
        let begin = to_usize(offset);
        file[begin..begin + bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self, _name: &str) -> Result<(), FileError> {
        Ok(())
    }

    fn sync_dir(&mut self) -> Result<(), FileError> {
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError> {
        let file = self.0.remove(from).ok_or(FileError::NotFound)?;
        self.0.insert(to.into(), file);
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), FileError> {
        self.0.remove(name).map(drop).ok_or(FileError::NotFound)
    }
}

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("memory is addressable")
}

criterion_group!(wal, appends);
criterion_main!(wal);
