//! Startup from corrupt, truncated and missing files.

use std::fs;
use std::path::PathBuf;

use quorate_core::EndReason;
use quorate_core::membership::ClusterFormat;
use quorate_core::store::v3::{self as kv, KeyRange, Op, Request};

use super::directory::refusal;
use super::*;
use quorate_storage::disk::{Disk, Limits, unless_missing};
use quorate_storage::testing::{Corruption, copy_tree, files_below};

const SAMPLED: u64 = 24;

struct Sample {
    scratch: Scratch,
    contents: Contents,
    history: Vec<(V2Index, String, String)>,
}

/// Builds a directory with several checkpoints, closed slices and entries after the last
/// checkpoint.
async fn sample(kill: bool) -> Sample {
    let (scratch, node, running) = open_new().await;
    let mut expected = Contents::new();
    use_small_slices(&node).await;
    fill(&node, 0, 150, &mut expected).await;
    running.stop().await.expect("a clean shutdown");
    let (node, running) = open(scratch.path()).await;
    fill(&node, 1, 40, &mut expected).await;
    let history = history(&node).await;
    if kill {
        wait_until_sealed(scratch.path()).await;
        running.kill().await;
    } else {
        running.stop().await.expect("a clean shutdown");
    }
    Sample {
        scratch,
        contents: expected,
        history,
    }
}

/// Waits until the WAL is sealed. Before that, corruption of its last batch looks like a torn
/// write.
async fn wait_until_sealed(directory: &FilePath) {
    let seals = directory.join("wal/wal.seals");
    let read = || fs::read(&seals).expect("readable");
    let mut before = read();
    let mut unchanged_polls = 0;
    while unchanged_polls < 10 {
        sleep(Duration::from_millis(10)).await;
        let now = read();
        unchanged_polls = if now == before {
            unchanged_polls + 1
        } else {
            0
        };
        before = now;
    }
}

/// Starts a member on a corrupted copy of the sample. Returns the error if it refuses to start, and
/// otherwise checks that it has all data.
async fn check(sample: &Sample, file: &PathBuf, damage: Corruption) -> Option<String> {
    let copy = Scratch::copy_of(sample.scratch.path());
    damage.apply(&copy.path().join(file));
    match try_open(copy.path()).await {
        Ok((node, running)) => {
            assert_eq!(
                contents(&node).await,
                sample.contents,
                "{file:?} {damage:?}"
            );
            // The name of a slice ends in 0, and that of its index in 1.
            if file.starts_with("history") && file.extension().is_some_and(|it| it == "0") {
                let marker = format!("{}.lost", copy.path().join(file).display());
                assert!(fs::exists(marker).expect("readable"), "{file:?} {damage:?}");
            } else {
                assert_eq!(history(&node).await, sample.history, "{file:?} {damage:?}");
            }
            running.kill().await;
            None
        }
        Err(error) => Some(error.to_string()),
    }
}

async fn check_all(sample: &Sample) {
    let (mut refused, mut survived) = (0, 0);
    for file in files_below(sample.scratch.path()) {
        let name = file.file_name().expect("a name").to_string_lossy();
        for damage in Corruption::of(&sample.scratch.path().join(&file), SAMPLED) {
            match check(sample, &file, damage).await {
                None => survived += 1,
                Some(message) => {
                    // For a corrupt pointer file, the error may name the file that it points to.
                    let pointed = name == "current" && message.contains("/v")
                        || name == "CURRENT" && message.contains("tables.");
                    assert!(
                        message.contains(&*name) || pointed,
                        "{file:?} {damage:?}: {message}"
                    );
                    refused += 1;
                }
            }
        }
    }
    assert!(refused > 300, "only {refused} corruptions were refused");
    assert!(survived > 20, "only {survived} corruptions were survived");
}

#[tokio::test]
async fn corruption_after_a_clean_stop_is_reported_or_repaired() {
    check_all(&sample(false).await).await;
}

#[tokio::test]
async fn corruption_after_a_kill_is_reported_or_repaired() {
    check_all(&sample(true).await).await;
}

#[tokio::test]
async fn lost_tables_are_rebuilt_from_a_complete_log() {
    for lost in ["tables.1", "tables.1/keyspaces", "tables.1/version"] {
        let (scratch, node, running) = open_new().await;
        let mut expected = Contents::new();
        fill(&node, 0, 10, &mut expected).await;
        running.stop().await.expect("a clean shutdown");
        Corruption::Delete.apply(&scratch.path().join(lost));
        // Leftovers of an interrupted rebuild must not interfere.
        fs::create_dir_all(scratch.path().join("tables.2/keyspaces")).expect("made");
        for round in 0..3 {
            let (node, running) = open(scratch.path()).await;
            assert_eq!(contents(&node).await, expected, "{lost}");
            fill(&node, round, 10, &mut expected).await;
            running.stop().await.expect("a clean shutdown");
        }
        let aside = scratch.path().join("tables.1.damaged");
        assert_eq!(aside.exists(), lost != "tables.1");
    }
}

#[tokio::test]
async fn a_lost_slice_is_reported_to_the_watches_that_need_it() {
    let sample = sample(false).await;
    for name in ["history/slice.00000000000000000001.0", "history"] {
        let scratch = Scratch::copy_of(sample.scratch.path());
        Corruption::Delete.apply(&scratch.path().join(name));
        let (node, _running) = open(scratch.path()).await;
        assert_eq!(contents(&node).await, sample.contents);
        let mut watcher = watch(&node, all_keys(), Some(V2Index(1))).await;
        let Some(WatchItem::End(end)) = watcher.next().await else {
            panic!("the watch did not end at the lost slice");
        };
        assert_eq!(end.reason, EndReason::HistoryLost);
    }
}

/// The overwritten value is in the newest history, which is stored with the tables and covered by
/// the state hash. In cluster format 5, a start reads it. The member must start all the same.
#[tokio::test]
async fn a_corrupt_overwritten_value_costs_only_the_history_before_the_start() {
    let open = async |directory: &FilePath| {
        let options = Options {
            cluster_format: ClusterFormat::V5,
            ..options(directory)
        };
        let opened = open_with(options, DiskSpace::default()).await;
        opened.expect("the member starts")
    };
    let scratch = Scratch::new();
    let (node, running) = open(scratch.path()).await;
    let values = ["old", "new"].map(|text| text.repeat(1000));
    for round in 0..40 {
        // Enough for the log to be trimmed, and for the cluster format to allow value files.
        write(&node, "/other", &format!("{round:>2000}")).await;
    }
    for value in &values {
        write(&node, "/key", value).await;
    }
    running.stop().await.expect("a clean shutdown");
    let intact = Scratch::copy_of(scratch.path());
    let directory = scratch.path().join("tables.1/values");
    let (path, at) = (files_below(&directory).iter().map(|it| directory.join(it)))
        .find_map(|path| {
            let bytes = fs::read(&path).expect("readable");
            Some((
                path,
                bytes.windows(6).position(|it| it == b"oldold")? as u64,
            ))
        })
        .expect("the value is in a file");
    Corruption::Flip { at, mask: 1 }.apply(&path);

    let (node, running) = open(intact.path()).await;
    let expected = contents(&node).await;
    running.kill().await;
    for round in 0..3 {
        let (node, running) = open(scratch.path()).await;
        assert_eq!(contents(&node).await, expected);
        let watch = node.watch(all_keys(), Some(V2Index(43))).await;
        assert!(watch.is_err(), "the lost events are not served");
        if round == 1 {
            // This closes the slice.
            use_small_slices(&node).await;
        }
        running.stop().await.expect("a clean shutdown");
    }
}

#[tokio::test]
async fn a_lone_member_remembers_a_lost_value_until_its_key_is_deleted() {
    let scratch = Scratch::new();
    let (_, running) = open_with_a_stored_value(&scratch, &DiskSpace::default()).await;
    running.stop().await.expect("a clean shutdown");
    let directory = scratch.path().join("tables.1/values");
    let file = directory.join(&files_below(&directory)[0]);
    Corruption::Flip { at: 100, mask: 1 }.apply(&file);
    let marker = file.with_extension("lost");

    // `open` would list the key, which fails.
    let start = async || {
        let started = start_in(options(scratch.path()), DiskSpace::default().disk()).await;
        let (node, running) = started.expect("the member starts");
        eventually("a leader", async || node.catch_up().await.ok()).await;
        (node, running)
    };
    let (_, running) = start().await;
    eventually("the marker", async || marker.exists().then_some(())).await;
    let error = running.stop().await.expect_err("the value is still lost");
    assert!(error.to_string().contains("a value is lost"), "{error}");

    let (node, running) = start().await;
    let delete = Op::Delete(kv::Delete {
        keys: KeyRange::new(b"/key", b""),
        prev_kv: false,
    });
    let deleted = node.v3(Request::Kv(delete).into(), None).await;
    deleted.expect("a v3 delete needs no value");
    let is_repaired = async || (!marker.exists() && !file.exists()).then_some(());
    eventually("the corrupt file is deleted", is_repaired).await;
    running.stop().await.expect("a clean shutdown");
}

/// Starts a member whose log is trimmed, and whose first value file has a live value.
async fn open_with_a_stored_value(scratch: &Scratch, space: &DiskSpace) -> (Node, Running) {
    let (node, running) = open(scratch.path()).await;
    node.v3_ready().await.expect("the format is active");
    write(&node, "/key", &"x".repeat(3000)).await;
    fill(&node, 0, 600, &mut Contents::new()).await;
    running.stop().await.expect("a clean shutdown");
    let (node, running) = open_on(scratch.path(), space).await;
    // A start serves before it has loaded the values, and only those in memory can repair a file.
    let is_loaded = || node.metrics().encode().contains("quorate_cold_keys 0\n");
    eventually("the value to load", async || is_loaded().then_some(())).await;
    (node, running)
}

#[tokio::test]
async fn a_stop_repairs_deleted_files_or_fails() {
    let tables = ["tables.1", "tables.1/values", "tables.1/keyspaces/1/tables"];
    for name in tables.into_iter().chain(["identity", "wal/wal.segments"]) {
        for has_space in [true, false] {
            let (scratch, space) = (Scratch::new(), DiskSpace::default());
            let (node, running) = open_with_a_stored_value(&scratch, &space).await;
            let expected = contents(&node).await;
            space.set_has_space(has_space);
            Corruption::Delete.apply(&scratch.path().join(name));
            if let Err(error) = running.stop().await {
                assert!(!has_space, "{name}: {error}");
                assert!(error.to_string().contains("may not start again"), "{error}");
                continue;
            }
            let (node, running) = open(scratch.path()).await;
            assert_eq!(contents(&node).await, expected, "{name}");
            running.kill().await;
        }
    }
}

#[tokio::test]
async fn a_stop_repairs_truncated_files() {
    for name in ["wal", "tables.1/values", "tables.1/keyspaces/1/tables"] {
        let scratch = Scratch::new();
        let (node, running) = open_with_a_stored_value(&scratch, &DiskSpace::default()).await;
        let directory = scratch.path().join(name);
        for file in files_below(&directory) {
            // A compaction may have deleted it since.
            let file = fs::File::options().write(true).open(directory.join(file));
            if let Some(file) = unless_missing(file).expect("writable") {
                file.set_len(10).expect("truncated");
            }
        }
        write(&node, "/later", "acknowledged").await;
        let expected = contents(&node).await;
        running.stop().await.expect("a clean shutdown");
        let (node, _running) = open(scratch.path()).await;
        assert_eq!(contents(&node).await, expected, "{name}");
    }
}

#[tokio::test]
async fn a_stop_repairs_files_that_an_older_copy_has_overwritten() {
    // Many writes trim the log, so that it cannot rebuild the tables. One stays in the old segment.
    for (name, writes) in [("tables.1", 600), ("wal", 1), (".", 600)] {
        let (scratch, _, running) = open_new().await;
        running.stop().await.expect("a clean shutdown");
        let directory = scratch.path().join(name);
        let older = Scratch::copy_of(&directory);
        let (node, running) = open(scratch.path()).await;
        node.v3_ready().await.expect("the format is active");
        fill(&node, 0, writes, &mut Contents::new()).await;
        // Otherwise the stop would write a checkpoint, which replaces the overwritten files.
        node.defragment().await.expect("defragmented");
        let expected = contents(&node).await;
        copy_tree(older.path(), &directory).expect("copied");
        running.stop().await.expect("a clean shutdown");
        let (node, _running) = open(scratch.path()).await;
        assert_eq!(contents(&node).await, expected, "{name}");
    }
}

#[tokio::test]
async fn a_denied_read_of_the_log_is_not_corruption() {
    let (scratch, space) = (Scratch::new(), DiskSpace::default());
    let limits = Limits {
        check_interval: Duration::from_millis(10),
        scrub_interval: Duration::from_millis(50),
        ..Limits::default()
    };
    let disk = Disk::new(space.clone(), limits);
    let started = start_in(options(scratch.path()), disk).await;
    let (node, running) = started.expect("the member starts");
    let counter = |name: &str| -> u64 {
        let metrics = node.metrics().encode();
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.expect("it exists").trim().parse().expect("a count")
    };
    // The first round lets the start finish its writes, which a denied lookup would make fail.
    node.v3_ready().await.expect("the format is active");
    for is_denied in [false, true] {
        space.set_denies_lookups(is_denied);
        let passes = counter("quorate_scrub_passes_total");
        eventually("a whole pass", async || {
            node.view().await.expect("the member runs");
            assert_eq!(counter("quorate_value_file_corruptions_total"), 0);
            (counter("quorate_scrub_passes_total") > passes + 2).then_some(())
        })
        .await;
    }
    running.kill().await;
}

#[tokio::test]
async fn a_failed_defragmentation_has_reported_corrupt_tables_and_a_stop_repairs_them() {
    let scratch = Scratch::new();
    let (node, running) = open_with_a_stored_value(&scratch, &DiskSpace::default()).await;
    let expected = contents(&node).await;
    let directory = scratch.path().join("tables.1/keyspaces/1/tables");
    for name in files_below(&directory) {
        Corruption::Flip { at: 100, mask: 1 }.apply(&directory.join(name));
    }
    node.defragment().await.expect_err("the tables are corrupt");
    let metrics = node.metrics().encode();
    assert!(metrics.contains("quorate_value_file_corruptions_total 1"));
    running.stop().await.expect("a clean shutdown");
    let (node, _running) = open(scratch.path()).await;
    assert_eq!(contents(&node).await, expected);
}

#[tokio::test]
async fn an_old_copy_of_the_log_is_refused() {
    let (scratch, node, running) = open_new().await;
    fill(&node, 0, 10, &mut Contents::new()).await;
    running.stop().await.expect("a clean shutdown");
    let old = Scratch::copy_of(&scratch.path().join("wal"));
    let (node, running) = open(scratch.path()).await;
    fill(&node, 1, 10, &mut Contents::new()).await;
    running.stop().await.expect("a clean shutdown");
    fs::remove_dir_all(scratch.path().join("wal")).expect("removed");
    fs::rename(old.path(), scratch.path().join("wal")).expect("moved");
    let error = refusal(scratch.path()).await;
    assert!(error.to_string().contains("wal"), "{error}");
}

#[tokio::test]
async fn stray_files_among_the_tables_are_kept_and_do_not_stop_a_start() {
    let scratch = Scratch::new();
    let (node, running) = open_with_a_stored_value(&scratch, &DiskSpace::default()).await;
    let expected = contents(&node).await;
    running.stop().await.expect("a clean shutdown");
    let tables = scratch.path().join("tables.1");
    let names = [
        "notes.txt",
        "copy.jnl",
        ".stray",
        "keyspaces/0/blobs",
        "keyspaces/1/blobs/notes.txt",
        "keyspaces/.rsync-partial/7",
        "keyspaces/0/tables/.7.Xa3kQz",
        "keyspaces/1/tables/.7.Xa3kQz",
        "keyspaces/1/tables/99999/7",
        "values/.0000000000.Xa3kQz",
    ];
    for path in names.map(|name| tables.join(name)) {
        fs::create_dir_all(path.parent().expect("a directory")).expect("made");
        fs::write(path, "stray").expect("written");
    }
    let (node, running) = open(scratch.path()).await;
    assert_eq!(contents(&node).await, expected);
    running.stop().await.expect("a clean shutdown");
    let mut kept = files_below(&tables);
    kept.retain(|it| fs::read(tables.join(it)).expect("readable") == b"stray");
    assert_eq!(kept.len(), names.len(), "{kept:?}");
}

#[tokio::test]
async fn missing_indexes_and_truncated_slices_are_handled_before_any_pass_or_request() {
    let sample = sample(false).await;
    let directory = sample.scratch.path().join("history");
    let paths = files_below(&directory)
        .into_iter()
        .map(|it| directory.join(it));
    let (indexes, slices): (Vec<_>, Vec<_>) =
        paths.partition(|it| it.extension().is_some_and(|it| it == "1"));
    assert!(indexes.len() > 1);
    indexes.iter().for_each(|it| Corruption::Delete.apply(it));
    let (node, _running) = open(sample.scratch.path()).await;
    eventually("the indexes", async || {
        indexes.iter().all(|it| it.exists()).then_some(())
    })
    .await;

    fs::write(&slices[0], "").expect("truncated");
    let marker = slices[0].with_extension("0.lost");
    eventually("the marker", async || marker.exists().then_some(())).await;
    assert!(
        node.metrics()
            .encode()
            .contains("quorate_scrub_passes_total 0")
    );
}
