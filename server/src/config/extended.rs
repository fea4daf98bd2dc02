//! Settings added after version 0.1.0.
//!
//! Callers can construct [`Options`](super::Options), so it cannot gain fields. These settings
//! travel in a private field of its `cluster` instead.

use quorate_core::membership::ClusterFormat;
use quorate_runtime::PeerTlsOptions;
use rustls::SupportedProtocolVersion;

use super::data_dir::{self, Bypassed};
use super::flags::Flags;
use super::{UsageError, tls, values};

/// Further validated settings; see [`Options::extended`](super::Options::extended).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extended {
    /// Whether this member keeps its data but becomes the only member of a new cluster.
    pub force_new_cluster: bool,
    /// The highest cluster format that this member offers.
    pub cluster_format: ClusterFormat,
    /// Further restrictions and certificates for peer TLS.
    pub peer_tls: PeerTlsOptions,
    /// The TLS versions for TCP listeners and for a proxy's connections.
    pub tls_versions: Vec<&'static SupportedProtocolVersion>,
    pub(super) bypassed: Vec<Bypassed>,
    /// The quota for live data in bytes, unless it is disabled.
    pub quota_bytes: Option<u64>,
}

impl Extended {
    pub(super) fn check(flags: &Flags) -> Result<Self, UsageError> {
        Ok(Self {
            force_new_cluster: flags.is_on("force-new-cluster"),
            cluster_format: flags.one_of("cluster-format", [ClusterFormat::V1, ClusterFormat::V2]),
            peer_tls: tls::peer_options(flags)?,
            tls_versions: tls::versions(flags)?,
            bypassed: data_dir::bypassed(flags),
            quota_bytes: flags.read("quota-backend-bytes", values::quota)?,
        })
    }
}
