//! Recovers a member's state from its simulated disk with the production WAL code.

use std::cell::RefCell;
use std::rc::Rc;

use quorate_core::membership::Membership;
use quorate_core::raft::Entry;
use quorate_core::store::Store;
use quorate_core::wal::{Tail, Wal, WalError, WalLimits};
use quorate_core::{BootstrapRecord, HardState, NodeId, RecoveredState};

use crate::env::disk::{Disk, SimFiles};
use crate::env::tables::{Tables, read_slice, remove_slices};

/// Why recovery failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The disk is too full to open the WAL (D12). Recovery can be retried when space is free.
    Full,
    /// The disk is unrecoverable. This is a violation unless the run exceeds the fault model.
    Broken(String),
}

impl Refusal {
    fn of_log(error: WalError) -> Self {
        if error == WalError::Full {
            Self::Full
        } else {
            Self::Broken(format!("the log: {error}"))
        }
    }
}

/// A recovered WAL, ready for writing.
#[derive(Debug)]
pub struct Log {
    /// Its term and vote.
    pub hard_state: HardState,
    /// Its valid entries.
    pub tail: Tail,
    /// The open WAL.
    pub wal: Wal<SimFiles>,
}

/// Recovers a disk as a starting member does, repairing what it can. `impaired` says that its log
/// was corrupted.
///
/// # Errors
/// Fails if the disk is full or unrecoverable.
pub fn recover(
    bootstrap: &BootstrapRecord,
    node: NodeId,
    disk: &Rc<RefCell<Disk>>,
    tables: &Tables,
    limits: WalLimits,
    impaired: bool,
    seed: u64,
) -> Result<(RecoveredState, Wal<SimFiles>), Refusal> {
    let store = if tables.rows.is_empty() {
        Store::new()
    } else {
        let loaded = Store::load(tables.rows.iter());
        loaded.map_err(|error| Refusal::Broken(format!("the tables: {error}")))?
    };
    let (applied, listed) = (
        store.applied(),
        store.slices().map(|info| info.id).collect(),
    );
    if (applied, &listed) != (tables.applied, &tables.slices) {
        let description = format!("the tables hold {applied} and {listed:?}, not {tables:?}");
        return Err(Refusal::Broken(description));
    }
    let is_alone =
        |log: &[Entry]| Membership::recovered(bootstrap, &store, log).is_sole_voter(node);
    let log = open_log(disk, tables, limits, impaired, &is_alone)?;
    let opening = RecoveredState {
        birth: bootstrap.clone(),
        node,
        hard_state: log.hard_state,
        store,
        entries: log.tail.entries,
        log_start: log.tail.start,
        persisted: log.wal.persisted(),
        held: log.tail.held,
        seed,
    };
    Ok((opening, log.wal))
}

/// As [`recover`], without loading the tables. Only for clusters whose members never change.
///
/// # Errors
/// Fails like [`recover`].
pub fn recover_log(
    bootstrap: &BootstrapRecord,
    disk: &Rc<RefCell<Disk>>,
    tables: &Tables,
    limits: WalLimits,
    impaired: bool,
) -> Result<Log, Refusal> {
    open_log(disk, tables, limits, impaired, &|_| {
        bootstrap.founders.len() == 1
    })
}

fn open_log(
    disk: &Rc<RefCell<Disk>>,
    tables: &Tables,
    limits: WalLimits,
    impaired: bool,
    is_alone: &dyn Fn(&[Entry]) -> bool,
) -> Result<Log, Refusal> {
    let broken = |description: String| Err(Refusal::Broken(description));
    let mut files = SimFiles::new(disk.clone());
    let (mut wal, recovered) = Wal::recover(files.clone(), limits).map_err(Refusal::of_log)?;
    if let Some(damage) = &recovered.damage
        && !impaired
    {
        return broken(format!("the log is corrupt: {damage:?}"));
    }
    disk.borrow_mut().forget();
    let hard_state = recovered.hard_state;
    let alone = is_alone(&recovered.entries);
    let tail = recovered
        .beside(tables.applied, alone)
        .map_err(|mismatch| Refusal::Broken(mismatch.to_string()))?;
    wal.resume_with(&tail).map_err(Refusal::of_log)?;
    for &slice in &tables.slices {
        if read_slice(&files, slice).is_err() {
            return broken(format!("the slice {slice} is listed and cannot be read"));
        }
    }
    if let Err(error) = remove_slices(&mut files, &tables.slices) {
        return broken(format!("slices: {error}"));
    }
    Ok(Log {
        hard_state,
        tail,
        wal,
    })
}
