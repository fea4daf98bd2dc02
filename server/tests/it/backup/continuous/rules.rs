//! Tests that the quotas and rates ("rules") of `quoratectl limit` survive restarts and restores,
//! because they are part of the replicated state.

use super::{succeeds, text};
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::process::{Process, quoratectl};

#[tokio::test]
async fn rules_survive_a_restart_and_both_kinds_of_restore() {
    let mut cluster = Cluster::start(1, &[]).await;
    succeeds(&cluster, "limit set /in-full-backup/ --keys 0");
    let runner = Runner::caught_up(&cluster, "--to=archive");
    succeeds(&cluster, "limit set /in-log/ --keys 0");
    succeeds(&cluster, "set /last value");
    runner.catch_up();
    assert_eq!(runner.stop(), Some(0));
    succeeds(&cluster, "snapshot save saved");
    succeeds(&cluster, "snapshot restore saved --data-dir=from-file");
    succeeds(
        &cluster,
        "snapshot restore --from=archive --at=latest --data-dir=from-archive",
    );
    cluster.shut_down(0).await;
    cluster.run_until_serving(0).await;
    let restored = ["from-file", "from-archive"].map(|it| Process::start(&cluster.path(it), &[]));
    for address in [
        cluster.addresses()[0],
        restored[0].address,
        restored[1].address,
    ] {
        for prefix in ["/in-full-backup/", "/in-log/"] {
            let line = format!("--endpoints={address} --api v3 put {prefix}key value");
            let output = quoratectl(&cluster.path("")).args(line.split(' ')).output();
            let output = text(&output.expect("quoratectl runs"));
            assert!(output.contains(&format!("prefix {prefix}")), "{output}");
        }
    }
}
