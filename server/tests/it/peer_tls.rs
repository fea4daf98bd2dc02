//! Tests of peer certificates, with members in separate processes.

use std::fs;

use rcgen::{CertificateParams, date_time_ymd};
use tokio::sync::watch;

use crate::support::authority::{self, Authority, Pair};
use crate::support::client::Client;
use crate::support::cluster::{Cluster, has, write};

/// Installs a certificate and its key for member `position`.
fn give(cluster: &Cluster, position: usize, (cert, key): Pair) {
    replace(cluster, &format!("m{position}.key"), &key);
    replace(cluster, &format!("m{position}.crt"), &cert);
}

fn replace(cluster: &Cluster, name: &str, text: &str) {
    authority::replace(&cluster.path(name), text);
}

fn flags(cluster: &Cluster, position: usize) -> Vec<String> {
    let path = |name: String| cluster.path(&name).display().to_string();
    vec![
        format!("--peer-cert-file={}", path(format!("m{position}.crt"))),
        format!("--peer-key-file={}", path(format!("m{position}.key"))),
        format!("--peer-trusted-ca-file={}", path("ca.crt".to_owned())),
        "--peer-client-cert-auth".to_owned(),
        "--peer-cert-allowed-cn=quorate".to_owned(),
    ]
}

/// Starts three members with certificates from one CA.
async fn secured() -> (Cluster, Authority) {
    // While a follower restarts, a short stall of the other one would depose the leader.
    let common = ["--log-format=json", "--election-timeout=1500"];
    let mut cluster = Cluster::new(3, &common).secured();
    let authority = Authority::new("one");
    replace(&cluster, "ca.crt", &authority.pem());
    for position in 0..3 {
        give(&cluster, position, authority.sign("quorate", |_| {}));
        cluster.set_flags(position, flags(&cluster, position));
        cluster.run(position);
    }
    cluster.leader().await;
    (cluster, authority)
}

/// Restarts a member and waits until it has caught up.
async fn restart(cluster: &mut Cluster, position: usize, value: &str) {
    assert_eq!(
        cluster.stop(position).await,
        Some(0),
        "{}",
        cluster.log(position)
    );
    cluster.run(position);
    has(cluster, position, value).await;
}

/// Writes until `end` is set. Returns the numbers of writes and of failures.
async fn write_on(mut client: Client, mut end: watch::Receiver<bool>) -> (u32, u32) {
    let (mut all, mut failed) = (0, 0);
    while !*end.borrow_and_update() {
        let answer = client.ask("PUT", "/v2/keys/load", "value=x").await;
        all += 1;
        failed += u32::from(!matches!(answer.status, 200 | 201));
    }
    (all, failed)
}

#[tokio::test]
async fn certificates_and_authorities_are_rolled_without_a_failed_write() {
    let (mut cluster, old) = secured().await;
    write(&cluster, "k").await;
    let leader = cluster.leader().await;
    let (end, ended) = watch::channel(false);
    let writing = tokio::spawn(write_on(cluster.client(leader).await, ended));
    let new = Authority::new("two");
    let both = format!("{}{}", old.pem(), new.pem());
    let follower = (leader + 1) % 3;
    // The files apply only to new connections, so a follower reconnects after each step.
    for (bundle, signer) in [(both.as_str(), &old), (&both, &new), (&new.pem(), &new)] {
        let since: Vec<_> = (0..3).map(|position| cluster.log(position).len()).collect();
        replace(&cluster, "ca.crt", bundle);
        for position in 0..3 {
            give(&cluster, position, signer.sign("quorate", |_| {}));
        }
        for (position, since) in since.into_iter().enumerate() {
            let expected_text = "have changed: new connections use them";
            cluster.logs(position, since, expected_text).await;
        }
        restart(&mut cluster, follower, "k").await;
    }
    end.send_replace(true);
    let (all, failed) = writing.await.expect("no panic");
    assert!(all > 0);
    assert_eq!(failed, 0, "of {all}");
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test]
async fn an_unverified_peer_is_refused_and_logged() {
    let (mut cluster, good) = secured().await;
    write(&cluster, "k").await;
    let stray = (cluster.leader().await + 1) % 3;
    let other = (stray + 1) % 3;
    assert_eq!(cluster.stop(stray).await, Some(0));
    let past = |params: &mut CertificateParams| {
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(2002, 1, 1);
    };
    let auto = vec!["--peer-auto-tls".to_owned()];
    let files = flags(&cluster, stray);
    let unknown_peers = Authority::new("strangers");
    let cases = [
        (None, auto, "tls_no_certificate"),
        (
            Some(unknown_peers.sign("quorate", |_| {})),
            files.clone(),
            "tls_unknown_ca",
        ),
        (
            Some(good.sign("quorate", past)),
            files.clone(),
            "tls_expired",
        ),
        (Some(good.sign("else", |_| {})), files.clone(), "tls_cn"),
    ];
    for (pair, flags, reason) in cases {
        if let Some(pair) = pair {
            give(&cluster, stray, pair);
        }
        cluster.set_flags(stray, flags);
        let since = cluster.log(stray).len();
        cluster.run(stray);
        // Both sides log the reason: one operator can fix the certificate, the other sees the
        // attempt.
        let expected_text = format!("\"reason\":\"{reason}\"");
        cluster.logs(other, 0, &expected_text).await;
        cluster.logs(stray, since, &expected_text).await;
        let name = format!("quorate_peer_refused_total{{reason=\"{reason}\",by=\"this\"}}");
        let counted = || async { cluster.counts(other, &name).await.then_some(()) };
        cluster.until(&name, counted).await;
        cluster.kill(stray);
        write(&cluster, "k").await;
    }
    // With a valid certificate it is accepted again.
    give(&cluster, stray, good.sign("quorate", |_| {}));
    cluster.set_flags(stray, files);
    cluster.run(stray);
    write(&cluster, "mended").await;
    has(&cluster, stray, "mended").await;

    // A valid certificate does not make a wiped directory a member.
    cluster.kill(stray);
    fs::remove_dir_all(cluster.data_dir(stray)).expect("removed");
    cluster.run(stray);
    assert_eq!(cluster.ended(stray).await, Some(1));
    write(&cluster, "on").await;
}

#[tokio::test]
async fn members_generate_certificates_without_peer_verification() {
    let mut cluster = Cluster::new(3, &["--peer-auto-tls"]).secured();
    for position in 0..3 {
        cluster.run(position);
    }
    cluster.leader().await;
    write(&cluster, "k").await;
    for position in 0..3 {
        has(&cluster, position, "k").await;
        assert!(
            cluster.log(position).contains("--peer-auto-tls"),
            "{}",
            cluster.log(position)
        );
    }
}
