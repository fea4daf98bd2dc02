//! Recovers a member from the released `Disk` and `Tables`.

use std::cell::RefCell;
use std::rc::Rc;

use quorate_core::membership::Membership;
use quorate_core::raft::Entry;
use quorate_core::store::Store;
use quorate_core::wal::{Tail, Wal, WalError, WalLimits};
use quorate_core::{BootstrapRecord, HardState, NodeId, RecoveredState};

use crate::env::disk::{Disk, SimFiles};
use crate::env::tables::{Tables, read_slice, remove_slices};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    Full,
    Broken(String),
}

impl Refusal {
    fn from_wal_error(error: WalError) -> Self {
        if error == WalError::Full {
            Self::Full
        } else {
            Self::Broken(format!("cannot recover the log: {error}"))
        }
    }
}

#[derive(Debug)]
pub struct Log {
    pub hard_state: HardState,
    pub tail: Tail,
    pub wal: Wal<SimFiles>,
}

pub fn recover(
    bootstrap: &BootstrapRecord,
    node: NodeId,
    disk: &Rc<RefCell<Disk>>,
    tables: &Tables,
    limits: WalLimits,
    is_corrupted: bool,
    seed: u64,
) -> Result<(RecoveredState, Wal<SimFiles>), Refusal> {
    let store = if tables.rows.is_empty() {
        Store::new()
    } else {
        let loaded = Store::load(tables.rows.iter());
        loaded.map_err(|error| Refusal::Broken(format!("cannot load the tables: {error}")))?
    };
    let (applied, slices) = (
        store.applied(),
        store.slices().map(|info| info.id).collect(),
    );
    // The loaded rows must agree with what the simulator noted when it wrote the checkpoint.
    if (applied, &slices) != (tables.applied, &tables.slices) {
        let description = format!("the tables hold {applied} and {slices:?}, not {tables:?}");
        return Err(Refusal::Broken(description));
    }
    let is_sole_voter =
        |log: &[Entry]| Membership::recovered(bootstrap, &store, log).is_sole_voter(node);
    let log = open_log(disk, tables, limits, is_corrupted, &is_sole_voter)?;
    let recovered = RecoveredState {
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
    Ok((recovered, log.wal))
}

pub fn recover_log(
    bootstrap: &BootstrapRecord,
    disk: &Rc<RefCell<Disk>>,
    tables: &Tables,
    limits: WalLimits,
    is_corrupted: bool,
) -> Result<Log, Refusal> {
    open_log(disk, tables, limits, is_corrupted, &|_| {
        bootstrap.founders.len() == 1
    })
}

fn open_log(
    disk: &Rc<RefCell<Disk>>,
    tables: &Tables,
    limits: WalLimits,
    is_corrupted: bool,
    is_sole_voter: &dyn Fn(&[Entry]) -> bool,
) -> Result<Log, Refusal> {
    let broken = |description: String| Err(Refusal::Broken(description));
    let mut files = SimFiles::new(disk.clone());
    let (mut wal, recovered) =
        Wal::recover(files.clone(), limits).map_err(Refusal::from_wal_error)?;
    if let Some(corruption) = &recovered.damage
        && !is_corrupted
    {
        return broken(format!("the log is corrupt: {corruption:?}"));
    }
    disk.borrow_mut().evict_dropped_data();
    let hard_state = recovered.hard_state;
    let sole_voter = is_sole_voter(&recovered.entries);
    let tail = recovered
        .beside(tables.applied, sole_voter)
        .map_err(|mismatch| Refusal::Broken(mismatch.to_string()))?;
    wal.resume_with(&tail).map_err(Refusal::from_wal_error)?;
    for &slice in &tables.slices {
        if read_slice(&files, slice).is_err() {
            return broken(format!("the slice {slice} is listed and cannot be read"));
        }
    }
    if let Err(error) = remove_slices(&mut files, &tables.slices) {
        return broken(format!("cannot remove unused slices: {error}"));
    }
    Ok(Log {
        hard_state,
        tail,
        wal,
    })
}
