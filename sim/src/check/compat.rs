//! Checker paths and functions from earlier releases, kept so that existing programs compile.
#![allow(missing_docs, reason = "hidden aliases of documented items")]

use quorate_core::Replica;

use super::Checks;
use crate::env::clock::Time;

pub(crate) mod checkers {
    pub use crate::check::consistency::{events, linearizability, state, watch};
    pub use crate::check::data::integrity;
    pub use crate::check::data::integrity as spoiled;
    pub use crate::check::expiry::ttl;
    pub use crate::check::limits::{maintenance, queues, space, traffic};
    pub use crate::check::progress::{forwarding, leadership, liveness, read_rounds};
    pub use crate::check::raft::{durability, election, log};

    pub mod names {
        pub use crate::check::progress::forwarding::{Forwarding as Names, *};
    }

    pub mod questions {
        pub use crate::check::progress::read_rounds::{ReadRounds as Questions, *};
    }

    pub mod upkeep {
        pub use crate::check::limits::maintenance::{Maintenance as Upkeep, *};
    }
}

impl Checks {
    /// The former name of `before_input`, which takes the former `Input` type.
    #[doc(hidden)]
    pub fn absorbs(
        &mut self,
        now: Time,
        node_index: usize,
        input: &quorate_core::Input,
        replica: &Replica,
    ) {
        if let Ok(input) = input.clone().try_into() {
            self.before_input(now, node_index, &input, replica);
        }
    }
}

pub(crate) mod reported {
    use std::collections::BTreeMap;

    use quorate_core::store::{Lease, Path};
    use quorate_core::{ClusterTime, Duration};

    use crate::check::{Verdict, ensure};

    /// The deadline and the remaining TTL that were last reported for each key.
    #[derive(Clone, Debug, Default)]
    pub struct Reported(BTreeMap<Path, (ClusterTime, Duration)>);

    impl Reported {
        /// Fails with T8 if the remaining TTL at `now` exceeds the granted one, or has risen
        /// although the deadline is unchanged.
        #[doc(hidden)]
        pub fn shows(
            &mut self,
            node_index: usize,
            path: &Path,
            lease: Lease,
            now: ClusterTime,
        ) -> Verdict {
            let remaining = lease.deadline.since(now);
            let before = self.0.insert(path.clone(), (lease.deadline, remaining));
            let before = before.filter(|before| before.0 == lease.deadline);
            let remaining_max = before.map_or(lease.granted, |before| before.1.min(lease.granted));
            ensure(remaining <= remaining_max, "T8", &[node_index], || {
                format!(
                    "n{node_index} reports TTL {remaining:?} for {path}, instead of at most \
                     {remaining_max:?}"
                )
            })
        }
    }
}
