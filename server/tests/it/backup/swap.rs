//! Tests of a member that finds etcd's files in its data directory. A "swap" converts them in
//! place, with `--import-etcd-data`.
//!
//! `tests/interop/etcd/swap.py --fixtures` makes the archive with quorate 0.1.1 (commit b0e18c17)
//! and etcd 3.5.30. In each of its directories, the key `/a` has the directory's name as its value:
//!
//! | Directory | Contents |
//! |---|---|
//! | `monday`, `tuesday` | etcdutl's restore of quorate's snapshot; `tuesday` bumps the revision |
//! | `swapped`, `swapped-restore` | Converted from etcd's own data, and from `monday` |
//! | `beside` | quorate's files, and an older `member` |

use std::fs;
use std::process::Command;

use super::{Ctl, keys, on, put};
use crate::support::exposition::metric;
use crate::support::files::{copy, files, testdata, unpack};
use crate::support::process::{Process, check_refused, run};
use crate::support::programs::{ctl_program, server_program};
use crate::support::v3::{self, connect};

const SWAP: &str = "--import-etcd-data";

fn fixtures() -> Ctl {
    let ctl = Ctl::new();
    unpack("b0e18c17-etcd.tar.gz", &ctl.path(""));
    ctl
}

fn cp(ctl: &Ctl, arguments: [&str; 3]) {
    run(Command::new("cp").args(arguments).current_dir(ctl.path("")));
}

/// Replaces the `member` directory with one that etcdutl restored, as most runbooks do.
fn replace_member(ctl: &Ctl, data_dir: &str, restored: &str) {
    let member = ctl.path(data_dir).join("member");
    if member.exists() {
        fs::remove_dir_all(&member).expect("removed");
    }
    copy(&ctl.path(restored).join("member"), member);
}

/// Starts a member, checks the value of `/a`, and returns the startup log.
async fn assert_serves(ctl: &Ctl, data_dir: &str, flags: &[&str], value: &str) -> String {
    let (server, log) = Process::start_capturing_log(&ctl.path(data_dir), flags);
    let found = v3::get(&connect(server.address), "/a").await;
    assert_eq!(found.expect("the key").value, value, "{data_dir}");
    log
}

#[tokio::test]
async fn a_restore_beside_quorates_files_is_refused_until_one_is_moved_away() {
    let ctl = fixtures();
    put(&ctl.serve("data"), &["/a?value=mistake"]);
    // This restore is older than the member's last write, as if it had been prepared in advance.
    fs::rename(ctl.path("monday/member"), ctl.path("data/member")).expect("moved");
    let before = files(&ctl.path("data"));
    for flags in [&[SWAP][..], &[]] {
        let advice = ["data/member", "To keep quorate's", "To use etcd's"];
        check_refused(&ctl.path("data"), flags, &advice);
    }
    assert!(files(&ctl.path("data")) == before);
    fs::rename(ctl.path("data/member"), ctl.path("monday/member")).expect("moved");
    assert_serves(&ctl, "data", &[], "mistake").await;
}

#[tokio::test]
async fn another_restore_or_the_same_one_again_is_noticed_but_a_copy_starts() {
    let ctl = fixtures();
    replace_member(&ctl, "data", "monday");
    put(
        &Process::start(&ctl.path("data"), &[SWAP]),
        &["/a?value=new"],
    );
    for (flag, name) in [("-a", "archived"), ("-r", "copied")] {
        cp(&ctl, [flag, "data", name]);
        assert_serves(&ctl, name, &[SWAP], "new").await;
    }
    for (data_dir, restored) in [
        ("data", "monday"),
        ("archived", "tuesday"),
        ("copied", "monday"),
    ] {
        replace_member(&ctl, data_dir, restored);
        check_refused(&ctl.path(data_dir), &[SWAP], &["`member`", "diverged"]);
        fs::remove_dir_all(ctl.path(data_dir).join("quorate")).expect("removed");
        assert_serves(&ctl, data_dir, &[SWAP], restored).await;
    }
}

#[tokio::test]
async fn directories_of_b0e18c17_open_and_notice_a_later_restore() {
    let ctl = fixtures();
    // `member` is copied last, so that it looks newer.
    for name in ["swapped", "swapped-restore"] {
        let copied = format!("{name}-copy");
        cp(&ctl, ["-r", name, &copied]);
        replace_member(&ctl, &copied, name);
        assert_serves(&ctl, &copied, &[SWAP], name).await;
    }
    for name in ["beside", "swapped", "swapped-restore"] {
        cp(&ctl, ["-a", name, "never-upgraded"]);
        for _ in 0..2 {
            let log = assert_serves(&ctl, name, &[], name).await;
            assert_eq!(log.contains("ignoring etcd's data"), name == "beside");
        }
        for data_dir in [name, "never-upgraded"] {
            replace_member(&ctl, data_dir, "tuesday");
            check_refused(&ctl.path(data_dir), &[SWAP], &["member", "restored"]);
        }
        fs::remove_dir_all(ctl.path("never-upgraded")).expect("removed");
    }
}

#[tokio::test]
async fn only_the_restore_of_quorates_own_snapshot_needs_no_flag() {
    let ctl = fixtures();
    for day in ["monday", "tuesday"] {
        assert_serves(&ctl, day, &[], day).await;
        // Only quorate's own bucket has this empty v2 directory.
        let server = ctl.serve(day);
        assert!(keys(server.address, "GET", &format!("/{day}")).is_done());
        let revision = v3::put(&connect(server.address), "new", "").await;
        assert_eq!(revision > 1000, day == "tuesday");
    }
    replace_member(&ctl, "of-etcd", "swapped");
    check_refused(&ctl.path("of-etcd"), &[], &[SWAP]);
}

#[tokio::test]
async fn data_that_has_served_is_not_converted_again_or_preferred_to_a_backup() {
    let ctl = fixtures();
    let server = Process::start(&ctl.path("swapped"), &[SWAP]);
    ctl.run(&on(&server, "snapshot save backup"));
    drop(server);
    fs::remove_dir_all(ctl.path("swapped/quorate")).expect("removed");
    let advice = ["already formed", "--initial-cluster-state existing"];
    check_refused(&ctl.path("swapped"), &[SWAP], &advice);

    ctl.run("snapshot restore backup --data-dir=swapped/quorate");
    assert_serves(&ctl, "swapped", &[SWAP], "swapped").await;

    fs::remove_dir_all(ctl.path("swapped/quorate")).expect("removed");
    fs::remove_file(ctl.path("swapped/quorate.etcd-source")).expect("removed");
    assert_serves(&ctl, "swapped", &[SWAP], "etcd").await;
}

#[test]
fn a_swapped_directory_is_not_imported_without_quorates_writes() {
    let ctl = fixtures();
    let refusal = "quorate has run on this directory";
    for name in ["swapped", "swapped/member"] {
        ctl.fails(&format!("import --from-data-dir={name}"), refusal);
    }
    drop(Process::start(&ctl.path("swapped"), &[SWAP]));
    fs::rename(ctl.path("swapped/quorate"), ctl.path("moved")).expect("moved");
    ctl.fails("import --from-data-dir=swapped", refusal);
    assert!(!ctl.path("etcd.backup").exists());
    replace_member(&ctl, "copy", "swapped");
    ctl.run("import --from-data-dir=copy");
}

#[tokio::test]
async fn a_swap_beyond_the_quota_is_refused_with_the_size_that_quorate_counts() {
    let ctl = Ctl::new();
    let source = testdata("etcd-v3/3.5");
    let measured = Process::start(&copy(&source, ctl.path("measured")), &[SWAP]);
    let bytes = metric(measured.address, "quorate_live_bytes").await;

    let directory = copy(&source, ctl.path("etcd"));
    let before = files(&directory);
    let quota = format!("--quota-backend-bytes={bytes}B");
    let advice = "--quota-backend-bytes=1048576";
    let counted = format!("counts {bytes} bytes");
    check_refused(&directory, &[SWAP, &quota], &[&counted, advice]);
    assert!(files(&directory) == before);
    Process::start(&directory, &[SWAP, advice]);
}

/// Runs `--dry-run`, which must refuse, and returns its output.
fn refused_dry_run(command: &mut Command) -> String {
    let output = command.arg("--dry-run").output().expect("quorate runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn v2_keys_are_converted_or_left_out_as_an_explicit_flag_says() {
    for (flag, has_keys) in [("--enable-v2=true", true), ("--enable-v2=false", false)] {
        let ctl = Ctl::new();
        let directory = copy(&testdata("etcd/killed"), ctl.path("etcd"));
        let before = files(&directory);
        check_refused(&directory, &[SWAP], &["has v2 keys", flag]);
        let mut command = Command::new(server_program());
        command
            .env_clear()
            .args([SWAP, "--data-dir"])
            .arg(&directory);
        assert!(refused_dry_run(&mut command).contains(flag));
        assert!(files(&directory) == before);

        // The choice counts only for the conversion.
        for flags in [&[SWAP, flag][..], &[SWAP]] {
            drop(Process::start(&directory, flags));
            let saved = ctl.json(&format!(
                "snapshot save --data-dir=etcd saved-{}",
                flags.len()
            ));
            assert_eq!(saved["keys"] != 0, has_keys, "{flags:?}");
        }
    }
}

/// The script runs in a mount namespace, in which `/var/lib` is empty.
#[test]
#[ignore = "needs a mount namespace"]
fn no_data_is_created_where_purging_etcds_package_would_delete_it() {
    const SCRIPT: &str = r#"
        mount -t tmpfs tmpfs /var/lib
        mkdir -p /var/lib/etcd /var/lib/dpkg/info
        cp -r beside /var/lib/etcd/member-of-old
        cp -r monday /var/lib/etcd/default
        cp -a beside elsewhere
        rm -r /var/lib/etcd/member-of-old/member elsewhere/member
        echo 'rm -rf /var/lib/etcd' >/var/lib/dpkg/info/etcd-server.postrm
        "$CTL" snapshot save --data-dir elsewhere backup
        before=$(find /var/lib/etcd)
        refused() {
            if timeout 20 "$@" >output 2>&1; then exit 1; fi
            grep 'package etcd-server deletes' output || { cat output >&2; exit 1; }
        }
        for mode in --dry-run --dry-run=false; do
            refused "$SERVER" $mode --data-dir /var/lib/etcd/new
            refused "$SERVER" $mode --data-dir /var/lib/etcd/default --import-etcd-data
            refused "$SERVER" $mode --data-dir new --wal-dir /var/lib/etcd/log
            refused "$SERVER" $mode --data-dir elsewhere --wal-dir /var/lib/etcd/log
        done
        refused "$CTL" snapshot restore backup --data-dir /var/lib/etcd/restored
        [ "$(find /var/lib/etcd)" = "$before" ]
        "$SERVER" --dry-run --data-dir /var/lib/etcd/member-of-old | grep 'decision: resume'
    "#;
    let ctl = fixtures();
    run(Command::new("unshare")
        .args(["-rm", "sh", "-ec", SCRIPT])
        .env("SERVER", server_program())
        .env("CTL", ctl_program())
        .current_dir(ctl.path("")));
}
