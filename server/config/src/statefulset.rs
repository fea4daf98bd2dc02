//! `--statefulset`: derives the names and peer URLs of all pods from those of this one.

use quorate_runtime::PeerTls;
use quorate_util::endpoint::{Endpoint, uses_tls};

use super::UsageError;
use super::discovery::METHOD_FLAGS;
use super::flags::Flags;

/// The StatefulSet that this member's pod belongs to (`--statefulset`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatefulSet {
    /// Its name.
    pub name: String,
    /// This pod's ordinal.
    pub ordinal: u32,
    url_prefix: String,
    url_suffix: String,
}

impl StatefulSet {
    pub(super) fn check(
        flags: &Flags,
        peer_urls: &[String],
        tls: &PeerTls,
    ) -> Result<Option<Self>, UsageError> {
        if !flags.is_on("statefulset") {
            return Ok(None);
        }
        let conflict = METHOD_FLAGS.into_iter().find(|flag| flags.is_given(flag));
        let conflict = conflict
            .or((flags.text("proxy") != "off").then_some("proxy"))
            .or(flags
                .is_on("import-etcd-data")
                .then_some("import-etcd-data"));
        if let Some(flag) = conflict {
            return Err(UsageError::new(format!(
                "--statefulset and --{flag} are mutually exclusive"
            )));
        }
        if *tls == PeerTls::SelfMade && peer_urls.iter().any(|url| uses_tls(url)) {
            return Err(UsageError::new(
                "--statefulset cannot verify the certificates of --peer-auto-tls; use \
                 --peer-cert-file or http peer URLs",
            ));
        }
        let pod = flags.text("name");
        let parsed = Self::parse(pod, peer_urls).ok_or_else(|| {
            UsageError::new(format!(
                "--statefulset needs the pod's name as --name, such as db-0, and one peer URL \
                 whose host starts with it, such as http://db-0.db:2380; got {pod:?} and {}",
                peer_urls.join(",")
            ))
        });
        parsed.map(Some)
    }

    fn parse(pod: &str, peer_urls: &[String]) -> Option<Self> {
        let [url] = peer_urls else { return None };
        let (name, ordinal) = pod.rsplit_once('-')?;
        let endpoint = Endpoint::split(url);
        let (scheme, host) = (endpoint.scheme?, endpoint.rest);
        let rest = host.strip_prefix(pod).filter(|it| it.starts_with('.'))?;
        let set = Self {
            name: name.to_owned(),
            ordinal: ordinal.parse().ok()?,
            url_prefix: format!("{scheme}://{name}-"),
            url_suffix: rest.to_owned(),
        };
        (set.pod_name(set.ordinal) == pod).then_some(set)
    }

    /// The name of the pod with this ordinal.
    pub fn pod_name(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.name)
    }

    /// The peer URL of the pod with this ordinal.
    pub fn peer_url(&self, ordinal: u32) -> String {
        format!("{}{ordinal}{}", self.url_prefix, self.url_suffix)
    }

    /// The inverse of [`Self::peer_url`].
    pub fn ordinal_of(&self, url: &str) -> Option<u32> {
        let ordinal = url
            .strip_prefix(&self.url_prefix)?
            .strip_suffix(&self.url_suffix)?;
        let ordinal = ordinal.parse().ok()?;
        (self.peer_url(ordinal) == url).then_some(ordinal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pod: &str, url: &str) -> Option<StatefulSet> {
        StatefulSet::parse(pod, &[url.to_owned()])
    }

    #[test]
    fn pods_differ_only_in_their_ordinal() {
        let set = parse("my-db-1", "https://my-db-1.peers.ns:2380").expect("valid");
        assert_eq!((&*set.name, set.ordinal), ("my-db", 1));
        assert_eq!(set.peer_url(12), "https://my-db-12.peers.ns:2380");
        assert_eq!(set.ordinal_of("https://my-db-12.peers.ns:2380"), Some(12));
        assert_eq!(set.ordinal_of("https://my-db-012.peers.ns:2380"), None);
        assert_eq!(set.ordinal_of("https://my-db-1.peers.other:2380"), None);
    }

    #[test]
    fn other_names_and_urls_are_refused() {
        assert_eq!(parse("db", "http://db.peers:2380"), None);
        assert_eq!(parse("db-01", "http://db-01.peers:2380"), None);
        assert_eq!(parse("db-1", "http://db-10.peers:2380"), None);
        assert_eq!(parse("db-1", "http://10.0.0.1:2380"), None);
    }
}
