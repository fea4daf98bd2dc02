//! Decides whether to convert, ignore or refuse etcd's data.
//!
//! A member never starts silently beside etcd data that it has not converted, and data from which a
//! cluster was formed is not converted again.

use alloc::string::String;

use super::{Decision, Facts};

/// A directory that is or was etcd's.
#[derive(Clone, Debug, Default)]
pub struct EtcdDirectory {
    /// Its path.
    pub path: String,
    /// The state of etcd's files.
    pub data: EtcdData,
    /// The state of the subdirectory into which they are converted.
    pub conversion: Conversion,
    /// Whether the operator has asked for a conversion, or has restored a snapshot of quorate.
    pub may_convert: bool,
    /// Whether etcd's files have v2 keys, and the flags do not say whether those are still in use.
    pub has_undecided_v2_keys: bool,
}

/// etcd's files, compared with the member's record of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EtcdData {
    /// There are none.
    #[default]
    Absent,
    /// They are as recorded.
    Same,
    /// They differ, or there is no record of them.
    Changed,
}

/// The state of the subdirectory for a conversion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Conversion {
    /// It does not exist.
    #[default]
    Absent,
    /// It is converted, and no other member relies on it yet.
    Converted,
    /// Bootstrap has begun, so the other members may have formed the cluster with this data.
    Bootstrapping,
    /// It was created empty, to join a running cluster.
    Joining,
    /// It has been part of a cluster, or was restored by `quoratectl`, and is never replaced.
    Initialized,
    /// It is not used, because the member has a data directory of its own.
    Unused,
}

impl EtcdDirectory {
    /// Whether the subdirectory is the member's data directory. If not, a new member finds etcd's
    /// files as an obstacle or as other data.
    #[must_use]
    pub fn hosts_member(&self, is_existing: bool) -> bool {
        match (self.conversion, self.data) {
            (Conversion::Unused, _) => false,
            (Conversion::Initialized, _) | (_, EtcdData::Same) => true,
            (Conversion::Converted | Conversion::Bootstrapping, EtcdData::Absent) => true,
            (Conversion::Joining, EtcdData::Absent) if is_existing => true,
            _ => self.may_convert,
        }
    }

    /// `None` leaves the decision to the contents of the data directory.
    pub(super) fn decide(&self, facts: &Facts) -> Option<Decision> {
        use Conversion::{Bootstrapping, Converted, Initialized, Joining, Unused};
        use EtcdData::{Absent, Changed, Same};

        let flags = &facts.flags;
        match (self.conversion, self.data) {
            (Unused, Changed) => Some(Decision::EtcdIsNewer),
            // Each side may have writes of its own.
            (Initialized, Changed) => Some(Decision::EtcdDiverged),
            (Unused | Initialized | Bootstrapping, Absent | Same) => None,
            (Converted, Absent | Same) => Some(Decision::FinishConversion),
            // A cluster was formed from this data, which lacks that cluster's later writes.
            (Conversion::Absent, Same) | (Joining, Absent | Same) if flags.is_existing => None,
            (Conversion::Absent | Joining, Same) => Some(Decision::AlreadyConverted),
            _ => self.may_convert.then(|| self.convert(facts)),
        }
    }

    const fn convert(&self, facts: &Facts) -> Decision {
        if facts.purged_path.is_some() {
            Decision::PurgedWithEtcd
        } else if facts.flags.replaces.is_some() {
            Decision::NothingToReplace
        } else if self.has_undecided_v2_keys {
            // Either guess does harm: it loses live keys, or shows old ones to v3 clients.
            Decision::UndecidedV2Keys
        } else {
            Decision::Convert
        }
    }
}
