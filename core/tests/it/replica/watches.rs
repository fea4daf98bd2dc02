//! Tests how v2 watches read past events from history.

use quorate_core::replica::Input;
use quorate_core::store::Filter;
use quorate_core::{Config, V2Index, WatchId};

use crate::fixtures::{path, set, set_slice_bytes};
use crate::harness::Member;

#[test]
fn lagging_watches_take_turns() {
    let mut member = Member::single(Config {
        watch_scan_max: 2,
        ..Config::default()
    });
    for _ in 0..6 {
        member.write(set("/k")).unwrap();
    }
    for watch in [WatchId(1), WatchId(2)] {
        member.watch(watch, "/", Some(V2Index(1)), 9);
    }
    member.settle();
    let events = &member.outputs.v2_events;
    assert_eq!(events.len(), 12);
    let for_first_watch = events[..4].iter().filter(|(watch, _)| *watch == WatchId(1));
    assert_eq!(
        for_first_watch.count(),
        2,
        "each watch gets two of the first four events"
    );
}

/// All closed history slices are on disk here, and the harness panics if the replica reads one.
#[test]
fn a_watch_of_an_idle_key_reads_no_unrelated_history() {
    let mut member = Member::single(Config {
        history_hot_bytes: 0,
        checkpoint_bytes: 1,
        ..Config::default()
    });
    member.write(set_slice_bytes(100)).unwrap();
    member.write(set("/idle")).unwrap();
    let since = member.store().revision().next();
    for _ in 0..48 {
        member.write(set("/busy")).unwrap();
    }

    let filter = Filter {
        path: path("/idle"),
        recursive: false,
    };
    member.input(Input::Watch {
        watch: WatchId(1),
        filter,
        since: Some(since),
        credit: 10,
    });
    member.settle();
    member.write(set("/idle")).unwrap();
    assert_eq!(
        member.outputs.v2_events,
        [(WatchId(1), member.store().revision())]
    );
}
