//! Tests that run whole members in scratch directories.

mod corruption;
mod directory;
mod disk_full;
mod member;
mod membership;
mod space;
mod v3;
mod wal_dir;
mod withdrawal;

use std::collections::BTreeMap;
use std::path::Path as FilePath;
use std::sync::Arc;

use quorate_core::store::{
    Body, Consistency, Event, Filter, Operation, Path, Query, Response, Settings, Tree,
};
use quorate_core::wal::WalLimits;
use quorate_core::{Config, Duration, RequestError, V2Index};
use tokio::time::{sleep, timeout};

use crate::lifecycle::{Running, start_in};
use crate::mailbox::watcher::{WatchItem, Watcher};
use crate::node::Node;
use crate::{Options, StartError};
use quorate_storage::testing::{self, DiskSpace, Scratch};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Options for fast tests: 32 KiB segments, short intervals and a checkpoint every 8 KiB.
fn options(directory: &FilePath) -> Options {
    Options {
        reserve_bytes: 1 << 16,
        // The sizes must not depend on the machine.
        memory: None,
        scales_checkpoints: false,
        // Its reads would add to the pending requests that tests count.
        completes_start: false,
        wal: WalLimits {
            segment_bytes: 1 << 15,
            ready_segments: 1,
            spare_segments: 1,
        },
        core: Config {
            heartbeat_interval: Duration::from_millis(5),
            seal_after: Duration::from_millis(5),
            checkpoint_bytes: 8 << 10,
            history_hot_bytes: 0,
            ..Config::default()
        },
        ..Options::new(directory)
    }
}

async fn open(directory: &FilePath) -> (Node, Running) {
    open_on(directory, &DiskSpace::default()).await
}

/// Starts a member in a new directory.
async fn open_new() -> (Scratch, Node, Running) {
    let scratch = Scratch::new();
    let (node, running) = open(scratch.path()).await;
    (scratch, node, running)
}

async fn open_on(directory: &FilePath, space: &DiskSpace) -> (Node, Running) {
    let opened = open_with(options(directory), space.clone()).await;
    opened.expect("the member starts")
}

async fn try_open(directory: &FilePath) -> Result<(Node, Running), StartError> {
    open_with(options(directory), DiskSpace::default()).await
}

async fn open_with(options: Options, space: DiskSpace) -> Result<(Node, Running), StartError> {
    let (node, running) = start_in(options, space.disk()).await?;
    loop {
        match get(&node, "/").await {
            Ok(_) => return Ok((node, running)),
            // No leader yet. Each read waits for a driver round, so this loop does not spin.
            Err(RequestError::NotLeader { .. } | RequestError::Dropped) => {
                tokio::task::yield_now().await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

async fn eventually<T>(description: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let attempts = async {
        loop {
            match attempt().await {
                Some(result) => return result,
                None => sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let result = timeout(TIMEOUT, attempts).await;
    result.unwrap_or_else(|_| panic!("timed out waiting for {description}"))
}

fn all_keys() -> Filter {
    Filter {
        path: Path::root(),
        recursive: true,
    }
}

/// Writes a key, and expects that to succeed.
async fn write(node: &Node, key: &str, value: &str) {
    put(node, key, value).await.expect("written");
}

fn path(text: &str) -> Path {
    Path::new(text.as_bytes()).expect("a clean path")
}

async fn put(node: &Node, key: &str, value: &str) -> Result<Response, RequestError> {
    let operation = testing::put(key, value);
    node.propose(testing::command(operation)).await
}

/// Proposes an operation, and expects it to succeed.
async fn propose(node: &Node, operation: Operation) {
    let command = testing::command(operation);
    node.propose(command).await.expect("applied");
}

async fn use_small_slices(node: &Node) {
    let settings = Settings {
        slice_bytes: 1 << 10,
        ..Settings::default()
    };
    propose(node, Operation::Configure(settings)).await;
}

async fn get(node: &Node, key: &str) -> Result<Response, RequestError> {
    let query = Query {
        path: path(key),
        recursive: true,
        consistency: Consistency::Linearizable,
    };
    node.read(query).await
}

type Contents = BTreeMap<String, (String, V2Index)>;

async fn contents(node: &Node) -> Contents {
    fn collect(tree: &Tree, contents: &mut Contents) {
        if let Some(value) = &tree.node.value {
            let found = (value.to_string(), tree.node.modified.index());
            contents.insert(tree.path.to_string(), found);
        }
        for child in &tree.children {
            collect(child, contents);
        }
    }
    let response = get(node, "/").await.expect("readable");
    let Body::Found(tree) = response.body else {
        panic!("unexpected response to a read: {response:?}");
    };
    let mut all = Contents::new();
    collect(&tree, &mut all);
    all
}

async fn fill(node: &Node, round: u32, count: u32, contents: &mut Contents) {
    for n in 0..count {
        let key = format!("/d{}/k{}", n % 3, n % 20);
        let value = format!("value {n} of round {round}");
        let response = loop {
            match put(node, &key, &value).await {
                // A checkpoint may report a full disk after space has been freed.
                Err(RequestError::DiskFull) => sleep(Duration::from_millis(20)).await,
                answer => break answer.expect("written"),
            }
        };
        let Body::Changed(event) = response.body else {
            panic!("unexpected response to a write: {response:?}");
        };
        contents.insert(key, (value, event.id.index()));
    }
}

async fn watch(node: &Node, filter: Filter, since: Option<V2Index>) -> Watcher {
    node.watch(filter, since).await.expect("the watch opens").1
}

async fn next_event(watcher: &mut Watcher) -> Arc<Event> {
    match watcher.next().await {
        Some(WatchItem::Event(notice)) => Arc::clone(&notice.event),
        other => panic!("expected an event, not {other:?}"),
    }
}

async fn history(node: &Node) -> Vec<(V2Index, String, String)> {
    let revision = node.view().await.expect("the member runs").status.revision;
    let mut watcher = watch(node, all_keys(), Some(V2Index(1))).await;
    let mut events: Vec<(V2Index, _, _)> = Vec::new();
    while events.last().is_none_or(|(index, ..)| *index < revision) {
        let event = next_event(&mut watcher).await;
        let value = event.node.value.clone().unwrap_or_default().to_string();
        events.push((event.id.index(), event.path.to_string(), value));
    }
    events
}
