//! Tests of peer certificates, with members in separate processes.

use std::time::Duration;

use crate::support::authority::{self, Authority, Pair, expired};
use crate::support::cluster::{Cluster, free_port, wait_for_value, write};
use crate::support::ctl::with_cluster;
use crate::support::workload::{Kind, Workload};

fn install_certificate(cluster: &Cluster, member: usize, (cert, key): Pair) {
    replace(cluster, &format!("m{member}.key"), &key);
    replace(cluster, &format!("m{member}.crt"), &cert);
}

fn replace(cluster: &Cluster, name: &str, text: &str) {
    authority::replace(&cluster.path(name), text);
}

fn flags(cluster: &Cluster, member: usize) -> Vec<String> {
    let path = |name: String| cluster.path(&name).display().to_string();
    vec![
        format!("--peer-cert-file={}", path(format!("m{member}.crt"))),
        format!("--peer-key-file={}", path(format!("m{member}.key"))),
        format!("--peer-trusted-ca-file={}", path("ca.crt".to_owned())),
        "--peer-client-cert-auth".to_owned(),
        "--peer-cert-allowed-cn=quorate".to_owned(),
    ]
}

async fn start_with_peer_tls() -> (Cluster, Authority) {
    // While a follower restarts, a short stall of the other one would depose the leader.
    let common = ["--log-format=json", "--election-timeout=1500"];
    let mut cluster = Cluster::new(3, &common).with_https_peers();
    let authority = Authority::new("one");
    replace(&cluster, "ca.crt", &authority.pem());
    for member in 0..3 {
        install_certificate(&cluster, member, authority.sign("quorate", |_| {}));
        cluster.set_flags(member, flags(&cluster, member));
        cluster.run(member);
    }
    cluster.leader().await;
    (cluster, authority)
}

/// Restarts a member and waits until it has caught up.
async fn restart(cluster: &mut Cluster, member: usize, value: &str) {
    cluster.shut_down(member).await;
    cluster.run(member);
    wait_for_value(cluster, member, value).await;
}

#[tokio::test]
async fn certificates_and_authorities_are_rolled_without_a_failed_write() {
    let (mut cluster, old) = start_with_peer_tls().await;
    write(&cluster, "k").await;
    let leader = cluster.leader().await;
    let writer = (Kind::Overwrite(1), vec![cluster.addresses()[leader]]);
    let load = Workload::start(Duration::ZERO, [writer]);
    let new = Authority::new("two");
    let both = format!("{}{}", old.pem(), new.pem());
    let follower = (leader + 1) % 3;
    // The files apply only to new connections, so a follower reconnects after each step.
    for (bundle, signer) in [(both.as_str(), &old), (&both, &new), (&new.pem(), &new)] {
        let since: Vec<_> = (0..3).map(|member| cluster.log(member).len()).collect();
        replace(&cluster, "ca.crt", bundle);
        for member in 0..3 {
            install_certificate(&cluster, member, signer.sign("quorate", |_| {}));
        }
        for (member, since) in since.into_iter().enumerate() {
            let expected_text = "have changed: new connections use them";
            cluster
                .wait_for_log_since(member, since, expected_text)
                .await;
        }
        restart(&mut cluster, follower, "k").await;
    }
    load.verify(&cluster, &[0, 1, 2]).await;
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test]
async fn an_unverified_peer_is_refused_and_logged() {
    let (mut cluster, trusted_ca) = start_with_peer_tls().await;
    write(&cluster, "k").await;
    let suspect = (cluster.leader().await + 1) % 3;
    let other = (suspect + 1) % 3;
    cluster.shut_down(suspect).await;

    let auto = vec!["--peer-auto-tls".to_owned()];
    let files = flags(&cluster, suspect);
    let untrusted_ca = Authority::new("strangers");
    let cases = [
        (None, "tls_no_certificate"),
        (Some(untrusted_ca.sign("quorate", |_| {})), "tls_unknown_ca"),
        (Some(trusted_ca.sign("quorate", expired)), "tls_expired"),
        (Some(trusted_ca.sign("else", |_| {})), "tls_cn"),
    ];
    for (pair, reason) in cases {
        let flags = if pair.is_some() { &files } else { &auto };
        if let Some(pair) = pair {
            install_certificate(&cluster, suspect, pair);
        }
        cluster.set_flags(suspect, flags.clone());
        // Both sides log the reason: one operator can fix the certificate, the other sees the
        // attempt.
        let expected_text = format!("\"reason\":\"{reason}\"");
        cluster.run_until_logged(suspect, &expected_text).await;
        cluster.wait_for_log(other, &expected_text).await;
        let name = format!("quorate_peer_refused_total{{reason=\"{reason}\",by=\"this\"}}");
        let counted = async || cluster.metric_is_nonzero(other, &name).await;
        cluster.eventually(&name, counted).await;
        cluster.kill(suspect);
        write(&cluster, "k").await;
    }
    // With a valid certificate it is accepted again.
    install_certificate(&cluster, suspect, trusted_ca.sign("quorate", |_| {}));
    cluster.set_flags(suspect, files);
    cluster.run(suspect);
    write(&cluster, "mended").await;
    wait_for_value(&cluster, suspect, "mended").await;

    // A valid certificate does not make a wiped directory a member.
    cluster.wipe(suspect);
    cluster.run(suspect);
    cluster.expect_exit(suspect, 1).await;
    write(&cluster, "on").await;
}

#[tokio::test]
async fn peer_tls_is_turned_on_and_off_one_member_at_a_time() {
    let (mut cluster, ctl) = with_cluster(3, &[]).await;
    let certificates = cluster.peer_tls_flags("peers");
    for scheme in ["https", "http"] {
        for member in 0..3 {
            let url = format!("{scheme}://{}", cluster.peer_address(member));
            let status = cluster.get(member, "/admin/status").await.document();
            let id = status["id"].as_str().expect("an ID");
            ctl.ok(&format!(
                "--api v2 --total-timeout=60s member update {id} {url}"
            ))
            .await;
            let mut flags = vec![format!("--listen-peer-urls={url}")];
            if scheme == "https" {
                flags.extend(certificates.clone());
                flags[0] += &format!(",http://{}", free_port());
            }
            cluster.set_flags(member, flags);
            write(&cluster, id).await;
            restart(&mut cluster, member, id).await;
            let is_reported = async || {
                let doctor = ctl.spawn("doctor --min-free-disk=0").finish().await;
                doctor.code == Some(0) && doctor.stdout.contains("mix http and") == (member < 2)
            };
            cluster.eventually("doctor passes", is_reported).await;
        }
    }
}
