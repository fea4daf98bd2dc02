//! Hidden aliases that keep the method names of earlier releases compiling, as `old => new`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::store::{Event as StoreEvent, Path, Response, Value};
use quorate_core::{EndReason, Instant, NodeId, RequestError, V2Index, raft};

use crate::env::clock::{Clock, Time};
use crate::env::disk::{Disk, Job, Sector};
use crate::env::network::Network;
use crate::env::snapshot::{Incoming, SnapshotData};
use crate::env::tables::Tables;
use crate::faults::id::FaultId;
use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::{FaultSchedule, FaultSite, Occasion, Place};
use crate::options::Options;
use crate::plan::Script;
use crate::rng::{Draw, Seed};
use crate::search::sweep::Totals;
use crate::trace::event::Event;
use crate::trace::timeline::{Recording, Timeline};
use crate::workload::client::{Attempt, Client, GeneratedOperation, Pending, Read, Step};
use crate::workload::{Memory, PlannedRequest};
use crate::world::member::node::Node;

/// Defines each `old` method as a hidden call of `new`. A trailing `const` makes it a `const fn`.
macro_rules! forward {
    ($owner:ty: $(
        $old:ident$(<$life:lifetime>)? => $new:ident($($argument:ident: $type:ty),*)
        $(-> $result:ty)? $(, $const:tt)?;
    )*) => {
        impl $owner {$(
            #[doc(hidden)]
            pub $($const)? fn $old$(<$life>)?($($argument: $type),*) $(-> $result)? {
                Self::$new($($argument),*)
            }
        )*}
    };
}

pub(super) use forward;

forward! { FaultSchedule:
    of_chance => random(intensities: Intensities) -> Self;
    remember => start_recording(self: &mut Self);
    happened => recorded(self: &Self) -> &[(Time, Occasion)];
    allow => should_inject(self: &Self, fault: impl Into<FaultId>, place: Place, count: u64,
        chance: bool) -> bool;
    note => record_and_count(self: &mut Self, fault: impl Into<FaultId>, place: Place, count: u64);
    remember_one => record(self: &mut Self, fault: impl Into<FaultId>, place: Place, count: u64);
    strikes => try_inject(self: &mut Self, fault: impl Into<FaultId>, place: Place, count: u64,
        chance: bool) -> bool;
    befalls => try_arm(self: &mut Self, fault: impl Into<FaultId>, place: Place, count: u64,
        chance: bool) -> bool;
    end => stop(self: &mut Self);
    at => site(self: &mut Self, place: Place, count: u64) -> FaultSite<'_>, const;
}

forward! { FaultSite<'_>:
    dials => intensities(self: &Self) -> &Intensities, const;
    befalls => try_arm(self: &mut Self, fault: Fault, draw: &mut Draw) -> bool;
    strikes => try_inject(self: &mut Self, fault: impl Into<FaultId>, chance: bool) -> bool;
}

forward! { Intensities:
    on => is_enabled(self: &Self, fault: Fault) -> bool, const;
}

forward! { Draw:
    place => index(self: &mut Self, len: usize) -> usize;
}

forward! { Options:
    unit => election_timeout_max(self: &Self) -> Duration;
    goes_beyond => exceeds_fault_model(self: &Self) -> bool;
}

forward! { Network:
    cut => blocking_fault(self: &Self, now: Time, from: usize, to: usize, kind: u8) ->
        Option<Fault>;
    stream => stream_arrival(self: &Self, now: Time, from: usize, to: usize, draw: &mut Draw) ->
        Time;
    strike => inject(self: &mut Self, fault: Fault, now: Time, victim: Option<usize>,
        draw: &mut Draw) -> usize;
    clog => stall(self: &mut Self, node: usize, until: Time);
    level => set_latency(self: &mut Self, base_latency: Duration);
    part => cut_between(self: &mut Self, one: usize, other: usize);
}

forward! { Disk:
    volatile => find_unsynced(self: &Self) -> Option<String>;
    is_stuffed => has_no_space(self: &Self) -> bool;
    fail => fail_sync(self: &mut Self, job: Job, draw: &mut Draw);
    forget => evict_dropped_data(self: &mut Self);
    lose => make_unreadable(self: &mut Self, sector: Sector);
    damage => corrupt(self: &mut Self, fault: Fault, overwrite_percent: u64, draw: &mut Draw) ->
        bool;
    seam => note_overwrite(self: &mut Self);
}

forward! { SnapshotData:
    damage => corrupt(self: &mut Self, draw: &mut Draw) -> bool;
}

forward! { Incoming:
    into_parcel => into_data(self: Self) -> SnapshotData;
}

forward! { Clock:
    when => true_time_of(self: &Self, deadline: Instant) -> Time;
}

forward! { Event:
    seat => node_index(self: &Self) -> Option<usize>;
    is_of_chaos => is_fault_phase_only(self: &Self) -> bool, const;
    is_strike => is_injection(self: &Self) -> bool, const;
    place => kind_and_subject(self: &Self) -> (u8, u64);
}

forward! { Timeline:
    begins => begin_event(self: &mut Self, now: Time, step: u64, event: &Event);
    leaves => record_outgoing(self: &mut Self, from: usize, to: NodeId, message: &raft::Message);
    film => recording(self: &mut Self) -> Option<&mut Recording>;
    goes_on => continues_at(self: &Self, now: Time) -> bool;
}

forward! { Node:
    fork => after_power_cut(self: &Self, site: FaultSite<'_>, draw: &mut Draw) ->
        (Rc<RefCell<Disk>>, Tables);
}

forward! { Pending:
    letter => current_attempt(self: &Self, client: usize, is_duplicate: bool) -> Attempt;
    is_named => has_request_id(self: &Self) -> bool;
}

forward! { Client:
    wants => generate(self: &mut Self, seed: Seed, options: &Options, intensities: &Intensities,
        paths: &[Path]) -> GeneratedOperation;
    looks_back => add_history_watch(self: &mut Self, since: V2Index) -> u64;
    answered => on_response(self: &mut Self, result: &Result<Response, RequestError>,
        node_index_of: impl Fn(NodeId) -> Option<usize>, options: &Options, site: FaultSite<'_>,
        draw: &mut Draw) -> Step;
    lost => on_unknown_outcome(self: &mut Self, options: &Options, site: FaultSite<'_>,
        draw: &mut Draw) -> Step;
    refused => on_connection_refused(self: &mut Self, options: &Options, draw: &mut Draw) -> Step;
    dies => restart(self: &mut Self);
    notified => on_event(self: &mut Self, stream: u64, event: &StoreEvent) -> Read;
    ended => on_watch_end(self: &mut Self, stream: u64, reason: EndReason, resume: V2Index) -> bool;
}

forward! { PlannedRequest:
    swell => pad_value(self: &mut Self, bytes: usize);
}

forward! { Memory:
    saw => remember(self: &mut Self, path: &Path, value: &Value, modified: V2Index);
}

forward! { Totals:
    lacking => missing_coverage(self: &Self) -> Vec<String>;
}

forward! { Script:
    victim => target(self: &Self, fault: Fault, count: u64) -> usize;
}
