//! Tests of continuous backup with a full or slow destination, of a restore's memory usage, and of
//! the backup's metrics listener.

use std::fs;
use std::io::{self, Read};
use std::net::{Ipv6Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_backup::archive::{Archive, Location, Mark, Timeline};
use quorate_core::rng::Rng;
use quorate_harness::{Wait, memory};

use super::{CHECKSUM_BYTES, HEADER_BYTES, command, extract_at, objects, put, send, succeeds};
use crate::support::backup::Runner;
use crate::support::blocking;
use crate::support::cluster::{Cluster, free_port};
use crate::support::files::files;
use crate::support::harness::Scratch;
use crate::support::process::spawn;
use crate::support::programs::ctl_program;

#[tokio::test]
async fn a_shorter_retention_frees_a_destination_that_refuses_writes() {
    let cluster = Cluster::start(1, &[]).await;
    let runner = Runner::start(&cluster, "--to archive --full-interval=100ms");
    while objects(&cluster, "full").len() < 3 {
        put(&cluster.addresses(), "key", "stored");
        runner.catch_up();
    }
    drop(runner);
    put(&cluster.addresses(), "key", "waiting");

    // No file may grow, as on a full disk.
    let mut limited = Command::new("/bin/sh");
    let script = "trap '' XFSZ; ulimit -f 0; exec \"$0\" \"$@\"";
    limited.args(["-c", script, ctl_program()]);
    let runner = Runner::start_with(limited, &cluster, "--to archive --retention=1ms");
    let is_freed = || objects(&cluster, "full").len() == 1;
    runner.eventually("old objects are deleted", is_freed);
    runner.eventually("a failure", || runner.metric("failures_total") > 0.0);
    assert_eq!(extract_at(&cluster, "latest")["key"], "stored");
}

/// Calls a function when it is read, and holds no data.
struct Hook<F>(F);

impl<F: FnMut()> Read for Hook<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0();
        Ok(0)
    }
}

/// If the upload began earlier, a slow destination could stall the member that sends the backup.
#[tokio::test]
async fn a_full_backup_is_downloaded_before_its_upload_begins() {
    let (scratch, mut rng) = (Scratch::new(), Rng::new(1));
    let noise = (0..10 << 17).flat_map(|_| rng.next_u64().to_le_bytes());
    // One row of a full backup: the key `k` and 10 MiB of incompressible value, each after its
    // length.
    let mut row = [
        &1_u32.to_le_bytes()[..],
        b"k",
        &(10_u32 << 20).to_le_bytes(),
    ]
    .concat();
    row.extend(noise);
    let directory = scratch.join("archive");
    let location = Location {
        url: directory.to_string_lossy().into_owned(),
        creates: true,
        ..Location::default()
    };
    let check = Hook(move || assert!(files(&directory).is_empty(), "the upload has begun"));
    // The check runs after the row has been read, and before the eight zeros that end the input.
    let image = io::Cursor::new(row).chain(check).chain(&[0; 8][..]);
    let archive = Archive::open(&location).unwrap();
    let write = |it: &Archive| it.write_full(Timeline::new(1, 1), Mark::default(), image);
    let object = archive.run(write).await.unwrap();
    let stored = fs::read(scratch.join("archive").join(object.to_string())).unwrap();
    let contents = zstd::decode_all(&stored[HEADER_BYTES..stored.len() - CHECKSUM_BYTES]).unwrap();
    assert_eq!(contents.len(), 9 + (10 << 20) + 8);
}

fn peak_kib(cluster: &Cluster, line: &str) -> u64 {
    let mut command = command(cluster, line);
    // The allocator otherwise keeps freed memory for a time, so the peak depends on scheduling.
    command.env("MIMALLOC_PURGE_DELAY", "0");
    let mut child = spawn(command.stdout(Stdio::null()));
    let mut peak = 0;
    let exits = || {
        // A process that has just exited reports no memory.
        peak = peak.max(memory(child.id(), "VmHWM:").unwrap_or(0) >> 10);
        child.try_wait().expect("a child")
    };
    let wait = Wait::up_to(Duration::from_secs(600)).every(Duration::from_millis(2));
    let status = wait.blocking(line, exits).expect("the command ends");
    assert!(status.success(), "{line}");
    peak
}

#[tokio::test]
#[cfg(target_os = "linux")]
#[ignore = "a soak; the `stress` gate runs it"]
async fn a_restore_leaves_large_values_on_disk() {
    const KEYS: u64 = 800;
    const VALUE_KIB: u64 = 60;
    let cluster = Cluster::start(1, &[]).await;
    let body = format!(
        "value={}",
        "x".repeat(usize::try_from(VALUE_KIB << 10).unwrap())
    );
    // The first round fills the restore's buffers, and the second doubles the data.
    let [first, second] = [1, 2].map(|round| {
        for key in 0..KEYS {
            let path = format!("/v2/keys/{round}-{key}");
            assert!(send(&cluster.addresses(), "PUT", &path, &body).is_done());
        }
        Runner::start(&cluster, &format!("--to archive{round}")).catch_up();
        let archive = format!("--from archive{round} --at latest");
        succeeds(&cluster, &format!("backup extract file{round} {archive}"));
        [
            format!("snapshot restore file{round} --data-dir a{round}"),
            format!("snapshot restore {archive} --data-dir b{round}"),
        ]
        .map(|line| peak_kib(&cluster, &line))
    });
    assert!(
        std::iter::zip(first, second).all(|(small, large)| large < small + KEYS * VALUE_KIB / 2),
        "{first:?} and {second:?} KiB"
    );
}

#[tokio::test]
async fn metrics_on_a_wildcard_address_are_served_over_ipv6_too() {
    let (cluster, ipv4) = (Cluster::start(1, &[]).await, free_port());
    let flags = format!("--to archive --listen-metrics=0.0.0.0:{}", ipv4.port());
    let runner = Runner::start(&cluster, &flags);
    runner.wait_for_log("serving metrics");
    for address in [ipv4, SocketAddr::from((Ipv6Addr::LOCALHOST, ipv4.port()))] {
        let response = blocking::ask(address, "GET", "/metrics", "").expect("a listener");
        assert!(response.body.contains("quorate_backup_lag_seconds"));
    }
}
