//! Looks up DNS SRV records (RFC 2782).

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError as Answered, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData};
use hickory_resolver::{ResolverBuilder, TokioResolver};
use tokio::time::timeout;

/// How long a question may take, with all its repetitions.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Records that say nothing of their age are asked for again as seldom as this.
const VALID_MIN: Duration = Duration::from_secs(1);

/// Asks the name servers of this system.
#[derive(Clone, Debug)]
pub struct Dns(TokioResolver);

/// One place where a service is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// Lower ones come first, and others only if none of these is there.
    pub priority: u16,
    /// Among equals in priority: how often it should be taken, in proportion.
    pub weight: u16,
    /// A name without its final dot.
    pub host: String,
    /// Its port.
    pub port: u16,
}

impl Target {
    /// `host:port`.
    #[must_use]
    pub fn place(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

/// What a domain said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets {
    /// Sorted; never none.
    pub all: Vec<Target>,
    /// When to ask again.
    pub valid_until: Instant,
}

/// Why there are no targets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DnsError {
    /// The domain has no such service. It may have one later.
    #[error("no SRV records found for {0}")]
    None(String),
    /// The domain says outright that it does not offer the service.
    #[error("service {0} is disabled in DNS: its SRV target is \".\"")]
    Denied(String),
    /// Nobody could be asked, or the answer makes no sense.
    #[error("SRV lookup for {name} failed: {what}")]
    Unknown {
        /// Of what.
        name: String,
        /// What went wrong.
        what: String,
    },
}

impl Dns {
    /// Asks whom `/etc/resolv.conf` names.
    ///
    /// # Errors
    /// That file cannot be read.
    pub fn of_system() -> Result<Self, String> {
        let wrong = |error: NetError| format!("/etc/resolv.conf: {error}");
        let builder = TokioResolver::builder_tokio().map_err(wrong)?;
        Self::build(builder).map_err(wrong)
    }

    /// Asks only the name server at `address`.
    ///
    /// # Errors
    /// The system has no sockets.
    pub fn of(address: SocketAddr) -> Result<Self, String> {
        Self::with_search(address, Vec::new())
    }

    fn with_search(address: SocketAddr, search: Vec<Name>) -> Result<Self, String> {
        let connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
        let connections = connections.map(|mut connection| {
            connection.port = address.port();
            connection
        });
        let server = NameServerConfig::new(address.ip(), true, connections.to_vec());
        let config = ResolverConfig::from_parts(None, search, vec![server]);
        let provider = TokioRuntimeProvider::default();
        let builder = TokioResolver::builder_with_config(config, provider);
        Self::build(builder).map_err(|error| error.to_string())
    }

    fn build(mut builder: ResolverBuilder<TokioRuntimeProvider>) -> Result<Self, NetError> {
        // Who asks again wants to know what is new.
        builder.options_mut().cache_size = 0;
        builder.build().map(Self)
    }

    /// Where `domain` says that `service` is, by TCP.
    ///
    /// # Errors
    /// See [`DnsError`].
    pub async fn targets(&self, service: &str, domain: &str) -> Result<Targets, DnsError> {
        let domain = domain.trim_start_matches('.');
        let name = format!("_{service}._tcp.{domain}");
        let unknown = |what: String| DnsError::Unknown {
            name: name.clone(),
            what,
        };
        // Without a final dot, the search domains of resolv.conf apply.
        let asked = timeout(TIMEOUT, self.0.srv_lookup(name.as_str()));
        let found = match asked.await {
            Err(_) => return Err(unknown(format!("timed out after {TIMEOUT:?}"))),
            // A server that answers for no such name refuses it.
            Ok(Err(NetError::Dns(
                Answered::NoRecordsFound(_) | Answered::ResponseCode(ResponseCode::Refused),
            ))) => return Err(DnsError::None(name)),
            Ok(Err(error)) => return Err(unknown(error.to_string())),
            Ok(Ok(found)) => found,
        };
        // Names on the way to the records are among the answers, too.
        let records = found.answers().iter().filter_map(|record| {
            let RData::SRV(srv) = &record.data else {
                return None;
            };
            Some(srv)
        });
        let mut all: Vec<Target> = records
            .map(|srv| Target {
                priority: srv.priority,
                weight: srv.weight,
                host: srv.target.to_ascii().trim_end_matches('.').to_lowercase(),
                port: srv.port,
            })
            .collect();
        if all.is_empty() {
            return Err(DnsError::None(name));
        }
        // RFC 2782: a target of "." means that the service is decidedly not there.
        all.retain(|target| !target.host.is_empty());
        if all.is_empty() {
            return Err(DnsError::Denied(name));
        }
        if all.iter().any(|target| target.port == 0) {
            return Err(unknown("a record has port 0".to_owned()));
        }
        all.sort();
        all.dedup();
        Ok(Targets {
            all,
            valid_until: found.valid_until().max(Instant::now() + VALID_MIN),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;

    use super::*;

    /// A name server with one SRV record, `m:2380` for `_s._tcp.etcd.svc.example`.
    async fn serve(socket: UdpSocket) {
        const NAME: &[u8] = b"\x02_s\x04_tcp\x04etcd\x03svc\x07example\0";
        const RECORD: &[u8] = b"\xc0\x0c\0\x21\0\x01\0\0\0\x01\0\x09\0\0\0\0\x09\x4c\x01m\0";
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query).await {
            let name = query[12..]
                .split_inclusive(|&byte| byte == 0)
                .next()
                .expect("a name");
            let is_known = name.eq_ignore_ascii_case(NAME);
            let (code, record) = if is_known { (0, RECORD) } else { (3, &[][..]) };
            let header = [0x81, 0x80 | code, 0, 1, 0, u8::from(is_known), 0, 0, 0, 0];
            let response = [&query[..2], &header, &query[12..16 + name.len()], record].concat();
            socket.send_to(&response, client).await.expect("loopback");
        }
    }

    #[tokio::test]
    async fn search_domains_apply_unless_the_domain_ends_in_a_dot() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let search = ["other.example.", "svc.example."].map(|name| name.parse().expect("a name"));
        let dns = Dns::with_search(socket.local_addr().expect("bound"), search.to_vec())
            .expect("a resolver");
        tokio::spawn(serve(socket));
        for domain in ["etcd", "etcd.svc.example", "etcd.svc.example."] {
            let found = dns.targets("s", domain).await.expect(domain);
            assert_eq!(found.all[0].place(), "m:2380");
        }
        assert!(matches!(
            dns.targets("s", "etcd.").await,
            Err(DnsError::None(_))
        ));
    }
}
