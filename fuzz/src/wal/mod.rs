//! Fuzzes the WAL with crashes, full disks and corruption.

mod corruption;
mod writes;

use arbitrary::{Arbitrary, Result, Unstructured};
use quorate_core::wal::{MemoryFiles, Recovered, Wal, WalError, WalLimits, metadata_file, slice};
use quorate_core::{ChangeId, Index, LogId, V2Index};
use quorate_core_testing::Log;

use corruption::{Corruption, Recovery, corrupt_and_recover};
use writes::{WriteSpec, seal};

const ACTIONS_MAX: usize = 48;

const CORRUPTIONS_MAX: usize = 3;

/// The input's last bytes describe a [`SecondRound`]. The actions may have used them too.
const SECOND_ROUND_BYTES: usize = 96;

#[derive(Debug, Arbitrary)]
struct SecondRound {
    corruptions: [Corruption; CORRUPTIONS_MAX],
    /// The writes between the two rounds. `None` is a seal.
    earlier_writes: [Option<WriteSpec>; 3],
}

/// Runs arbitrary operations and crashes on a log, and then corrupts it twice. Checks that recovery
/// returns the synced data, reports corruption or fails, but never returns wrong data.
pub fn wal(data: &[u8]) {
    check_arbitrary_files(data);
    let mut input = Unstructured::new(data);
    let first_round = input.arbitrary::<[Corruption; CORRUPTIONS_MAX]>();
    let Ok(mut harness) = Harness::new(&mut input) else {
        return;
    };
    // Running out of input ends the actions. The final corruption checks still run.
    let _ = harness.run(&mut input);

    let mut tail = Unstructured::new(&data[data.len().saturating_sub(SECOND_ROUND_BYTES)..]);
    let (Ok(first_round), Ok(second_round)) = (first_round, SecondRound::arbitrary(&mut tail))
    else {
        return;
    };
    // The first byte selects how many of each round's corruptions happen.
    let (selector, choices) = (
        usize::from(data.first().copied().unwrap_or(0)),
        CORRUPTIONS_MAX + 1,
    );
    let corruptions = &first_round[..selector % choices];
    let recovery = corrupt_and_recover(&mut harness, corruptions, &second_round.earlier_writes);
    if recovery == Recovery::Succeeded {
        let corruptions = &second_round.corruptions[..selector / choices % choices];
        corrupt_and_recover(
            &mut harness,
            corruptions,
            &[const { Some(WriteSpec::large()) }; 2],
        );
    }
}

fn check_arbitrary_files(data: &[u8]) {
    let id = ChangeId {
        revision: V2Index(1),
        sub: 0,
    };
    let mut files = MemoryFiles::new();
    slice::write(&mut files, id, &[data, data]).expect("the disk has space");
    metadata_file::store(&mut files, "version", data).expect("the disk has space");
    let records = slice::read(&files, id).expect("the slice is intact");
    assert!(records == [data, data], "the slice round-trips");
    assert_eq!(metadata_file::load(&files, "version").as_deref(), Ok(data));

    let names = [slice::file_name(id), "version".into()];
    for name in names {
        let position = usize::from(data.first().copied().unwrap_or(0)) % files.bytes(&name).len();
        files.flip(&name, position, data.get(1).map_or(1, |&mask| mask.max(1)));
    }
    assert!(
        slice::read(&files, id).is_err(),
        "a corrupt slice must be rejected"
    );
    assert!(
        metadata_file::load(&files, "version").is_err(),
        "a corrupt metadata file must be rejected"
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
        "arbitrary bytes must not pass for a log"
    );
}

#[derive(Debug, Arbitrary)]
enum Action {
    Append {
        writes: [Option<WriteSpec>; 4],
    },
    Seal,
    Trim {
        keep: u8,
    },
    /// Restarts the log after a snapshot that ends up to three entries beyond it.
    Reset {
        skip: u8,
    },
    Prepare,
    /// Only recovers the log, as every action does first.
    Reopen,
    /// Appends a large write to a disk with only `free_bytes` left.
    Fill {
        free_bytes: u16,
    },
}

#[derive(Debug, Arbitrary)]
struct Crash {
    /// How many file operations succeed before it.
    after_operations: u8,
    /// After a power loss, these bits select in turn which unsynced changes survive.
    survivors: u64,
    /// Whether only the process dies, so that all unsynced changes stay readable.
    keeps_power: bool,
}

struct Harness {
    limits: WalLimits,
    files: MemoryFiles,
    /// Every state that has been durable, in order. Never empty.
    states: Vec<Log>,
    /// Whether the log is sealed, so that even the loss of its last write must be detected.
    is_sealed: bool,
}

impl Harness {
    fn new(input: &mut Unstructured<'_>) -> Result<Self> {
        let segment_bytes = WalLimits::SEGMENT_BYTES_MIN.next_multiple_of(8);
        let limits = WalLimits {
            segment_bytes: segment_bytes + input.int_in_range(0..=256_u64)? * 8,
            ready_segments: input.int_in_range(1..=2)?,
            spare_segments: input.int_in_range(0..=2)?,
        };
        let mut files = MemoryFiles::new();
        drop(Wal::create(&mut files, limits, 0).expect("the disk has space"));
        Ok(Self {
            limits,
            files,
            states: vec![Log::default()],
            is_sealed: false,
        })
    }

    fn run(&mut self, input: &mut Unstructured<'_>) -> Result<()> {
        for _ in 0..ACTIONS_MAX {
            if input.is_empty() {
                break;
            }
            let (action, crash) = (input.arbitrary()?, input.arbitrary()?);
            self.perform(&action, crash);
        }
        Ok(())
    }

    fn perform(&mut self, action: &Action, crash: Option<Crash>) {
        self.files
            .fail_after(crash.as_ref().map(|crash| crash.after_operations.into()));
        let mut allowed = vec![self.last().clone()];
        let result = self.attempt(action, &mut allowed);
        self.files.set_capacity(None);
        match result {
            Ok(()) => {
                self.files.fail_after(None);
                self.states.extend(allowed.drain(1..));
            }
            Err(WalError::Full) => {
                self.files.fail_after(None);
                // Some of the writes may have fit.
                let found = self.recover();
                self.adopt_recovered_state(&allowed, &found);
            }
            Err(WalError::File { .. } | WalError::Failed) => {
                let crash = crash.expect("file operations fail only in a crash");
                self.files.fail_after(None);
                if !crash.keeps_power {
                    let mut survivors = crash.survivors;
                    self.files.crash(|| {
                        survivors = survivors.rotate_left(1);
                        survivors & 1 == 1
                    });
                }
                let found = self.recover();
                self.adopt_recovered_state(&allowed, &found);
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Performs `action`, and adds the states that an interruption may leave to `allowed`.
    fn attempt(
        &mut self,
        action: &Action,
        allowed: &mut Vec<Log>,
    ) -> std::result::Result<(), WalError> {
        let state = self.last().clone();
        let end = state.last().index.0;
        let (mut wal, recovered) = Wal::recover(&mut self.files, self.limits)?;
        assert!(
            state.matches(&recovered),
            "the reopened log must match the model: {recovered:#?}"
        );
        assert_eq!((&recovered.damage, recovered.held), (&None, None));
        wal.resume()?;
        // A new segment may not record that the previous one was sealed.
        let was_sealed = std::mem::take(&mut self.is_sealed);
        match action {
            Action::Append { writes } => {
                let mut batch = Vec::new();
                for spec in writes.iter().flatten() {
                    let mut next = allowed.last().expect("there is always a state").clone();
                    batch.push(spec.apply(&mut next));
                    allowed.push(next);
                }
                wal.append_all(&batch)?;
                assert_eq!(wal.persisted(), allowed[allowed.len() - 1].seq);
            }
            Action::Seal => {
                let mut next = state;
                let seal = seal(&mut next);
                allowed.push(next);
                wal.append(&seal)?;
                self.is_sealed = true;
            }
            Action::Trim { keep } => {
                wal.trim(Index(end.saturating_sub((*keep).into()) + 1))?;
                self.is_sealed = was_sealed;
            }
            Action::Reset { skip } => {
                let index = Index(end + u64::from(*skip % 4));
                let start = LogId {
                    index,
                    ..state.last()
                };
                if index.0 > 0 && start.term.0 > 0 {
                    let mut next = state;
                    next.reset(start);
                    allowed.push(next);
                    wal.reset(start)?;
                }
            }
            Action::Prepare => {
                wal.prepare()?;
                self.is_sealed = was_sealed;
            }
            Action::Reopen => self.is_sealed = was_sealed,
            Action::Fill { free_bytes } => {
                let files = wal.files_mut();
                let capacity = files.used() + u64::from(*free_bytes);
                files.set_capacity(Some(capacity));
                let mut next = state;
                let write = WriteSpec::large().apply(&mut next);
                allowed.push(next);
                wal.append(&write)?;
            }
        }
        Ok(())
    }

    fn recover(&mut self) -> Recovered {
        let recovered = Wal::recover(&mut self.files, self.limits);
        let (mut wal, recovered) = recovered.expect("a log recovers from any crash");
        wal.resume().expect("the disk has space and does not fail");
        recovered
    }

    fn adopt_recovered_state(&mut self, allowed: &[Log], found: &Recovered) {
        assert_eq!(
            (&found.damage, found.held),
            (&None, None),
            "a crash is not reported as corruption"
        );
        let position = allowed.iter().rposition(|state| state.matches(found));
        let position = position.unwrap_or_else(|| panic!("{found:#?} must be one of {allowed:#?}"));
        self.is_sealed = false;
        // The intermediate states were durable too: a batch that spans segments is synced in parts.
        self.states.extend_from_slice(&allowed[1..=position]);
    }

    fn last(&self) -> &Log {
        self.states.last().expect("there is always a state")
    }
}
