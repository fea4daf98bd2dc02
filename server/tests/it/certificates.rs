//! Tests of certificate verification, which accepts what etcd accepts even where a web browser
//! would not, and of the TLS flags for peers.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_tls::{PemFile, Verifier, explain, provider, verify_host};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, DnValue, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime, alg_id};
use rustls::server::danger::ClientCertVerifier as _;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::auth::{as_root, create_users_and_roles};
use crate::support::authority::{Authority, revocation_list};
use crate::support::caller::{HttpConnection, TlsClient};
use crate::support::cluster::{Cluster, write};
use crate::support::files::tls_fixture;
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::Process;
use crate::support::tls_files::{BOTH, TlsFiles, borrowed};

fn file(name: &str) -> PemFile {
    PemFile::read(tls_fixture(name).as_ref()).expect("a fixture")
}

fn pair_flags(prefix: &str, name: &str) -> Vec<String> {
    ["cert", "key"]
        .map(|part| format!("--{prefix}{part}-file={}", tls_fixture(name)))
        .to_vec()
}

/// The flags for the certificate `name` and the CA `trusted`. `prefix` is empty or `peer-`.
fn flags(prefix: &str, name: &str, trusted: &str, more: &[&str]) -> Vec<String> {
    let mut flags = pair_flags(prefix, name);
    flags.push(format!(
        "--{prefix}trusted-ca-file={}",
        tls_fixture(trusted)
    ));
    flags.extend(more.iter().map(|&flag| flag.to_owned()));
    flags
}

fn ca_params(name: impl Into<DnValue>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Adds a critical extension with the OID `id`. Its DER content is a list of one certificate
/// policy.
fn add_critical_extension(params: &mut CertificateParams, id: &[u64]) {
    let one_policy = vec![0x30, 7, 0x30, 5, 6, 3, 0x2a, 3, 4];
    let mut extension = CustomExtension::from_oid_content(id, one_policy);
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

/// The status of a GET with the certificate `cert` and the key of `key`; `None` if TLS fails. The
/// v2 key does not exist, so 404 means that the client was admitted.
async fn get(
    address: SocketAddr,
    (cert, key): (&str, &str),
    version: &'static SupportedProtocolVersion,
) -> Option<u16> {
    let key = provider()
        .key_provider
        .load_private_key(file(key).key().expect("a key"));
    let pair = CertifiedKey::new(
        file(cert).certificates().expect("a chain"),
        key.expect("a key"),
    );
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[version])
        .expect("a supported version")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(&file("ca")).expect("a CA")))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    status_of_get(config, address).await
}

async fn status_of_get(config: ClientConfig, address: SocketAddr) -> Option<u16> {
    let stream = TcpStream::connect(address).await.expect("a server");
    let name = ServerName::from(address.ip());
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream);
    let mut connection = HttpConnection::handshake(stream.await.ok()?).await.ok()?;
    let (status, _) = connection.ask("GET", "").await.ok()?;
    Some(status.as_u16())
}

#[test]
fn valid_certificates_are_accepted_and_refusals_name_their_cause() {
    let crl = Some("ca.crl");
    for (cert, trusted, crl, expected) in [
        ("v1", "ca", crl, "accepted"),
        ("v1-by-intermediate", "ca", None, "accepted"),
        ("p521", "ca", crl, "accepted"),
        ("intermediate", "ca", None, "accepted"),
        ("intermediate", "ca", crl, "revoked"),
        (
            "intermediate",
            "ca-same-name",
            None,
            "another CA of the same name",
        ),
        ("by-p521", "ca-p521-v1", crl, "accepted"),
        ("v1", "ca-p521-v1", None, "not signed by a trusted CA"),
        ("v1-wrong-ca", "ca", None, "another CA of the same name"),
        ("sha512-wrong-ca", "ca", None, "another CA of the same name"),
        ("v1-expired", "ca", None, "expired"),
        ("v1-revoked", "ca", crl, "revoked"),
        ("revoked", "ca", crl, "revoked"),
        ("v1-by-intermediate", "ca", crl, "revoked"),
        ("v1-by-intermediate", "intermediate", None, "accepted"),
        ("v1-by-intermediate", "intermediate", crl, "revoked"),
        ("revoked", "ca", Some("ca-same-name.crl"), "replace the CRL"),
        ("by-v1", "ca", None, "must be version 3"),
        ("by-leaf", "ca", None, "not a CA"),
        ("sha1", "ca", None, "SHA-1"),
        ("server-only", "ca", None, "clientAuth"),
        ("self-signed", "ca", None, "not itself trusted"),
        // Pinning admits that certificate only, and waives no other check.
        ("self-signed", "self-signed", None, "accepted"),
        ("leaf", "leaf", crl, "accepted"),
        ("v1", "v1", None, "accepted"),
        ("p521", "leaf", None, "not signed by a trusted CA"),
        ("by-leaf", "leaf", None, "not a CA"),
        ("by-v1", "v1", None, "must be version 3"),
        ("v1-expired", "v1-expired", None, "expired"),
        ("revoked", "revoked", crl, "revoked"),
        ("server-only", "server-only", None, "clientAuth"),
    ] {
        let verifier = Verifier::new(&file(trusted)).expect("a trusted file");
        let verifier = verifier.with_crls(crl.map(file).as_ref()).expect("a CRL");
        let chain = file(cert).certificates().expect("a chain");
        let result = verify(&verifier, &chain);
        assert!(result.contains(expected), "{cert}, {trusted}: {result}");
    }
}

/// Verifies `cert` against the PEM text `trusted` and ca.crl.
fn verdict(cert: &CertificateDer<'_>, trusted: &str) -> String {
    chain_verdict(std::slice::from_ref(cert), trusted)
}

fn chain_verdict(chain: &[CertificateDer<'_>], trusted: &str) -> String {
    let scratch = Scratch::new();
    let bundle = scratch.join("trusted.pem");
    std::fs::write(&bundle, trusted).expect("a writable directory");
    let verifier = Verifier::new(&PemFile::read(&bundle).expect("a file")).expect("a CA");
    let verifier = verifier.with_crls(Some(&file("ca.crl"))).expect("a CRL");
    verify(&verifier, chain)
}

fn verify(verifier: &Verifier, chain: &[CertificateDer<'_>]) -> String {
    match verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()) {
        Ok(_) => "accepted".to_owned(),
        Err(error) => explain(&error.to_string()).to_owned(),
    }
}

#[test]
fn a_ca_is_trusted_only_within_its_validity_period() {
    let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let mut ca = ca_params("root");
    let [expired, current, future] =
        [(2001, 2002), (2002, 3000), (3000, 3001)].map(|(from, to)| {
            ca.not_before = date_time_ymd(from, 1, 1);
            ca.not_after = date_time_ymd(to, 1, 1);
            ca.self_signed(&ca_key).expect("a CA").pem()
        });
    let leaf = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    let leaf = leaf
        .signed_by(&key, &Issuer::new(ca, ca_key))
        .expect("a certificate");
    for (trusted, expected) in [
        (format!("{expired}{current}{future}"), "accepted"),
        (expired, "CN=root expired"),
        (future, "CN=root is not valid before"),
    ] {
        let result = verdict(leaf.der(), &trusted);
        assert!(result.contains(expected), "{expected}: {result}");
    }
}

#[test]
fn any_crl_can_revoke_a_pinned_self_signed_certificate() {
    let chain = file("revoked").certificates().expect("a chain");
    let (_, revoked) = x509_parser::parse_x509_certificate(&chain[0]).expect("a certificate");
    let key = KeyPair::generate().expect("a key");
    for (serial, expected) in [
        (vec![1_u8], "accepted"),
        (revoked.raw_serial().to_vec(), "the certificate is revoked"),
    ] {
        let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
        params.serial_number = Some(serial.into());
        let cert = params.self_signed(&key).expect("a certificate");
        assert_eq!(verdict(cert.der(), &cert.pem()), expected);
    }
}

#[test]
fn a_crl_applies_to_its_signer_and_to_every_issuer_of_its_name() {
    let [own_key, other_key, key] = [(); 3].map(|()| KeyPair::generate().expect("a key"));

    let printable = || ca_params(DnValue::PrintableString("root".try_into().expect("ASCII")));
    let [own, same_name] =
        [&own_key, &other_key].map(|key| ca_params("root").self_signed(key).expect("a CA").pem());
    let both = format!("{own}{same_name}");
    let mut leaf = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    leaf.serial_number = Some(7.into());
    let leaf = leaf.signed_by(&key, &Issuer::new(ca_params("root"), &own_key));
    let leaf = leaf.expect("a certificate");
    let pinned = leaf.pem();
    let scratch = Scratch::new();
    let stored = |text: &str| {
        std::fs::write(scratch.join("file"), text).expect("a writable directory");
        PemFile::read(&scratch.join("file")).expect("a file")
    };
    for (issuer, signer, serial, trusted, expected) in [
        (printable(), &own_key, 7, &own, "revoked"),
        (printable(), &own_key, 8, &own, "accepted"),
        (printable(), &own_key, 7, &pinned, "revoked"),
        (ca_params("renamed"), &own_key, 7, &own, "revoked"),
        (printable(), &other_key, 8, &own, "replace the CRL"),
        (printable(), &other_key, 7, &both, "revoked"),
        (printable(), &other_key, 8, &both, "accepted"),
        (ca_params("other"), &other_key, 7, &both, "accepted"),
        (ca_params("other"), &other_key, 7, &own, "accepted"),
    ] {
        let list = stored(&revocation_list(serial, &Issuer::new(issuer, signer)));
        let verifier = Verifier::new(&stored(trusted)).expect("a CA");
        let verifier = verifier.with_crls(Some(&list)).expect("a list");
        let result = verify(&verifier, std::slice::from_ref(leaf.der()));
        assert!(result.contains(expected), "{expected}: {result}");
    }
}

#[tokio::test]
async fn certificates_stay_revoked_after_their_cas_key_is_replaced() {
    let [old, new] = ["root"; 2].map(Authority::new);
    let with_serial = |ca: &Authority, serial: u64| {
        ca.sign("alice", |params| params.serial_number = Some(serial.into()))
    };
    // The new key may also cross-sign the old one, which is then an intermediate CA.
    let params = ca_params("root");
    let cross_signed = params.signed_by(old.0.key(), &new.0).expect("a CA").pem();
    for (trusted, intermediates) in [(old.pem() + &new.pem(), ""), (new.pem(), &*cross_signed)] {
        let files = TlsFiles::new();
        files.install(&new.sign("server", |_| {}));
        files.replace("ca", &trusted);
        files.replace("crl", &revocation_list(7, &new.0));
        let ca = files.flag("trusted-ca-file", "ca");
        let server = files.start(&[BOTH, &ca, &files.flag("client-crl-file", "crl")]);
        for (ca, serial, is_admitted) in [(&old, 7, false), (&new, 7, false), (&old, 8, true)] {
            let (cert, key) = with_serial(ca, serial);
            let tls_client =
                TlsClient::new(&new.pem()).with_certificate((cert + intermediates, key));
            let status = status_of_get(tls_client.config(), server.address).await;
            assert_eq!(status.is_some(), is_admitted, "serial {serial}");
        }
    }
}

#[test]
fn a_crl_that_matches_no_ca_is_logged() {
    for (list, is_logged) in [("ca.crl", false), ("ca-same-name.crl", true)] {
        let crl = format!("--client-crl-file={}", tls_fixture(list));
        let scratch = Scratch::new();
        let flags = flags("", "leaf", "ca", &[BOTH, &crl]);
        let (_server, log) = Process::start_capturing_log(&scratch.join("data"), &borrowed(&flags));
        assert_eq!(log.contains("matches no trusted CA"), is_logged, "{log}");
    }
}

/// The `certificate_chains` gate compares many more chains with etcd.
#[test]
fn restrictions_on_trusted_and_intermediate_cas_are_enforced_and_named() {
    type Change = fn(&mut CertificateParams);
    fn permit(params: &mut CertificateParams, domain: &str) {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(domain.to_owned())],
            excluded_subtrees: Vec::new(),
        });
    }

    let cases: [(Change, &str); 7] = [
        (
            |ca| ca.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "without clientAuth",
        ),
        (
            |ca| ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
            "pathlen",
        ),
        (
            |ca| ca.key_usages = vec![KeyUsagePurpose::CrlSign],
            "without keyCertSign",
        ),
        (
            |ca| add_critical_extension(ca, &[1, 2, 3, 4]),
            "critical extension",
        ),
        (|ca| permit(ca, "other.test"), "do not allow DNSName"),
        (|ca| permit(ca, "etcd.test"), "accepted"),
        (|ca| add_critical_extension(ca, &[2, 5, 29, 32]), "accepted"),
    ];
    // Each restriction is applied to the root (level 0), and then to the first intermediate CA.
    for ((change, expected), restricted) in cases.iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let mut chain = Vec::new();
        let mut issuer = None;
        for depth in 0..4 {
            let mut params = CertificateParams::new(["*.etcd.test".to_owned()]).expect("a name");
            let name = format!("level {depth}");
            params.distinguished_name.push(DnType::CommonName, name);
            if depth < 3 {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            }
            if depth == restricted {
                change(&mut params);
            }
            let key = KeyPair::generate().expect("a key");
            let cert = match &issuer {
                Some(issuer) => params.signed_by(&key, issuer),
                None => params.self_signed(&key),
            };
            chain.insert(0, cert.expect("a certificate"));
            issuer = Some(Issuer::new(params, key));
        }
        let trusted = chain.pop().expect("a root").pem();
        let chain: Vec<_> = chain.iter().map(|cert| cert.der().clone()).collect();
        let result = chain_verdict(&chain, &trusted);
        assert!(result.contains(expected), "level {restricted}: {result}");
    }
}

#[test]
fn chain_building_terminates_if_all_cas_sign_each_other() {
    let key = KeyPair::generate().expect("a key");
    let chain = (0..40).map(|number| {
        let mut params = CertificateParams::new([format!("ca{number}")]).expect("a name");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.self_signed(&key).expect("a CA").der().clone()
    });
    let trusted = std::fs::read_to_string(tls_fixture("ca")).expect("a fixture");
    let result = chain_verdict(&chain.collect::<Vec<_>>(), &trusted);
    assert!(result.contains("not itself trusted"), "{result}");
}

#[test]
fn a_certificate_with_any_byte_changed_is_refused() {
    let verifier = Verifier::new(&file("ca")).expect("a CA");
    for name in ["v1", "intermediate"] {
        let original = file(name).certificates().expect("a chain").remove(0);
        for position in 0..original.len() {
            for bit in [0x01, 0x20, 0x80] {
                let mut changed = original.to_vec();
                changed[position] ^= bit;
                let result = verifier.verify_client_cert(&changed.into(), &[], UnixTime::now());
                assert!(result.is_err(), "{name}: byte {position}, bit {bit:#x}");
            }
        }
    }
}

#[test]
fn extensions_that_etcd_accepts_waive_no_other_check() {
    use ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    const POLICIES: &[u64] = &[2, 5, 29, 32];
    const UNKNOWN: &[u64] = &[1, 2, 3, 4];

    let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let ca = ca_params("root");
    // Editors on Windows add a byte order mark.
    let trusted = format!("\u{feff}{}", ca.self_signed(&ca_key).expect("a CA").pem());
    let issuer = Issuer::new(ca, ca_key);
    for (is_ca, purpose, critical, expected) in [
        (false, Any, None, "accepted"),
        (false, ClientAuth, Some(POLICIES), "accepted"),
        (true, ClientAuth, Some(POLICIES), "accepted"),
        (true, ServerAuth, None, "clientAuth"),
        (true, ClientAuth, Some(UNKNOWN), "critical extension"),
    ] {
        let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params.extended_key_usages.push(purpose);
        if let Some(id) = critical {
            add_critical_extension(&mut params, id);
        }
        let cert = params.signed_by(&key, &issuer).expect("a certificate");
        let result = verdict(cert.der(), &trusted);
        assert!(result.contains(expected), "{is_ca} {critical:?}: {result}");
    }
}

#[test]
fn host_names_match_as_in_go() {
    for (name, host, expected) in [
        ("*.test", "pod.test", true),
        ("*.test", "POD.Test.", true),
        ("etcd.1", "etcd.1", true),
        ("::1", "::1", true),
        ("*.test", "test", false),
        ("*.test", "a.pod.test", false),
        ("p*.test", "pod.test", false),
        ("*.0.0.1", "127.0.0.1", false),
        ("127.0.0.2", "127.0.0.1", false),
    ] {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
        assert_eq!(
            verify_host(made.cert.der(), host).is_ok(),
            expected,
            "{name} for {host}"
        );
    }
}

#[tokio::test]
async fn handshakes_work_with_version_1_and_p521_and_need_the_private_key() {
    let crl = format!("--client-crl-file={}", tls_fixture("ca.crl"));
    let flags = flags("", "p521", "ca", &[BOTH, &crl]);
    let (_scratch, mut server) = Process::in_scratch(&borrowed(&flags));
    for version in [&TLS12, &TLS13] {
        for (pair, expected) in [
            (("v1", "v1"), Some(404)),
            (("p521", "p521"), Some(404)),
            (("v1", "leaf"), None),
            (("p521", "ca-p521-v1"), None),
            (("v1-revoked", "v1-revoked"), None),
        ] {
            assert_eq!(
                get(server.address, pair, version).await,
                expected,
                "{pair:?}"
            );
        }
    }
    server.wait_for_log("the private key does not match");
    server.wait_for_log("the certificate is revoked");
    assert!(file("v1").with_key(&file("v1")).is_ok());
    assert!(file("v1").with_key(&file("leaf")).is_err());
}

#[tokio::test]
async fn the_last_common_name_is_the_user() {
    let flags = flags("", "leaf", "ca", &[BOTH, "--client-cert-auth"]);
    let server = TestServer::start(&borrowed(&flags)).await;
    let mut root = server.client().await;
    create_users_and_roles(&mut root).await;
    as_root(&mut root, "PUT", "/v2/auth/enable", "").await;
    let pair = ("two-names", "two-names");
    assert_eq!(get(server.address, pair, &TLS13).await, Some(401));
    let grant = r#"{"role":"writer","grant":{"kv":{"read":["/a"]}}}"#;
    as_root(&mut root, "PUT", "/v2/auth/roles/writer", grant).await;
    assert_eq!(get(server.address, pair, &TLS13).await, Some(404));
}

#[tokio::test]
async fn tls_versions_can_be_restricted() {
    for (flag, allowed, refused) in [
        ("--tls-min-version=TLS1.3", &TLS13, &TLS12),
        ("--tls-max-version=TLS1.2", &TLS12, &TLS13),
    ] {
        let server = TestServer::start(&borrowed(&flags("", "leaf", "ca", &[BOTH, flag]))).await;
        assert_eq!(
            get(server.address, ("leaf", "leaf"), allowed).await,
            Some(404)
        );
        assert_eq!(get(server.address, ("leaf", "leaf"), refused).await, None);
    }
}

fn two_members(flags: &[String]) -> Cluster {
    let mut cluster = Cluster::new(2, &[]).with_https_peers();
    for member in 0..2 {
        cluster.set_flags(member, flags.to_vec());
        cluster.run(member);
    }
    cluster
}

#[tokio::test]
async fn peers_with_acceptable_certificates_form_a_cluster() {
    let crl = format!("--peer-crl-file={}", tls_fixture("ca.crl"));
    let restrictions = [
        &*crl,
        "--peer-cert-allowed-cn=alice",
        "--peer-cert-allowed-hostname=localhost",
    ];
    let outgoing = pair_flags("peer-client-", "v1");
    for flags in [
        flags("peer-", "self-signed", "self-signed", &[]),
        flags("peer-", "two-names", "ca", &restrictions),
        flags("peer-", "leaf", "ca", &["--peer-cert-allowed-cn=a,leaf"]),
        flags("peer-", "server-only", "ca", &borrowed(&outgoing)),
    ] {
        let cluster = two_members(&flags);
        write(&cluster, "k").await;
    }
}

#[tokio::test]
async fn refused_peers_are_logged_with_the_cause() {
    let crl = format!("--peer-crl-file={}", tls_fixture("ca.crl"));
    for (cert, flag, cause) in [
        (
            "two-names",
            "--peer-cert-allowed-cn=root,ali",
            "common name",
        ),
        ("revoked", &crl, "the certificate is revoked"),
        (
            "leaf",
            "--peer-cert-allowed-hostname=other",
            "not valid for name",
        ),
        ("server-only", "", "clientAuth"),
        ("self-signed", "", "not itself trusted"),
    ] {
        let cluster = two_members(&flags("peer-", cert, "ca", &[flag]));
        cluster.wait_for_log(0, cause).await;
        let log = cluster.log(0);
        assert_eq!(log.contains("common name"), cert == "two-names", "{log}");
        assert!(!log.contains("serving clients"), "{log}");
    }
}

#[test]
fn a_key_is_read_by_its_content_and_needs_no_public_part() {
    let der = |tag: u8, parts: &[&[u8]]| {
        let body = parts.concat();
        let [high, low] = u16::try_from(body.len()).expect("short").to_be_bytes();
        match (high, low) {
            (0, ..0x80) => [&[tag, low][..], &body].concat(),
            (0, _) => [&[tag, 0x81, low][..], &body].concat(),
            _ => [&[tag, 0x82, high, low][..], &body].concat(),
        }
    };
    let scratch = Scratch::new();
    let load = |label: &str, key: &[u8]| {
        let body = BASE64_STANDARD.encode(key);
        let text = format!("-----BEGIN {label}-----\r\nA: b\n\n {body}\n-----END {label}-----");
        std::fs::write(scratch.join("key"), text).expect("written");
        let key = PemFile::read(&scratch.join("key"))?.key()?;
        let signer = provider().key_provider.load_private_key(key);
        Ok::<_, String>(signer.expect(label).public_key().expect("known").to_vec())
    };
    for (name, algorithm, number_bytes) in [
        ("p256", alg_id::ECDSA_P256, 32),
        ("p384", alg_id::ECDSA_P384, 48),
        ("p521", alg_id::ECDSA_P521, 66),
        ("rsa", alg_id::RSA_ENCRYPTION, 0),
        ("ed25519", alg_id::ED25519, 0),
    ] {
        let public = std::fs::read(tls_fixture(&format!("../jwt/{name}.pub"))).expect("a fixture");
        let (_, public) = x509_parser::pem::parse_x509_pem(&public).expect("PEM");
        let usual = file(&format!("../jwt/{name}.key")).key().expect("a key");
        let usual = usual.secret_der();
        // With an empty set of attributes.
        let pkcs8 = |key: &[u8]| {
            let (algorithm, key) = (der(0x30, &[&algorithm]), der(4, &[key]));
            der(0x30, &[&[2, 1, 0], &algorithm, &key, &[0xa0, 0]])
        };
        let mut forms = vec![usual.to_vec(), [usual, b"trailing"].concat()];
        if number_bytes > 0 {
            let start = usual.windows(4).position(|it| it == [2, 1, 1, 4]);
            let number = &usual[start.expect("SEC 1") + 5..][..number_bytes];
            let (curve, padded) = (der(0xa0, &[&algorithm[9..]]), der(4, &[&[0], number]));
            forms.push(der(0x30, &[&[2, 1, 1], &padded, &curve]));
            forms.push(pkcs8(&der(0x30, &[&[2, 1, 1], &der(4, &[number])])));
        } else {
            forms.push(pkcs8(if name == "rsa" { usual } else { &usual[14..] }));
        }
        for (form, key) in forms.iter().enumerate() {
            for kind in ["", "RSA ", "EC ", "ECDSA ", "ENCRYPTED "] {
                let found = load(&format!("{kind}PRIVATE KEY"), key).expect(name);
                let is_end = |bytes| found.ends_with(bytes);
                assert!(
                    public.contents.windows(32).any(is_end),
                    "{name} {form} {kind}"
                );
            }
        }
    }
    for (kind, cause) in [("ENCRYPTED", "passphrase"), ("OPENSSH", "unsupported")] {
        let encrypted = der(0x30, &[&[0x30, 0], &der(4, &[&[7; 32]])]);
        let error = load(&format!("{kind} PRIVATE KEY"), &encrypted).expect_err(kind);
        assert!(error.contains(cause), "{error}");
    }
}
