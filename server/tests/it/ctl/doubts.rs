//! Tests that `doctor` reports a rule whose prefix was meant as a pattern.

use super::with_cluster;

#[tokio::test]
async fn doctor_reports_a_rule_with_a_pattern() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    ctl.exits("limit set /events/* --keys 1", 0).await;
    let is_reported = async || {
        let report = ctl.spawn("doctor").finish().await.stdout;
        report.contains("\"/events/\"")
    };
    cluster.eventually("the finding", is_reported).await;
}
