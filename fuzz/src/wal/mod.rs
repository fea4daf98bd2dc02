//! Fuzzes the WAL with crashes, full disks and corruption.

mod ruin;
mod state;

use arbitrary::{Arbitrary, Result, Unstructured};
use quorate_core::wal::{MemoryFiles, Recovered, Wal, WalError, WalLimits, metadata_file, slice};
use quorate_core::{ChangeId, Index, LogId, V2Index};

use ruin::Corrupt;
use state::{State, WriteKind};

/// The maximum numbers of actions per log, and of corruptions in each of the two final rounds.
const ACTS_MAX: usize = 48;
const CORRUPTIONS_MAX: u8 = 3;

/// The number of trailing input bytes that drive the steps after the first corruption. Earlier
/// actions may have used them too.
const LATER_BYTES: usize = 96;

/// Checks that recovery returns the synced data, reports corruption or fails, but never returns
/// wrong data.
pub fn wal(data: &[u8]) {
    any_files(data);
    let mut u = Unstructured::new(data);
    // Running out of input ends the actions. The final corruption checks still run.
    let corruptions = u.arbitrary::<[Corrupt; CORRUPTIONS_MAX as usize]>();
    let Ok(mut life) = Harness::new(&mut u) else {
        return;
    };
    let _ = life.run(&mut u);
    let mut later = Unstructured::new(&data[data.len().saturating_sub(LATER_BYTES)..]);
    if let (Ok(corruptions), Ok(more), Ok(writes)) =
        (corruptions, later.arbitrary(), later.arbitrary())
    {
        let more: [Corrupt; CORRUPTIONS_MAX as usize] = more;
        let writes: [Option<WriteKind>; 3] = writes;
        let counts = data.first().copied().unwrap_or(0);
        let count = |counts: u8| usize::from(counts % (CORRUPTIONS_MAX + 1));
        if ruin::examine(&mut life, &corruptions[..count(counts)], &writes) {
            let more = &more[..count(counts / (CORRUPTIONS_MAX + 1))];
            ruin::examine(&mut life, more, &[const { Some(WriteKind::long()) }; 2]);
        }
    }
}

/// Checks that corrupt and arbitrary files are rejected without a panic.
fn any_files(data: &[u8]) {
    let id = ChangeId {
        revision: V2Index(1),
        sub: 0,
    };
    let mut files = MemoryFiles::new();
    slice::write(&mut files, id, &[data, data]).expect("the disk has space");
    metadata_file::store(&mut files, "version", data).expect("the disk has space");
    let records = slice::read(&files, id).expect("it was just written");
    assert!(records.iter().eq([data, data]), "another slice");
    assert_eq!(metadata_file::load(&files, "version").as_deref(), Ok(data));

    let names = [slice::file_name(id), "version".into()];
    for name in names {
        let position = usize::from(data.first().copied().unwrap_or(0)) % files.bytes(&name).len();
        files.flip(&name, position, data.get(1).map_or(1, |&mask| mask.max(1)));
    }
    assert!(
        slice::read(&files, id).is_err(),
        "a slice with a changed byte"
    );
    assert!(
        metadata_file::load(&files, "version").is_err(),
        "a file with a changed byte"
    );

    for name in ["wal.segments", "wal.seals", "wal.0000000001"] {
        files.lose(name);
        metadata_file::store(&mut files, name, &[]).expect("the disk has space");
        files.cut(name, 0);
        files.cut(name, data.len());
        for (position, &byte) in data.iter().enumerate() {
            files.flip(name, position, byte);
        }
    }
    assert!(
        Wal::recover(files, WalLimits::default()).is_err(),
        "a log of anything"
    );
}

/// One fuzzed operation on the log.
#[derive(Debug, Arbitrary)]
enum Action {
    Append { writes: [Option<WriteKind>; 4] },
    Seal,
    Trim { below: u8 },
    Reset { skip: u8 },
    Prepare,
    Reopen,
    Fill { spare: u16 },
}

/// A power cut after `after` file operations. The bits of `kept` select which unsynced changes
/// survive.
#[derive(Debug, Arbitrary)]
struct Cut {
    after: u8,
    kept: u64,
    /// Only the process dies.
    gently: bool,
}

/// A log and its expected contents.
struct Harness {
    limits: WalLimits,
    files: MemoryFiles,
    /// Every state that has been durable, in order. Never empty.
    states: Vec<State>,
    /// Whether the log is sealed, so that even the loss of its last write must be detected.
    is_sealed: bool,
}

impl Harness {
    fn new(u: &mut Unstructured<'_>) -> Result<Self> {
        let segment_bytes = WalLimits::SEGMENT_BYTES_MIN.next_multiple_of(8);
        let limits = WalLimits {
            segment_bytes: segment_bytes + u.int_in_range(0..=256_u64)? * 8,
            ready_segments: u.int_in_range(1..=2)?,
            spare_segments: u.int_in_range(0..=2)?,
        };
        let mut files = MemoryFiles::new();
        drop(Wal::create(&mut files, limits, 0).expect("the disk has space"));
        Ok(Self {
            limits,
            files,
            states: vec![State::default()],
            is_sealed: false,
        })
    }

    fn run(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        for _ in 0..ACTS_MAX {
            if u.is_empty() {
                break;
            }
            let (act, cut): (Action, Option<Cut>) = (u.arbitrary()?, u.arbitrary()?);
            self.act(&act, cut);
        }
        Ok(())
    }

    fn act(&mut self, act: &Action, cut: Option<Cut>) {
        self.files
            .fail_after(cut.as_ref().map(|cut| cut.after.into()));
        let mut allowed = vec![self.last().clone()];
        let done = self.attempt(act, &mut allowed);
        self.files.set_capacity(None);
        match done {
            Ok(()) => {
                self.files.fail_after(None);
                self.states.extend(allowed.drain(1..));
            }
            Err(WalError::Full) => {
                self.files.fail_after(None);
                // Some of the writes may have fit.
                let found = self.recover();
                self.came_to(&allowed, &found);
            }
            Err(WalError::File { .. } | WalError::Failed) => {
                let cut = cut.expect("no file fails by itself");
                self.files.fail_after(None);
                if !cut.gently {
                    let mut kept = cut.kept;
                    self.files.crash(|| {
                        kept = kept.rotate_left(1);
                        kept & 1 == 1
                    });
                }
                let found = self.recover();
                self.came_to(&allowed, &found);
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Performs `act`, and adds the states that an interruption may leave to `allowed`.
    fn attempt(
        &mut self,
        act: &Action,
        allowed: &mut Vec<State>,
    ) -> std::result::Result<(), WalError> {
        let state = self.last().clone();
        let end = state.last().index.0;
        let (mut wal, recovered) = Wal::recover(&mut self.files, self.limits)?;
        assert!(state.is_in(&recovered), "reopened: {recovered:#?}");
        assert_eq!((&recovered.damage, recovered.held), (&None, None));
        wal.resume()?;
        // A new segment may not record that the previous one was sealed.
        let was_sealed = std::mem::take(&mut self.is_sealed);
        match act {
            Action::Append { writes } => {
                let mut batch = Vec::new();
                for kind in writes.iter().flatten() {
                    let mut next = allowed.last().expect("never none").clone();
                    batch.push(next.write(kind));
                    allowed.push(next);
                }
                wal.append_all(&batch)?;
                assert_eq!(wal.persisted(), allowed[allowed.len() - 1].seq);
            }
            Action::Seal => {
                let mut next = state;
                let seal = next.seal();
                allowed.push(next);
                wal.append(&seal)?;
                self.is_sealed = true;
            }
            Action::Trim { below } => {
                wal.trim(Index(end.saturating_sub((*below).into()) + 1))?;
                self.is_sealed = was_sealed;
            }
            Action::Reset { skip } => {
                let index = Index(end + u64::from(*skip % 4));
                let start = LogId {
                    index,
                    ..state.last()
                };
                if index.0 > 0 && start.term.0 > 0 {
                    allowed.push(state.restarted(start));
                    wal.reset(start)?;
                }
            }
            Action::Prepare => {
                wal.prepare()?;
                self.is_sealed = was_sealed;
            }
            Action::Reopen => self.is_sealed = was_sealed,
            Action::Fill { spare } => {
                let files = wal.files_mut();
                let capacity = files.used() + u64::from(*spare);
                files.set_capacity(Some(capacity));
                let mut next = state;
                let write = next.write(&WriteKind::long());
                allowed.push(next);
                wal.append(&write)?;
            }
        }
        Ok(())
    }

    /// Recovers after a failure, as the next process does.
    fn recover(&mut self) -> Recovered {
        let recovered = Wal::recover(&mut self.files, self.limits);
        let (mut wal, recovered) = recovered.expect("a log that was only cut off");
        wal.resume().expect("the disk has space and does not fail");
        recovered
    }

    fn came_to(&mut self, allowed: &[State], found: &Recovered) {
        assert_eq!(
            (&found.damage, found.held),
            (&None, None),
            "no corruption is reported"
        );
        let position = allowed.iter().rposition(|state| state.is_in(found));
        let position = position.unwrap_or_else(|| panic!("{found:#?} is none of {allowed:#?}"));
        self.is_sealed = false;
        // The intermediate states were durable too: a batch that spans segments is synced in parts.
        self.states.extend_from_slice(&allowed[1..=position]);
    }

    fn last(&self) -> &State {
        self.states.last().expect("never none")
    }
}
