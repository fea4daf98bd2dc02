//! Starts a member in this process and uses it without a socket. docs/embedding.md explains it.
#![expect(clippy::print_stdout, reason = "the example shows its result")]

use std::path::Path;
use std::time::Duration;

use quorate_core::store::v3::{
    Compare, KeyRange, KeyValue, Op, OpResult, Put, Relation, Reply, Request, Target, Txn, Watch,
    WatchUpdate,
};
use quorate_core::store::{self, Body, Consistency, Query};
use quorate_runtime::{Node, Options, Running};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const KEY: &str = "/runs";

#[tokio::main]
async fn main() -> Result<()> {
    let data_dir = std::env::args_os().nth(1);
    let data_dir = data_dir.ok_or("usage: embedded DATA_DIRECTORY")?;
    let (node, running) = start(Path::new(&data_dir)).await?;
    println!("this is run {}", count_run(&node).await?);
    Ok(running.stop().await?)
}

async fn start(data_dir: &Path) -> Result<(Node, Running)> {
    let mut options = Options::new(data_dir);
    options.request_timeout = Duration::from_secs(30);
    options.quota_bytes = Some(64 << 20);
    Ok(quorate_runtime::start(options).await?)
}

async fn count_run(node: &Node) -> Result<u64> {
    let (count, revision) = increment(node).await?;
    let event = first_change(node, revision).await?;
    assert_eq!(event.value, count.to_string().as_str().into());
    assert_eq!(read_v2(node).await?, Some(event.value));
    Ok(count)
}

async fn run(node: &Node, op: Op) -> Result<(i64, OpResult)> {
    let request = Request::Kv(op);
    request.validate(128)?;
    let response = node.v3(request.into(), None).await?;
    let Reply::Kv(result) = response.reply else {
        return Err("unexpected reply".into());
    };
    Ok((response.header.revision, result))
}

/// A compare-and-swap loop. Returns the new count and its revision.
async fn increment(node: &Node) -> Result<(u64, i64)> {
    let keys = KeyRange::new(KEY.as_bytes(), b"");
    loop {
        let (_, OpResult::Range { kvs, .. }) = run(node, Op::Range(keys.clone().into())).await?
        else {
            return Err("unexpected result".into());
        };
        let (count, mod_revision) = match kvs.first() {
            Some(kv) => (str::from_utf8(&kv.value)?.parse()?, kv.mod_revision),
            None => (0_u64, 0),
        };
        let txn = Txn {
            compare: vec![Compare {
                keys: keys.clone(),
                relation: Relation::Equal,
                target: Target::Mod(mod_revision),
            }],
            success: vec![Op::Put(Put {
                key: KEY.into(),
                value: (count + 1).to_string().as_str().into(),
                ..Put::default()
            })],
            failure: Vec::new(),
        };
        let (revision, result) = run(node, Op::Txn(txn)).await?;
        if matches!(result, OpResult::Txn { succeeded, .. } if succeeded) {
            return Ok((count + 1, revision));
        }
    }
}

/// Waits for the first change to the key from `start_revision` on.
async fn first_change(node: &Node, start_revision: i64) -> Result<KeyValue> {
    node.v3_ready().await?;
    let mut stream = node.watch_stream();
    let watch = Watch {
        keys: KeyRange::new(KEY.as_bytes(), b""),
        start_revision,
        ..Watch::default()
    };
    stream.create(1, watch)?;
    loop {
        match stream.next().await.ok_or("the member has stopped")?.1 {
            WatchUpdate::Events(batch) => {
                return Ok(batch.events().next().ok_or("an empty batch")?.kv);
            }
            WatchUpdate::Created { .. } | WatchUpdate::Progress { .. } => {}
            end @ (WatchUpdate::Compacted { .. } | WatchUpdate::Ended(_)) => {
                return Err(format!("the watch ended: {end:?}").into());
            }
        }
    }
}

async fn read_v2(node: &Node) -> Result<Option<store::Value>> {
    let query = Query {
        path: store::Path::new(KEY.as_bytes()).ok_or("not a clean path")?,
        recursive: false,
        consistency: Consistency::Linearizable,
    };
    let Body::Found(tree) = node.read(query).await?.body else {
        return Err("unexpected reply".into());
    };
    Ok(tree.node.value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;

    fn open_sockets() -> usize {
        let files = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let targets = files.flat_map(|file| fs::read_link(file.path()));
        let is_socket =
            |target: &std::path::PathBuf| target.to_string_lossy().starts_with("socket:");
        BTreeSet::from_iter(targets.filter(is_socket)).len()
    }

    #[tokio::test]
    async fn keeps_its_data_across_restarts_and_opens_no_socket() {
        let data_dir = tempfile::tempdir().unwrap();
        // tokio has a pair of its own for signals, which all runtimes share.
        let sockets = open_sockets();
        for expected in 1..=2 {
            let (node, running) = start(data_dir.path()).await.unwrap();
            assert_eq!(count_run(&node).await.unwrap(), expected);
            assert_eq!(open_sockets(), sockets);
            running.stop().await.unwrap();
            assert!(count_run(&node).await.is_err());
            assert!(node.v3_ready().await.is_err());
        }
    }

    #[test]
    fn the_manual_quotes_this_file() {
        let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/embedding.md");
        let manual = fs::read_to_string(manual).unwrap();
        // The tests of `quorate-testing` check the rest of the page.
        let (manual, _) = manual.split_once("## Embed the server").unwrap();
        let blocks = Vec::from_iter(manual.split("```rust\n").skip(1));
        assert!(!blocks.is_empty());
        for block in blocks {
            let (code, _) = block.split_once("```").unwrap();
            assert!(include_str!("embedded.rs").contains(code), "{code}");
        }
    }
}
