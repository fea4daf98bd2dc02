//! Looks up DNS SRV records (RFC 2782).

use std::time::{Duration, Instant};

use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError as ResponseError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::{ResolverBuilder, TokioResolver};
use tokio::time::timeout;

/// The timeout for a lookup, including its retries.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum time before records are looked up again, even if their TTL is zero.
const VALID_MIN: Duration = Duration::from_secs(1);

/// A resolver for SRV records.
#[derive(Clone, Debug)]
pub struct Dns(TokioResolver);

/// One SRV record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// Lower values are tried first; higher ones only if those are unreachable.
    pub priority: u16,
    /// The relative share of connections among targets with the same priority.
    pub weight: u16,
    /// The host name, without a trailing dot.
    pub host: String,
    /// The port.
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

/// The result of an SRV lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets {
    /// The targets, sorted. Never empty.
    pub all: Vec<Target>,
    /// When the records expire.
    pub valid_until: Instant,
}

/// Why a lookup returned no targets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DnsError {
    /// The domain has no records for the service, though they may appear later.
    #[error("no SRV records found for {0}")]
    None(String),
    /// The domain explicitly does not offer the service.
    #[error("service {0} is disabled in DNS: its SRV target is \".\"")]
    Denied(String),
    /// No name server responded, or the response is invalid.
    #[error("SRV lookup for {name} failed: {what}")]
    Unknown {
        /// The name that was queried.
        name: String,
        /// The cause.
        what: String,
    },
}

impl Dns {
    /// Uses the name servers in `/etc/resolv.conf`. Fails if that file cannot be read.
    pub fn of_system() -> Result<Self, String> {
        let to_error = |error: NetError| format!("/etc/resolv.conf: {error}");
        let builder = TokioResolver::builder_tokio().map_err(to_error)?;
        Self::build(builder).map_err(to_error)
    }

    fn build(mut builder: ResolverBuilder<TokioRuntimeProvider>) -> Result<Self, NetError> {
        // No cache: callers repeat a lookup in order to see changes.
        builder.options_mut().cache_size = 0;
        builder.build().map(Self)
    }

    /// Looks up the SRV records of `_service._tcp.domain`.
    pub async fn targets(&self, service: &str, domain: &str) -> Result<Targets, DnsError> {
        let domain = domain.trim_start_matches('.');
        let name = format!("_{service}._tcp.{domain}");
        let unknown = |what: String| DnsError::Unknown {
            name: name.clone(),
            what,
        };
        // Without a final dot, the search domains of resolv.conf apply.
        let response = timeout(TIMEOUT, self.0.srv_lookup(name.as_str()));
        let found = match response.await {
            Err(_) => return Err(unknown(format!("timed out after {TIMEOUT:?}"))),
            // A server that is not authoritative for the name responds with REFUSED.
            Ok(Err(NetError::Dns(
                ResponseError::NoRecordsFound(_)
                | ResponseError::ResponseCode(ResponseCode::Refused),
            ))) => return Err(DnsError::None(name)),
            Ok(Err(error)) => return Err(unknown(error.to_string())),
            Ok(Ok(found)) => found,
        };
        // The answer section may also hold CNAME records.
        let records = found.answers().iter().filter_map(|record| {
            let RData::SRV(srv) = &record.data else {
                return None;
            };
            Some(Target {
                priority: srv.priority,
                weight: srv.weight,
                host: srv.target.to_ascii().trim_end_matches('.').to_lowercase(),
                port: srv.port,
            })
        });
        let mut all: Vec<Target> = records.collect();
        if all.is_empty() {
            return Err(DnsError::None(name));
        }
        // RFC 2782: a target of "." means that the service is explicitly unavailable.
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
    use std::net::SocketAddr;

    use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
    use hickory_resolver::proto::rr::Name;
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

    /// A resolver that uses only the name server at `address`.
    fn resolver(address: SocketAddr, search: Vec<Name>) -> Result<Dns, String> {
        let connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
        let connections = connections.map(|mut connection| {
            connection.port = address.port();
            connection
        });
        let server = NameServerConfig::new(address.ip(), true, connections.to_vec());
        let config = ResolverConfig::from_parts(None, search, vec![server]);
        let provider = TokioRuntimeProvider::default();
        let builder = TokioResolver::builder_with_config(config, provider);
        Dns::build(builder).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn search_domains_apply_unless_the_domain_ends_in_a_dot() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let search = ["other.example.", "svc.example."].map(|name| name.parse().expect("a name"));
        let dns =
            resolver(socket.local_addr().expect("bound"), search.to_vec()).expect("a resolver");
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
