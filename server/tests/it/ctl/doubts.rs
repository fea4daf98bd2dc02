//! Tests that doubtful settings warn on stderr and in `doctor`.

use super::with_cluster;

#[tokio::test]
async fn doctor_reports_the_doubts_of_members() {
    let (cluster, ctl) = with_cluster(1, &["--history-age=72", "--log-level=error"]).await;
    cluster.wait_for_log(0, "72h for hours").await;
    let is_reported = async || {
        ctl.spawn("doctor")
            .finish()
            .await
            .stdout
            .contains("72h for hours")
    };
    cluster.eventually("the doubt", is_reported).await;
    let public = cluster.get(0, "/admin/health").await.body;
    assert!(
        public.contains("doubtful") && !public.contains("nas"),
        "{public}"
    );
}
