//! What `doctor` says about certificates that are not from `init`.

use std::time::{Duration, SystemTime};

use super::outlook::doctor;
use crate::support::assert_contains;
use crate::support::authority::{Authority, Pair, revocation_list};
use crate::support::cluster::Cluster;
use crate::support::ctl::Ctl;
use crate::support::tls_files::TlsFiles;

const HOUR: Duration = Duration::from_secs(3600);

/// Two members with one CA for servers and another for clients. Member 0 has the files `bundle0`
/// and `crl0`, and member 1 likewise.
struct Site {
    cluster: Cluster,
    files: TlsFiles,
    clients: Authority,
    ctl: Ctl,
}

impl Site {
    fn start() -> Self {
        let (mut cluster, files) = (Cluster::new(2, &[]), TlsFiles::new());
        let clients = Authority::new("clients");
        let urls = Vec::from_iter(cluster.addresses().iter().map(|it| format!("https://{it}")));
        for (member, url) in urls.iter().enumerate() {
            let (bundle, list) = (format!("bundle{member}"), format!("crl{member}"));
            files.replace(&bundle, &clients.pem());
            files.replace(&list, &revocation_list(1, &clients.0));
            let flags = files.flags(&[
                &files.flag("trusted-ca-file", &bundle),
                &files.flag("client-crl-file", &list),
                &format!("--listen-client-urls={url}"),
                &format!("--advertise-client-urls={url}"),
            ]);
            cluster.set_flags(member, flags);
            cluster.run(member);
        }
        let ctl = Ctl(urls.join(","));
        Self {
            cluster,
            files,
            clients,
            ctl,
        }
    }

    fn flags(&self, pair: Pair) -> String {
        let (cert, key) = self.files.save("client", pair);
        let bundle = self.files.flag("cacert", "ca");
        format!("{bundle} --cert={} --key={}", cert.display(), key.display())
    }

    async fn report(&self) -> String {
        doctor(&self.ctl, &self.flags(self.clients.sign("root", |_| {}))).await
    }

    async fn await_line(&self, text: &str) -> String {
        let probe = || async { Some(self.report().await).filter(|it| it.contains(text)) };
        self.cluster.until(text, probe).await
    }
}

/// A certificate that has `hours` left of its 24.
fn short_lived(authority: &Authority, name: &str, hours: u32) -> Pair {
    authority.sign(name, |params| {
        params.not_after = (SystemTime::now() + hours * HOUR - HOUR / 2).into();
        params.not_before = params.not_after - 24 * HOUR;
    })
}

#[tokio::test]
async fn the_loaded_files_are_compared_whatever_their_order_and_format() {
    let site = Site::start();
    let (files, old, new) = (&site.files, site.clients.pem(), Authority::new("new").pem());
    files.replace("bundle0", &format!("{old}{new}"));
    site.await_line("different CA bundles").await;
    files.replace(
        "bundle1",
        &format!("# note\n{new}\n{old}{new}").replace('\n', "\r\n"),
    );
    let report = site.await_line("2 members have 2 CAs").await;
    assert!(!report.contains("WARN  trust"), "{report}");

    // Member 1 cannot load its new list beside a broken bundle.
    files.replace("bundle1", "broken");
    for list in ["crl1", "crl0"] {
        files.replace(list, &revocation_list(2, &site.clients.0));
    }
    site.await_line("WARN  trust: for client TLS, the members have different revocation")
        .await;
    files.replace("bundle1", &format!("{old}{new}"));
    site.await_line("2 members have 2 CAs").await;
}

#[tokio::test]
async fn a_short_lived_certificate_is_judged_by_the_share_of_its_life() {
    let site = Site::start();
    for (hours, label, is_noted) in [(9, "ok  ", false), (4, "WARN", true)] {
        site.files
            .install(&short_lived(&site.files.authority, "m", hours));
        let expiry = format!("expires in {} h", hours - 1);
        site.await_line(&format!("{label}  certificate: --cert-file of m0 {expiry}"))
            .await;
        let app = site.flags(short_lived(&site.clients, "app", hours));
        site.ctl.ok(&format!("ls {app}")).await;
        let note = format!("\"app\" has connected with a certificate that {expiry}");
        assert_eq!(site.report().await.contains(&note), is_noted);
    }
}

#[tokio::test]
async fn a_missing_client_certificate_is_not_called_expired() {
    let site = Site::start();
    site.await_line("2 members have 1 CA").await;
    let anonymous = site.files.flag("cacert", "ca");
    let report = doctor(&site.ctl, &anonymous).await;
    assert_contains(&report, "docs/troubleshooting.md#tls-errors-of-a-client");
    assert!(!report.contains("expired"), "{report}");
    let is_noted = async || {
        doctor(&site.ctl, &anonymous).await;
        site.report().await.contains("of 127.0.0.1: it sends none")
    };
    site.cluster.eventually("a note", is_noted).await;
}
