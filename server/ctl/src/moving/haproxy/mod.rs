//! `move haproxy`: writes the configuration of the proxy on one host.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::symlink;
use std::path::{self, Path, PathBuf};

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_client::v3;
use quorate_proto as pb;
use quorate_tls::{PemFile, common_name};
use serde_json::json;
use url::{Host, Url};

use super::plan::Side;
use super::stores::advise;
use crate::atomic_file::{AtomicFile, in_file};
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::credentials::{SourceCredentials, with_endpoints};
use crate::follower::policy;
use crate::options::Options;
use crate::output::{self, errln, outln};
use crate::policy::Policy;

const HEADING: &str = "# Written by `quoratectl move haproxy`.\n";
const SCRIPT: &str = "quorate-move.lua";

/// The global TLS flags and their --from-* forms name the files that the proxy itself uses to reach
/// the stores.
#[derive(Args)]
pub(crate) struct Haproxy {
    /// The private client URLs of all members of etcd
    #[arg(long, value_name = "URLS")]
    from: String,
    /// Those of quorate
    #[arg(long, value_name = "URLS")]
    to: String,
    /// The URLs on which etcd has served the clients on this host
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    listen: Vec<String>,
    /// The control port, on which `move run` directs this proxy
    #[arg(long, value_name = "HOST:PORT")]
    haproxy: String,
    /// The directory for haproxy.cfg and the files that it names
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The certificate that the proxy serves: etcd's --cert-file on this host
    #[arg(long, value_name = "FILE", requires_all = ["server_key_file", "control_name"])]
    server_cert_file: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "server_cert_file")]
    server_key_file: Option<PathBuf>,
    /// Require client certificates of this CA, as etcd's flag does
    #[arg(long, value_name = "FILE", requires = "server_cert_file")]
    trusted_ca_file: Option<PathBuf>,
    /// Refuse the client certificates in this revocation list, as etcd's flag does
    #[arg(long, value_name = "FILE", requires = "trusted_ca_file")]
    client_crl_file: Option<PathBuf>,
    /// The common name in the certificate of `move run`, which alone may use the control port
    #[arg(long, value_name = "NAME", requires = "server_cert_file")]
    control_name: Option<String>,
    #[command(flatten)]
    credentials: SourceCredentials,
}

/// The files that the configuration needs in `--out`.
struct Links {
    directory: PathBuf,
    /// Each link, and its target.
    wanted: Vec<(PathBuf, PathBuf)>,
}

impl Haproxy {
    pub(super) async fn run(self, options: &Options) -> Result<()> {
        let etcd = self.credentials.or_global(&self.from, options);
        let quorate = with_endpoints(options, &self.to);
        let names = [certificate_name(&etcd)?, certificate_name(&quorate)?];
        let names = names.map(|it| encode_name(&it)).join(" ");
        let mut links = Links {
            directory: path::absolute(&self.out).map_err(in_file(&self.out))?,
            wanted: Vec::new(),
        };
        let mut text = HEADING.to_owned() + &self.frontends(&etcd, &names, &mut links)?;
        text += &self.backends(Side::Etcd, &etcd, &mut links)?;
        text += &self.backends(Side::Quorate, &quorate, &mut links)?;
        self.check_access(&etcd, &quorate).await?;

        let file = self.out.join("haproxy.cfg");
        if fs::exists(&file)? && !fs::read(&file)?.starts_with(HEADING.as_bytes()) {
            return Err(in_file(&file)(
                "this is another configuration; move it away first",
            ));
        }
        fs::create_dir_all(&self.out).map_err(in_file(&self.out))?;
        links.create()?;
        write(&self.out.join(SCRIPT), include_str!("quorate-move.lua"))?;
        write(&file, &text)?;
        if options.is_json() {
            output::json(&json!({ "file": file.to_string_lossy() }));
        } else {
            outln!(
                "Wrote {}, and changed nothing in etcd. The proxy holds all requests until \
                 `quoratectl move run --haproxy {}` directs it",
                file.display(),
                self.haproxy
            );
        }
        Ok(())
    }

    /// Fails if the proxy would admit clients that etcd refuses.
    async fn check_access(&self, etcd: &Options, quorate: &Options) -> Result<()> {
        // etcd may not have moved to its private ports yet.
        let urls = format!("{},{}", self.from, self.listen.join(","));
        let mut options = with_endpoints(&etcd.anonymous(), &urls);
        options.pin = None;
        let cluster = Cluster::new("etcd", &options, advise).await?;
        if policy::checks_logins(&cluster).await? {
            check_no_user(&cluster).await?;
            if quorate.cert_file != etcd.cert_file {
                check_no_user(&Cluster::new("quorate", &quorate.anonymous(), advise).await?)
                    .await?;
            }
            errln!(
                "Warning: behind the proxy, clients must log in with a password. If any relies on \
                 the name in its certificate, use the one-way switch instead"
            );
        }
        let version = Client::new(&options).await?;
        if let Err(error) = version.execute(Request::get("/version")).await {
            return Err(Error::new(format!(
                "the proxy's health check would fail ({error}); start etcd without \
                 --listen-client-http-urls"
            )));
        }
        let policy = Policy::new(&[]).with_transport(&options).await?;
        if policy.needs_certificate && self.trusted_ca_file.is_none() {
            return Err(Error::new(
                "etcd requires client certificates, and so must the proxy; pass --trusted-ca-file",
            ));
        }
        Ok(())
    }

    fn frontends(&self, etcd: &Options, names: &str, links: &mut Links) -> Result<String> {
        let pair = self
            .server_cert_file
            .as_ref()
            .zip(self.server_key_file.as_ref());
        let certificate = pair
            .map(|(cert, key)| links.pair("server", cert, key))
            .transpose()?;
        let mut binds = Vec::new();
        for url in &self.listen {
            let (url, address) = parse(url)?;
            let mut resolved = url.socket_addrs(|| None).into_iter().flatten();
            if !is_loopback(&url) && resolved.any(|it| it.ip().is_loopback()) {
                errln!(
                    "Warning: {address} is loopback here; give --listen and --haproxy an IP address"
                );
            }
            binds.push(match (url.scheme(), &certificate, &self.trusted_ca_file) {
                ("http", _, None) => address,
                ("http", _, Some(_)) if is_loopback(&url) => address,
                ("http", ..) => return Err(Error::new(format!("{url} cannot check certificates"))),
                (_, None, _) => return Err(Error::new(format!("{url} needs --server-cert-file"))),
                (_, Some(certificate), ca) => {
                    let verify = ca.as_deref().map(|it| self.verify(it)).transpose()?;
                    format!(
                        "{address} ssl {certificate} alpn h2,http/1.1{}",
                        verify.unwrap_or_default()
                    )
                }
            });
        }
        let (url, address) = parse(&format!("http://{}", self.haproxy))?;
        let ca = self.trusted_ca_file.as_ref().or(etcd.ca_file.as_ref());
        let (control, is_director) = match (certificate, ca, &self.control_name) {
            (Some(certificate), Some(ca), Some(director)) if !director.is_empty() => {
                let hex = String::from_iter(director.bytes().map(|it| format!("{it:02X}")));
                (
                    format!("{address} ssl {certificate}{}", self.verify(ca)?),
                    format!("{{ ssl_c_s_dn(CN,-1),hex -m str {hex} }}"),
                )
            }
            (None, ..) if is_loopback(&url) => (address, "TRUE".to_owned()),
            _ => {
                return Err(Error::new(
                    "the control port needs mutual TLS, unless it is on loopback; pass \
                     --server-cert-file, --control-name and --ca-file",
                ));
            }
        };
        Ok(include_str!("template.cfg")
            .replace("{names}", names)
            .replace("{script}", &quoted(&links.directory.join(SCRIPT))?)
            .replace("{listen}", &binds.join("\n    bind "))
            .replace("{control}", &control)
            .replace("{is_director}", &is_director))
    }

    fn verify(&self, ca: &Path) -> Result<String> {
        let mut text = format!(" verify required ca-file {}", quoted(ca)?);
        if let Some(list) = &self.client_crl_file {
            text += &format!(" crl-file {}", quoted(list)?);
        }
        Ok(text)
    }

    /// The backend that is named after the store checks its members, and the others follow it.
    fn backends(&self, store: Side, options: &Options, links: &mut Links) -> Result<String> {
        let listening: Vec<_> = self
            .listen
            .iter()
            .map(|it| parse(it))
            .collect::<Result<_>>()?;
        let urls = options.endpoints.iter().flat_map(|it| it.split(','));
        let mut members: Vec<_> = urls.map(parse).collect::<Result<_>>()?;
        if let Some((url, _)) = members.iter().find(|it| listening.contains(it)) {
            return Err(Error::new(format!(
                "{url} is the proxy's own address; list the private client URLs of {store}"
            )));
        }
        // The member on this host comes first, and so serves while it is up.
        members.sort_by_key(|(url, _)| listening.iter().all(|(own, _)| own.host() != url.host()));
        let ca = options.ca_file.as_deref().map(quoted).transpose()?;
        let mut tls = format!(
            "ssl verify required ca-file {}",
            ca.as_deref().unwrap_or("@system-ca")
        );
        if let Some((cert, key)) = options.trust()?.pair {
            tls += &format!(" {}", links.pair(&store.to_string(), &cert, &key)?);
        }
        let mut text = String::new();
        for suffix in [
            "",
            "-grpc-call",
            "-grpc-stream",
            "-http-call",
            "-http-stream",
        ] {
            text += &format!("\nbackend {store}{suffix}\n");
            if suffix.is_empty() {
                text += "    option httpchk\n    http-check send meth GET uri /version\n";
            }
            for (number, (url, address)) in members.iter().enumerate() {
                text += &format!("    server m{number} {address}");
                text += &transport(url, &tls, suffix.contains("grpc"));
                text += &match suffix {
                    // `inter` also limits a check's handshake, which waits behind all others.
                    "" => " check inter 5s fastinter 1s downinter 1s fall 3 rise 1".to_owned(),
                    _ => format!(" track {store}/m{number}"),
                };
                // The proxy answers a client's pings itself, so only it can notice a frozen member.
                if suffix.ends_with("stream") {
                    text += " on-marked-down shutdown-sessions";
                }
                // A watch that is not read would block its client's other streams on a connection.
                if suffix == "-grpc-stream" {
                    text += " max-reuse 0";
                }
                text += "\n";
            }
        }
        Ok(text)
    }
}

impl Links {
    /// Returns the option for a certificate. HAProxy looks for the key under the same name, plus
    /// `.key`. With links, a reload finds renewed files, and no key is copied.
    fn pair(&mut self, name: &str, cert: &Path, key: &Path) -> Result<String> {
        let read = |path| PemFile::read(path).map_err(Error::new);
        read(cert)?.with_key(&read(key)?).map_err(Error::new)?;
        let link = self.directory.join(format!("quorate-move-{name}.pem"));
        self.wanted.push((link.clone(), path::absolute(cert)?));
        self.wanted
            .push((link.with_extension("pem.key"), path::absolute(key)?));
        Ok(format!("crt {}", quoted(&link)?))
    }

    fn create(self) -> Result<()> {
        for (link, target) in self.wanted.iter().filter(|(link, target)| link != target) {
            match symlink(target, link) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists && link.is_symlink() => {
                    fs::remove_file(link).and_then(|()| symlink(target, link))
                }
                result => result,
            }
            .map_err(in_file(link))?;
        }
        Ok(())
    }
}

/// Fails if the certificate with which `store` is reached names one of its users.
async fn check_no_user(store: &Cluster) -> Result<()> {
    let name = certificate_name(&store.options)?;
    // Every user may read their own roles.
    match store
        .retry(pb::AuthUserGetRequest { name: name.clone() })
        .await
    {
        Ok(_) => Err(Error::new(format!(
            "the proxy's certificate names the user {name:?}, whose rights every client would get; \
             pass one that names no user as --cert-file"
        ))),
        Err(error) if error.kind.is_denial() || error.kind == v3::ErrorKind::NameNotFound => Ok(()),
        Err(error) => Err(store.explain(&error)),
    }
}

/// A common name as a proxy reports it.
pub(super) fn encode_name(name: &str) -> String {
    format!("CN={}", utf8_percent_encode(name, NON_ALPHANUMERIC))
}

fn certificate_name(options: &Options) -> Result<String> {
    let Some(path) = &options.cert_file else {
        return Ok(String::new());
    };
    let chain = PemFile::read(path).and_then(|it| it.certificates());
    let chain = chain.map_err(Error::new)?;
    Ok(chain.first().and_then(common_name).unwrap_or_default())
}

fn transport(url: &Url, tls: &str, is_grpc: bool) -> String {
    let protocol = if is_grpc { "h2" } else { "http/1.1" };
    match (url.scheme(), url.domain()) {
        ("http", _) if is_grpc => " proto h2".to_owned(),
        ("http", _) => String::new(),
        // HAProxy 2.6 cannot match an IP address in a certificate.
        (_, None) => format!(" {tls} alpn {protocol}"),
        (_, Some(host)) => format!(" {tls} alpn {protocol} verifyhost {host}"),
    }
}

/// Returns the URL and its `HOST:PORT`.
fn parse(text: &str) -> Result<(Url, String)> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.:[]".contains(it);
    let parsed = Url::parse(text.trim()).ok().and_then(|url| {
        let address = format!("{}:{}", url.host_str()?, url.port()?);
        let is_valid = matches!(url.scheme(), "http" | "https") && address.chars().all(is_plain);
        is_valid.then_some((url, address))
    });
    parsed.ok_or_else(|| {
        Error::new(format!(
            "invalid address {text:?}: expected https://HOST:PORT"
        ))
    })
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        host => host == Some(Host::Domain("localhost")),
    }
}

fn quoted(path: &Path) -> Result<String> {
    let absolute = path::absolute(path).map_err(in_file(path))?;
    let is_special = |it: char| it.is_control() || "'{".contains(it);
    match absolute.to_str().filter(|it| !it.contains(is_special)) {
        Some(text) => Ok(format!("'{text}'")),
        None => Err(in_file(path)(
            "use a path without quotes, braces or control characters",
        )),
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    let mut file = AtomicFile::create(path)?;
    file.temporary
        .write_all(text.as_bytes())
        .map_err(in_file(path))?;
    file.commit()
}
