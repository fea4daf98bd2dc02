//! Decides which unsynced sectors and directory entries survive a power cut (D3 to D5, D13).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::file::{FileData, sectors};
use crate::env::disk::SECTOR;
use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;

const FAULTS: [Fault; 4] = [
    Fault::UNSYNCED_LOSS,
    Fault::TORN_WRITE,
    Fault::REORDERED_WRITES,
    Fault::LOST_RENAME,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Nothing,
    All,
    /// Those from a random one on.
    Tail,
    /// All but a random subset, of which each sector is part with this probability in percent.
    Subset(u64),
}

#[derive(Debug)]
pub(in crate::env) struct PowerCut<'a> {
    faults: Vec<Fault>,
    loss: Loss,
    /// The probability that an unsynced change to a directory survives, in percent.
    name_percent: u64,
    effects: BTreeSet<Fault>,
    draw: &'a mut Draw,
}

impl<'a> PowerCut<'a> {
    pub(super) fn with_all_faults(draw: &'a mut Draw) -> Self {
        Self::with(FAULTS.to_vec(), draw)
    }

    pub(in crate::env) fn at(site: &mut FaultSite<'_>, draw: &'a mut Draw) -> Self {
        let faults = FAULTS.into_iter().filter(|&it| site.try_arm(it, draw));
        Self::with(faults.collect(), draw)
    }

    fn with(faults: Vec<Fault>, draw: &'a mut Draw) -> Self {
        let choices = [
            (Fault::UNSYNCED_LOSS, Loss::All),
            (Fault::UNSYNCED_LOSS, Loss::Tail),
            // Everything after a torn sector is lost.
            (Fault::TORN_WRITE, Loss::Tail),
            (Fault::REORDERED_WRITES, Loss::Subset(50)),
            (Fault::REORDERED_WRITES, Loss::Subset(50)),
            (Fault::REORDERED_WRITES, Loss::Subset(90)),
        ];
        let mut losses = vec![Loss::Nothing];
        let allowed = choices.iter().filter(|(fault, _)| faults.contains(fault));
        losses.extend(allowed.map(|(_, loss)| loss));
        let loss = *draw.pick(&losses);
        let name_percent = if faults.contains(&Fault::LOST_RENAME) {
            *draw.pick(&[0, 0, 50, 50, 80])
        } else {
            100
        };
        Self {
            faults,
            loss,
            name_percent,
            effects: BTreeSet::new(),
            draw,
        }
    }

    pub(in crate::env) fn count_effects(self, site: &mut FaultSite<'_>) {
        self.effects.into_iter().for_each(|fault| site.count(fault));
    }

    pub(super) fn keeps_name(&mut self) -> bool {
        let survives = self.draw.percent(self.name_percent);
        self.effects
            .extend((!survives).then_some(Fault::LOST_RENAME));
        survives
    }

    pub(super) fn hit(&mut self, file: &mut FileData) {
        if file.is_synced() {
            return;
        }
        self.effects.extend(file.dropped.map(|_| Fault::SYNC_ERROR));
        let mut stored = file.durable.to_vec();
        stored.resize(self.length(stored.len(), file.bytes.len()), 0);
        let length = stored.len().min(file.bytes.len());
        let ranges = sectors(&file.dirty).map(|it| it * SECTOR..length.min((it + 1) * SECTOR));
        let changed =
            ranges.filter(|it| !it.is_empty() && stored[it.clone()] != file.bytes[it.clone()]);
        let changed = Vec::from_iter(changed);
        let lost_from = match self.loss {
            Loss::All => 0,
            Loss::Tail => self.draw.index(changed.len().max(1)),
            Loss::Nothing | Loss::Subset(_) => changed.len(),
        };
        for (position, mut range) in changed.into_iter().enumerate() {
            let (is_lost, may_tear, fault) = match self.loss {
                Loss::Subset(percent) => (
                    !self.draw.percent(percent),
                    self.draw.one_in(4),
                    Fault::REORDERED_WRITES,
                ),
                // The first fault is the one that has allowed this loss.
                Loss::Nothing | Loss::All | Loss::Tail => (
                    position >= lost_from,
                    position == lost_from,
                    *self.faults.first().unwrap_or(&Fault::UNSYNCED_LOSS),
                ),
            };
            if may_tear && self.faults.contains(&Fault::TORN_WRITE) {
                self.effects.insert(Fault::TORN_WRITE);
                let at = range.start + self.draw.index(range.len());
                if self.draw.percent(75) {
                    range.end = at;
                } else {
                    range.start = at;
                }
            } else if is_lost {
                self.effects.insert(fault);
                continue;
            }
            stored[range.clone()].copy_from_slice(&file.bytes[range]);
        }
        file.allocated = file.allocated.min(stored.len() as u64);
        file.replace(Arc::new(stored));
    }

    /// The length of a file that was `old` on the device and `new` in the cache.
    fn length(&mut self, old: usize, new: usize) -> usize {
        let between = old.min(new) + self.draw.index(old.abs_diff(new) + 1);
        match self.loss {
            Loss::Nothing => new,
            Loss::All => old,
            Loss::Tail | Loss::Subset(_) => *self.draw.pick(&[old, new, between]),
        }
    }
}
