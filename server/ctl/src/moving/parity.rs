//! Compares what the stores allow their clients. etcd is probed, because its settings may come from
//! flags, a file or variables. The members of the copy report theirs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::TryFutureExt as _;
use futures_util::future::{join_all, try_join_all};
use http::StatusCode;
use quorate_client::v3::{CallError, Client, ErrorKind, KeyRange};
use quorate_client::{dial, unverified_tls_config};
use quorate_config::BODY_BYTES_MAX;
use quorate_health::findings::series;
use quorate_health::status::MemberStatus;
use quorate_proto as pb;
use quorate_tls::verify_host;
use quorate_util::endpoint::uses_tls;
use quorate_util::text::byte_size;
use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use x509_parser::extensions::GeneralName;

use super::activity::Activity;
use super::check::probes::{self, Probed, QUOTA_DEFAULT};
use super::findings::Findings;
use super::plan::Side;
use super::stores::Stores;
use crate::error::{Error, Result};
use crate::follower::credentials::with_endpoints;
use crate::follower::{name_keys, policy};
use crate::options::Options;

/// What etcd's members allow, taken together: a client may be using any of them.
#[derive(Default)]
struct Allowed {
    serves_json: bool,
    /// Whether a client needs no certificate.
    admits_anonymous: bool,
    /// Whether a certificate can replace the login.
    reads_common_names: bool,
}

/// A member of the copy.
struct Member<'a> {
    url: &'a str,
    status: MemberStatus,
}

/// Fails for each setting with which the copy would refuse a client that etcd serves. Clients that
/// do not keep their URLs can get new TLS files too.
pub(super) async fn compare(stores: &Stores, keeps_urls: bool) -> Result<Findings> {
    let (client, http) = (&stores.etcd.client, stores.activity(Side::Etcd));
    let limits = probes::probe(client, client.urls(), http).map_err(|it| stores.etcd.explain(&it));
    let (limits, etcd, copy) =
        tokio::try_join!(limits, Allowed::probe(stores), Member::read_all(stores))?;
    let mut found = Findings::default();
    compare_limits(&limits, etcd.serves_json, &copy, &mut found);
    compare_quotas(stores, &limits, &mut found).await?;
    for (message, fix) in tls_differences(stores, &etcd, &copy).await? {
        match keeps_urls {
            true => found.fail("tls", message, fix),
            false => found.warn("tls", message, &format!("{fix}, or adapt the clients")),
        }
    }
    if found.have_passed() {
        found.ok(
            "limits",
            "compared the limits and the TLS settings of all members",
        );
    }
    Ok(found)
}

/// Fails if only client certificates protect etcd's keys, and the copy would serve them to anyone.
/// Any other error is transient.
pub(super) async fn ensure_protected(stores: &Stores) -> Result<()> {
    let Stores { etcd, .. } = stores;
    if etcd.options.cert_file.is_none() || policy::checks_logins(etcd).await? {
        return Ok(());
    }
    // A member that is down shows nothing, and must not stop the copy while others respond.
    let probes = etcd.client.urls().iter();
    let probes = probes.map(|url| admits_anonymous(stores, url));
    if responses(join_all(probes).await)?.contains(&true) {
        return Ok(());
    }
    let reads = stores.quorate.client.urls().iter();
    let copy = responses(join_all(reads.map(|url| Member::read(stores, url))).await)?;
    let is_open = |it: &Member<'_>| !it.needs_certificate() || it.status.serves_network_without_tls;
    match names(&copy, is_open) {
        Some(names) => Err(Error::new(format!(
            "etcd requires client certificates, but quorate admits anyone at {names}; start it \
             with --client-cert-auth, --trusted-ca-file and https in --listen-client-urls"
        ))),
        None => Ok(()),
    }
}

impl Allowed {
    async fn probe(stores: &Stores) -> Result<Self> {
        let urls = stores.etcd.client.urls().iter();
        let mut all = Self::default();
        for url in urls {
            let (gateway, is_open, reads_names) = tokio::join!(
                stores.activity(Side::Etcd).get(url, "/v3/kv/range"),
                admits_anonymous(stores, url),
                reads_common_names(&stores.etcd.options, url),
            );
            // With --listen-client-http-urls, this URL serves no HTTP. With authentication, etcd
            // may refuse our certificate before it looks for the route.
            let unserved = [StatusCode::NOT_FOUND, StatusCode::BAD_REQUEST];
            all.serves_json |= gateway.is_ok_and(|it| !unserved.contains(&it.status));
            all.admits_anonymous |= is_open?;
            all.reads_common_names |= reads_names?;
        }
        Ok(all)
    }
}

impl<'a> Member<'a> {
    async fn read_all(stores: &'a Stores) -> Result<Vec<Self>> {
        let urls = stores.quorate.client.urls().iter();
        try_join_all(urls.map(|url| Self::read(stores, url))).await
    }

    async fn read(stores: &Stores, url: &'a str) -> Result<Self> {
        const PATH: &str = "/admin/status";
        let mut response = stores.activity(Side::Quorate).get(url, PATH).await?;
        // The copy may have got etcd's password by now.
        if response.status == StatusCode::UNAUTHORIZED {
            let mut options = stores.quorate.options.clone();
            options.username.clone_from(&stores.etcd.options.username);
            response = Activity::new(&options).await?.get(url, PATH).await?;
        }
        let status = response.json()?;
        Ok(Self { url, status })
    }

    fn needs_certificate(&self) -> bool {
        let trust = self.status.trust.as_ref();
        uses_tls(self.url) && trust.is_some_and(|it| it.client.is_some())
    }

    fn has(&self, flag: &str, value: &str) -> bool {
        self.status.settings.get(flag).is_some_and(|it| it == value)
    }
}

fn compare_limits(etcd: &Probed, serves_json: bool, copy: &[Member<'_>], found: &mut Findings) {
    let mut require = |flag: &str, is_lacking: &dyn Fn(&Member<'_>) -> bool| {
        if let Some(names) = names(copy, is_lacking) {
            let message = format!("etcd has {flag}, but quorate allows less at {names}");
            found.fail("limits", message, &format!("restart quorate with {flag}"));
        }
    };
    let limits = |it: &Member<'_>| it.status.request_limits.unwrap_or_default();
    let (bytes, ops) = (etcd.request_bytes.min(BODY_BYTES_MAX), etcd.txn_ops);
    require(&format!("--max-request-bytes={bytes}"), &|it| {
        limits(it).0 < bytes
    });
    require(&format!("--max-txn-ops={ops}"), &|it| limits(it).1 < ops);
    require("--enable-grpc-gateway=true", &|it| {
        serves_json && it.has("enable-grpc-gateway", "false")
    });
    if etcd.request_bytes > BODY_BYTES_MAX {
        let message = format!("etcd accepts requests above quorate's most, {BODY_BYTES_MAX} bytes");
        found.warn("limits", message, "make sure that no client sends one");
    }
}

/// quorate counts no history, and its default depends on the memory. So a lower quota is an
/// obstacle only if the data nears it, or if the operator has raised etcd's.
async fn compare_quotas(stores: &Stores, etcd: &Probed, found: &mut Findings) -> Result<()> {
    let (mut quota, mut used) = (u64::MAX, 0);
    for (_, metrics) in stores.activity(Side::Quorate).scrape().await {
        let metrics = metrics?;
        quota = quota.min(probes::quota(&metrics).unwrap_or(u64::MAX));
        used = series(&metrics, "quorate_live_bytes").fold(used, |most, (_, it)| most.max(it));
    }
    if etcd.quota.is_none() {
        let fix = "compare it with quorate's yourself";
        found.warn("quota", "etcd's URLs serve no metrics with its quota", fix);
    }
    let wanted = etcd.quota.unwrap_or(QUOTA_DEFAULT);
    if quota >= wanted {
        return Ok(());
    }
    let flag = format!("--quota-backend-bytes={}", probes::quota_flag(wanted));
    let message = format!(
        "etcd has {flag}, but quorate allows {}, of which {} are in use",
        byte_size(quota),
        byte_size(used)
    );
    let fix = format!("restart quorate with {flag}, and make sure that it has the memory");
    match wanted > QUOTA_DEFAULT || used > quota / 5 * 4 {
        true => found.fail("quota", message, &fix),
        false => found.warn("quota", message, &fix),
    }
    Ok(())
}

/// Returns what would fail a client that keeps its scheme and its TLS files, with the fixes.
async fn tls_differences(
    stores: &Stores,
    etcd: &Allowed,
    copy: &[Member<'_>],
) -> Result<Vec<(String, &'static str)>> {
    let (mut differences, urls) = (Vec::new(), stores.etcd.client.urls());
    let has_other_scheme =
        |it: &Member<'_>| urls.iter().all(|url| uses_tls(url) != uses_tls(it.url));
    if let Some(names) = names(copy, has_other_scheme) {
        let message = format!("the URLs of {names} have another scheme than etcd's");
        return Ok(vec![(message, "give quorate etcd's scheme and TLS files")]);
    }
    if let Some(names) = names(copy, |it| etcd.admits_anonymous && it.needs_certificate()) {
        let message = format!("etcd needs no client certificate, but quorate does at {names}");
        let fix = "restart quorate without --client-cert-auth and --trusted-ca-file";
        differences.push((message, fix));
    }
    let ignores_names = |it: &Member<'_>| {
        etcd.reads_common_names && it.status.auth_enabled && !it.status.reads_common_names()
    };
    if let Some(names) = names(copy, ignores_names) {
        let message = format!("etcd's users can log in by certificate, but not at {names}");
        differences.push((message, "restart quorate with --client-cert-auth"));
    }
    let clients = Activity::new(&stores.etcd.options.anonymous()).await?;
    let tries = copy.iter().map(|it| clients.get(it.url, "/version"));
    for (member, result) in copy.iter().zip(join_all(tries).await) {
        if let Err(error) = result {
            let message = format!("{} fails with the TLS files for etcd: {error}", member.url);
            let fix = "give quorate etcd's --cert-file, --key-file and --trusted-ca-file";
            differences.push((message, fix));
        }
    }
    if let Some(names) = name_keys(missing_names(stores).await?) {
        let message = format!("quorate's certificates lack these names of etcd's: {names}");
        let fix = "give each member the --cert-file and --key-file of etcd on its host";
        differences.push((message, fix));
    }
    Ok(differences)
}

/// The names in etcd's certificates that are in none of the copy's on the same host, or in none at
/// all if the URLs do not tell which that is.
async fn missing_names(stores: &Stores) -> Result<BTreeSet<String>> {
    let certificates = async |side| {
        let store = stores.get(side);
        let urls = store.client.urls().iter();
        let urls = urls.filter(|it| it.starts_with("https:"));
        try_join_all(urls.map(|url| served_certificate(&store.options, url))).await
    };
    let (etcd, copy) = tokio::try_join!(certificates(Side::Etcd), certificates(Side::Quorate))?;
    let mut missing = BTreeSet::new();
    for (host, certificate) in &etcd {
        let is_paired = copy.iter().any(|(it, _)| it == host);
        let candidates = copy.iter().filter(|(it, _)| it == host || !is_paired);
        let mut names = host_names(certificate);
        for (_, candidate) in candidates {
            names.retain(|name| verify_host(candidate, name).is_err());
        }
        missing.extend(names);
    }
    Ok(missing)
}

/// Returns the URL's host too.
async fn served_certificate(
    options: &Options,
    url: &str,
) -> Result<(String, CertificateDer<'static>)> {
    let uri = dial::uri(url).map_err(Error::new)?;
    let name = dial::server_name(&uri)?;
    let host = name.to_str().into_owned();
    let config = unverified_tls_config(&options.trust()?).map_err(Error::new)?;
    let stream = TcpStream::connect((&*host, uri.port_u16().unwrap_or(443))).await?;
    let connector = TlsConnector::from(Arc::new(config));
    let (_, session) = connector.connect(name, stream).await?.into_inner();
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    let certificate = certificate.ok_or_else(|| Error::new(format!("{url} has no certificate")))?;
    Ok((host, certificate.clone()))
}

fn host_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return Vec::new();
    };
    let extension = parsed.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|it| &it.value.general_names);
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others name no host")]
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            address.ok().map(|it| it.to_string())
        }
        _ => None,
    };
    names.filter_map(text).collect()
}

/// Whether a member of etcd accepts a connection without a certificate. Its alert can be lost to a
/// reset, so any failure counts as a refusal if the member serves our certificate before and after.
async fn admits_anonymous(stores: &Stores, url: &str) -> Result<bool> {
    let (etcd, certified) = (&stores.etcd, stores.etcd.client.at(url));
    let mut options = etcd.options.anonymous();
    if options.cert_file.is_none() || !uses_tls(url) {
        return Ok(true);
    }
    (options.cert_file, options.key_file) = (None, None);
    let certified = certified.with_total_timeout(options.total_timeout);
    let failed = |error: CallError| etcd.explain(&error);
    certified.call(pb::StatusRequest {}).await.map_err(failed)?;
    let anonymous = client_at(&options, url).await?;
    match anonymous.call(pb::StatusRequest {}).await {
        Err(error) if error.kind == ErrorKind::TimedOut => return Err(failed(error)),
        Err(error) if error.kind.may_pass() => {}
        Ok(_) | Err(_) => return Ok(true),
    }
    certified.call(pb::StatusRequest {}).await.map_err(failed)?;
    Ok(false)
}

/// With authentication, whether etcd takes the certificate in `options` for a user.
async fn reads_common_names(options: &Options, url: &str) -> Result<bool> {
    if options.cert_file.is_none() || !uses_tls(url) {
        return Ok(false);
    }
    let request = pb::RangeRequest {
        count_only: true,
        serializable: true,
        ..KeyRange::single(b"\0").request()
    };
    let client = client_at(&options.anonymous(), url).await?;
    let error = client.call(request).await.err();
    Ok(error.is_none_or(|it| it.kind == ErrorKind::PermissionDenied))
}

async fn client_at(options: &Options, url: &str) -> Result<Client> {
    let client = with_endpoints(options, url).v3_client().await?;
    Ok(client.without_retries())
}

/// The results of the members that have responded. Fails if none has.
fn responses<T>(results: Vec<Result<T>>) -> Result<Vec<T>> {
    match results.first() {
        Some(Err(error)) if results.iter().all(Result::is_err) => Err(Error::unavailable(error)),
        Some(_) | None => Ok(results.into_iter().flatten().collect()),
    }
}

fn names(copy: &[Member<'_>], is_affected: impl Fn(&Member<'_>) -> bool) -> Option<String> {
    let affected = copy.iter().filter(|it| is_affected(it));
    name_keys(affected.map(|it| &it.status.name))
}
