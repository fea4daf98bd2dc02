//! Verification and reloading of peer certificates.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType,
    date_time_ymd,
};

use super::*;
use crate::transport::dial::dial;
use crate::transport::refusal::Failure;
use crate::transport::tls::Credentials;
use quorate_storage::testing::Scratch;

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().expect("a key");
        Self(CertifiedIssuer::self_signed(params, key).expect("signed"))
    }

    /// Issues a certificate, and returns it with its key, in PEM.
    fn sign(&self, change: impl FnOnce(&mut CertificateParams)) -> (String, String) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "member");
        let host = IpAddr::V4(Ipv4Addr::LOCALHOST);
        params.subject_alt_names = vec![SanType::IpAddress(host)];
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, &self.0).expect("signed");
        (cert.pem(), key.serialize_pem())
    }

    fn sign_for_host(&self, host: &str) -> (String, String) {
        let name = SanType::DnsName(host.try_into().expect("a name"));
        self.sign(|params| params.subject_alt_names = vec![name])
    }
}

struct Files {
    scratch: Scratch,
    allowed_cn: Option<String>,
}

impl Files {
    fn new(ca: &Ca, pair: &(String, String)) -> Self {
        let files = Self {
            scratch: Scratch::new(),
            allowed_cn: None,
        };
        files.write("ca", &ca.0.pem());
        files.replace(pair);
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn write(&self, name: &str, pem: &str) {
        fs::write(self.path(name), pem).expect("written");
    }

    fn replace(&self, (cert, key): &(String, String)) {
        self.write("cert", cert);
        self.write("key", key);
    }

    fn tls(&self) -> PeerTls {
        PeerTls::Files {
            cert: self.path("cert"),
            key: self.path("key"),
            trusted_ca: Some(self.path("ca")),
            client_cert_auth: true,
            allowed_cn: self.allowed_cn.clone(),
        }
    }
}

fn pair(of_a: PeerTls, of_b: PeerTls) -> [Member; 2] {
    let (mut a, mut b) = pair_dialed_by_b(1, 2);
    for (member, tls) in [(&mut a, of_a), (&mut b, of_b)] {
        member.options.tls = tls;
        member.limits().files_poll = Duration::from_millis(10);
        member.start();
    }
    [a, b]
}

/// Checks that A refuses B's client certificate for `reason`, and that both count the refusal.
async fn check_client(of_a: &Files, of_b: PeerTls, reason: &'static str) {
    let [a, b] = pair(of_a.tls(), of_b);
    a.wait_refused(reason, "this").await;
    b.wait_refused(reason, "peer").await;
    assert!(!a.is_connected("b"));
}

/// Checks that B refuses A's server certificate for `reason`, and that both count the refusal.
async fn check_server(of_a: PeerTls, of_b: &Files, reason: &'static str) {
    let [a, b] = pair(of_a, of_b.tls());
    b.wait_refused(reason, "this").await;
    a.wait_refused(reason, "peer").await;
    assert!(!b.is_connected("a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_of_one_ca_connect() {
    let ca = Ca::new("ca");
    let [of_a, of_b] = [(), ()].map(|()| {
        let mut files = Files::new(&ca, &ca.sign(|_| {}));
        files.allowed_cn = Some("member".to_owned());
        files
    });
    let [mut a, mut b] = pair(of_a.tls(), of_b.tls());
    let record = record(&[&a, &b]);
    a.initialize(&record);
    b.initialize(&record);
    check_connected(&mut a, &mut b, &record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_certificate_is_refused_with_its_reason() {
    let ca = Ca::new("ca");
    let mut files = Files::new(&ca, &ca.sign(|_| {}));
    let expired = ca.sign(|params| params.not_after = date_time_ymd(2001, 1, 1));
    let too_new = ca.sign(|params| params.not_before = date_time_ymd(3001, 1, 1));
    let other_name = ca.sign(|it| it.distinguished_name.push(DnType::CommonName, "other"));
    let nameless = ca.sign(|params| params.distinguished_name = rcgen::DistinguishedName::new());
    for (pair, reason) in [
        (Ca::new("other").sign(|_| {}), "tls_unknown_ca"),
        (expired, "tls_expired"),
        (too_new, "tls_expired"),
        (other_name, "tls_cn"),
        (nameless, "tls_cn"),
    ] {
        files.allowed_cn = (reason == "tls_cn").then(|| "member".to_owned());
        let wrong = Files::new(&ca, &pair);
        check_client(&files, wrong.tls(), reason).await;
        check_server(wrong.tls(), &files, reason).await;
    }
    files.allowed_cn = None;
    check_client(&files, PeerTls::SelfMade, "tls_no_certificate").await;
    check_server(PeerTls::SelfMade, &files, "tls_unknown_ca").await;
    let elsewhere = Files::new(&ca, &ca.sign_for_host("elsewhere.example"));
    check_server(elsewhere.tls(), &files, "tls_wrong_host").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_state_the_actual_and_expected_values() {
    let ca = Ca::new("ca");
    let good = || Files::new(&ca, &ca.sign(|_| {}));
    let named = |name: &str| {
        let mut files = good();
        files.allowed_cn = Some(name.to_owned());
        files
    };
    let elsewhere = ca.sign_for_host("elsewhere.example");
    let elsewhere = Files::new(&ca, &elsewhere);
    let expired = ca.sign(|params| params.not_after = date_time_ymd(2001, 1, 1));
    let expired = Files::new(&ca, &expired);
    let untrusted = Files::new(&Ca::new("other"), &Ca::new("other").sign(|_| {}));

    // Check the message that the dialer gets, whichever side refuses.
    let cn = ["common name", "\"member\"", "\"king\""];
    check_message(&named("king").tls(), &good().tls(), false, &cn).await;
    check_message(&good().tls(), &named("king").tls(), true, &cn).await;
    let host = ["not for the host", "127.0.0.1", "elsewhere.example"];
    check_message(&elsewhere.tls(), &good().tls(), true, &host).await;
    let time = ["expired or not yet valid", "978307200"];
    check_message(&good().tls(), &expired.tls(), false, &time).await;
    check_message(&expired.tls(), &good().tls(), true, &time).await;
    let none = ["this member's certificate is missing"];
    check_message(&good().tls(), &PeerTls::SelfMade, false, &none).await;
    let authority = ["the peer's certificate", "--peer-trusted-ca-file"];
    check_message(&untrusted.tls(), &good().tls(), true, &authority).await;
}

/// Checks that B's dial to A is refused, by B if `by_dialer` and otherwise by A, with a message
/// that contains all `parts`.
async fn check_message(of_a: &PeerTls, of_b: &PeerTls, by_dialer: bool, parts: &[&str]) {
    let [a, b] = pair(of_a.clone(), of_b.clone());
    let network = &b.transport().network;
    let peer = &network.all_peers()[0];
    let failure = dial(network, peer, "127.0.0.1", a.address()).await;
    let message = match failure.map(|_| ()) {
        Err(Failure::Refused(refusal)) if by_dialer => refusal.message,
        Err(Failure::RefusedByPeer(refusal)) if !by_dialer => refusal.message,
        other => panic!("not as expected: {other:?}"),
    };
    for part in parts {
        assert!(message.contains(part), "{part} is not in: {message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_rotated_under_load_apply_only_to_new_connections() {
    let ca = Ca::new("ca");
    let of_a = Files::new(&ca, &ca.sign(|_| {}));
    let of_b = Files::new(&ca, &ca.sign(|_| {}));
    let [mut a, mut b] = pair(of_a.tls(), of_b.tls());
    let record = record(&[&a, &b]);
    let (to_a, to_b) = (id(&record, &a), id(&record, &b));
    a.initialize(&record);
    b.initialize(&record);
    a.wait_connected("b").await;
    b.wait_connected("a").await;
    let link = b.first_peer().member().expect("connected");

    // An invalid replacement is ignored.
    of_a.write("cert", "nothing of use");
    // Both members switch to another CA while they exchange messages.
    let new_ca = Ca::new("new");
    for (number, files) in (1..).zip([&of_a, &of_b]) {
        for count in 0..200 {
            b.send(to_a, number * 1000 + count);
            a.send(to_b, number * 1000 + count);
        }
        files.replace(&new_ca.sign(|_| {}));
        files.write("ca", &new_ca.0.pem());
        for count in 0..200 {
            assert_eq!(a.next_message().await, (to_b, number * 1000 + count));
            assert_eq!(b.next_message().await, (to_a, number * 1000 + count));
        }
    }
    assert_eq!(
        link.connection.close_reason(),
        None,
        "the connection stays open"
    );

    // After the reload, new connections fail with the old CA and succeed with the new one.
    let old = Files::new(&ca, &ca.sign(|_| {}));
    let mut late = Member::new("b");
    late.add_undialed_peer("a");
    late.options.tls = old.tls();
    late.start();
    let network = &late.transport().network;
    let peer = &network.all_peers()[0];
    let refused = async {
        loop {
            match dial(network, peer, "127.0.0.1", a.address()).await {
                // The files have not been reloaded yet. Disconnect and try again.
                Ok(accepted) => {
                    accepted.connection.close(0_u32.into(), b"");
                    *peer.slots() = Default::default();
                }
                Err(Failure::Refused(refusal)) => return refusal.message,
                Err(Failure::RefusedByPeer(_) | Failure::Duplicate | Failure::Lost(_)) => {}
            }
        }
    };
    let message = timeout(TIMEOUT, refused).await.expect("it is refused");
    assert!(message.contains("--peer-trusted-ca-file"), "{message}");
    link.connection.close(0_u32.into(), b"");
    check_connected(&mut a, &mut b, &record).await;
}

#[test]
fn errors_name_the_invalid_file() {
    let ca = Ca::new("ca");
    let load = |files: &Files| Credentials::load(files.tls(), Default::default());
    let check = |name: &str, pem: &str, part: &str| {
        let files = Files::new(&ca, &ca.sign(|_| {}));
        load(&files).expect("the files are valid");
        files.write(name, pem);
        let error = load(&files).map(|_| ()).expect_err("the files are invalid");
        assert!(error.contains(part), "{error}");
        let path = files.path(name);
        assert!(error.contains(&path.display().to_string()), "{error}");
    };
    check("cert", "", "no certificate");
    check("cert", &ca.0.pem()[..99], "cut off");
    check("ca", &ca.0.pem()[..15], "cut off");
    check("ca", "x", "no certificate");
    check("key", "", "no private key");
    check("key", &ca.sign(|_| {}).1, "");
}

#[test]
fn an_invalid_replacement_keeps_the_old_certificate() {
    let ca = Ca::new("ca");
    let files = Files::new(&ca, &ca.sign(|_| {}));
    let credentials = Credentials::load(files.tls(), Default::default()).expect("good");
    assert!(credentials.refresh().is_none(), "nothing changed");
    // Replace the certificate first, so that for a while it does not match the key.
    let next = ca.sign(|_| {});
    files.write("cert", &next.0);
    assert!(
        credentials.refresh().is_none(),
        "the certificate does not match the key yet"
    );
    files.write("key", &next.1);
    assert!(
        credentials.refresh().is_some(),
        "the matching key completes the pair"
    );
    assert!(credentials.refresh().is_none(), "nothing changed");
    fs::remove_file(files.path("key")).expect("there");
    assert!(credentials.refresh().is_none());
    files.write("key", &next.1);
    assert!(credentials.refresh().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_are_not_valid_server_names_are_dialed_and_verified() {
    let ca = Ca::new("ca");
    let files = Files::new(&ca, &ca.sign_for_host("*.1"));
    for (tls, host, is_valid) in [
        (PeerTls::SelfMade, "etcd.1", true),
        (files.tls(), "etcd.1", true),
        (files.tls(), "etcd.2", false),
    ] {
        let [a, b] = pair(tls.clone(), tls);
        let network = &b.transport().network;
        match dial(network, &network.all_peers()[0], host, a.address())
            .await
            .map(drop)
        {
            // The dial loop may have connected first.
            Ok(()) | Err(Failure::Duplicate) if is_valid => {}
            Err(Failure::Refused(refusal)) if !is_valid => {
                assert_eq!(refusal.reason.label(), "tls_wrong_host")
            }
            other => panic!("{host}: {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_certificate_only_a_member_listed_with_http_and_its_key_connects() {
    let ca = Ca::new("ca");
    let files = Files::new(&ca, &ca.sign(|_| {}));
    // The scheme of A's URL, whether A has its recorded key and disk ID, and B's refusal.
    for (scheme, has_key, has_disk, refusal) in [
        ("http", true, true, None),
        ("http", false, true, Some("identity")),
        ("http", false, false, Some("identity")),
        ("https", true, true, Some("tls_unknown_ca")),
    ] {
        let (mut a, mut b) = (Member::new("a").with_disk(1), Member::new("b"));
        a.options.me.peer_urls = vec![format!("{scheme}://{}", a.address())];
        b.options.tls = files.tls();
        let record = record(&[&a, &b]);
        if !has_key {
            let impostor = Member::new("a").with_disk(if has_disk { 1 } else { 2 });
            a = Member {
                socket: a.socket,
                ..impostor
            };
        }
        // B counts the refusals of A's dials until it knows the members, so it starts first.
        b.start_initialized(&record);
        a.start_initialized(&record);
        let incoming = dial(
            &a.transport().network,
            &a.first_peer(),
            "127.0.0.1",
            b.address(),
        )
        .await;
        let reason = match incoming.map(drop) {
            Err(Failure::RefusedByPeer(refusal)) => refusal.reason.label(),
            other => panic!("the listener must require a certificate: {other:?}"),
        };
        assert_eq!(reason, "tls_no_certificate");
        if let Some(reason) = refusal {
            b.wait_refused(reason, "this").await;
            assert_eq!(b.first_peer().slots().links().count(), 0);
        } else {
            check_connected(&mut a, &mut b, &record).await;
            assert_eq!(b.refused("tls_no_certificate", "this"), 0);
        }
    }
}
