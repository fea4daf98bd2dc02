//! `quoratectl events` after a restore.

use crate::support::cluster::Cluster;
use crate::support::ctl::Ctl;

#[tokio::test]
async fn a_restore_is_listed_once_and_since_hides_older_events() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.restore_key(0, "/k", "1");
    cluster.run_until_serving(0).await;
    cluster.shut_down(0).await;
    cluster.run_until_serving(0).await;
    let ctl = Ctl::new(&cluster.addresses());
    for (since, count) in [("1h", 1), ("2001-01-01T00:00:00Z", 1), ("0s", 0)] {
        let events = ctl.ok(&format!("events --since {since}")).await;
        assert_eq!(
            events.matches("restore   cluster").count(),
            count,
            "{events}"
        );
    }
    ctl.rejects("events --since 5", "a duration such as 2h")
        .await;
}
